"""Text for next-character prediction, partitioned by document or speaker."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from lightning_fed.checks import check_counts, check_paths, given
from lightning_fed.data.client_data_module import ClientDataModule, client_options
from lightning_fed.files.encodings import read_chunks
from lightning_fed.files.folders import files_below, list_folder, warn_of_skipped
from lightning_fed.partition import ByAttribute, Partitioner
from lightning_fed.partition.natural_clients import deal_groups

MAX_TEXT_BYTES = 10_000_000_000


class TextDataModule(ClientDataModule):
    """Sequences of characters and the characters that follow them, from text files or from Python's own manual.

    A sample is ``length`` characters and the same moved on by one, both int64 ``[length]``. Characters are the bytes of
    UTF-8, so there is no vocabulary on which clients would have to agree. Each document is cut into sequences that do
    not overlap: of ten in a row the ninth is for validation, the tenth for test. What is too short for one is left out.

    Documents stay together, as in :class:`~lightning_fed.partition.ByAttribute`. Their numbers, in the order of their
    names, are the samples' ``labels``, so a ``Dirichlet`` partitioner mixes them.

    Args:
        folder: folder of ``.txt`` files, each a document, or all that one speaker says. None: the topics of
            Python's language reference, which ``help()`` shows (79 with 465,000 characters in Python 3.11): no
            download.
        length: characters of a sequence. 80 as in LEAF (Caldas et al. 2018, arXiv 1812.01097).
        num_clients: number of clients; must equal the strategy's.
        partitioner: assigns samples to clients; None: documents stay together.
        batch_size: sequences in a client's minibatch.
        eval_batch_size: sequences in a minibatch of validation, test and prediction.
        num_workers: worker processes of each loader.
        client_eval_split: fraction of each client's sequences held out to evaluate its own model on.
        drop_last: drop each client's last minibatch if it is incomplete.
        seed: random seed for the partition.

    Raises:
        ValueError: as :class:`ClientDataModule`; if the folder has no text that is long enough.
    """

    def __init__(
        self,
        folder: str | Path | None = None,
        length: int = 80,
        num_clients: int = 20,
        partitioner: Partitioner | None = None,
        batch_size: int = 10,
        eval_batch_size: int = 200,
        num_workers: int = 0,
        client_eval_split: float = 0.0,
        drop_last: bool = False,
        seed: int = 0,
    ) -> None:
        check_paths(**given(folder=folder))
        check_counts(length=length)
        paths = [] if folder is None else text_files(Path(folder))
        texts = [read_chunks(path, f"the text file {str(path)!r}") for path in paths]
        characters, bounds = encode(texts if paths else ([text] for text in pythons_manual()))
        parts = [np.arange(begin, end - length, length) for begin, end in pairwise(bounds)]
        starts = np.concatenate(parts)
        if not len(starts):
            raise ValueError(f"folder={str(folder)!r} has no text of more than length={length} characters: lower it.")
        if folder is not None:
            short = [path for path, part in zip(paths, parts) if not len(part)]
            warn_of_skipped(short, Path(folder), "file", f"a text needs more than length={length} characters")
        places = np.concatenate([(np.arange(len(part)) % 10).astype(np.uint8) for part in parts])
        documents = np.arange(len(parts)).repeat([len(part) for part in parts])[places < 8]
        train, val, test = (
            CharacterSequences(characters, starts[chosen], length) for chosen in (places < 8, places == 8, places == 9)
        )
        by_document = ByDocument(documents, [path.stem for path in paths] or None)
        super().__init__(
            train,
            val if len(val) else None,
            test if len(test) else None,
            labels=documents,
            **client_options(locals(), default_partitioner=by_document),
        )


class CharacterSequences(Dataset[tuple[Tensor, Tensor]]):
    """Sequences of a text that is kept as bytes, and widened to int64 when they are read.

    Args:
        characters: uint8, all documents one after another.
        starts: position of the first character of each sequence, ``[S]``.
        length: characters of a sequence.
    """

    def __init__(self, characters: Tensor, starts: np.ndarray, length: int) -> None:
        self.characters, self.starts, self.length = characters, starts, length

    def __len__(self) -> int:
        return len(self.starts)

    def __getitem__(self, index: Any) -> tuple[Tensor, Tensor]:
        sequences = self.characters.unfold(0, self.length + 1, 1)[self.starts[index]].long()
        return sequences[..., :-1], sequences[..., 1:]

    def __getitems__(self, indices: list[int]) -> list[tuple[Tensor, Tensor]]:
        return list(zip(*self[indices]))

    @property
    def tensors(self) -> tuple[Tensor, Tensor]:
        """All sequences and the characters that follow them, int64 ``[S, length]``, as in a ``TensorDataset``."""
        return self[:]


class ByDocument(ByAttribute):
    """Keeps documents together; with one per client, their names are the clients' ids."""

    def __init__(self, documents: Any, names: Sequence[str] | None) -> None:
        super().__init__(documents)
        self.names = names

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        return deal_groups("the list of documents", np.asarray(self.attribute), num_clients, draw, names=self.names)


def pythons_manual() -> list[str]:
    """The topics that ``help()`` shows, in the order of their names."""
    from pydoc_data.topics import topics

    return [topics[name] for name in sorted(topics)]


def text_files(folder: Path) -> list[Path]:
    """The text files of a folder, in the order of their names.

    Raises:
        ValueError: if there are none, or they are too large.
    """
    files, folders = list_folder(folder)
    paths = [path for path in files if path.suffix.lower() == ".txt"]
    if not paths:
        raise ValueError(f"folder={str(folder)!r} has no .txt files: put each document into one.")
    if (size := sum(path.stat().st_size for path in paths)) > MAX_TEXT_BYTES:
        raise ValueError(
            f"folder={str(folder)!r} has {size:,} bytes of text, but the limit is {MAX_TEXT_BYTES:,}. Stream larger "
            "corpora with an IterableDataset."
        )
    skipped = sorted({*files} - {*paths}) + [file for child in folders for file in files_below(child)]
    warn_of_skipped(skipped, folder, "file", "only .txt files directly in the folder are read")
    return paths


def encode(texts: Iterable[Iterable[str]]) -> tuple[Tensor, list[int]]:
    """Texts, each given in pieces, as one uint8 tensor of UTF-8; and the positions at which they begin and end."""
    buffer, bounds = bytearray(), [0]
    for pieces in texts:
        for piece in pieces:
            buffer += piece.encode()
        bounds.append(len(buffer))
    return torch.from_numpy(np.frombuffer(buffer, dtype=np.uint8)), bounds
