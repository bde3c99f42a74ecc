"""Text for next-character prediction, partitioned by document or speaker."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from lightning_fed.checks import check_counts, check_paths, given
from lightning_fed.data.client_data_module import ClientDataModule, client_options
from lightning_fed.partition import ByAttribute, Partitioner


class TextDataModule(ClientDataModule):
    """Sequences of characters and the characters that follow them, from text files or from Python's own manual.

    A sample is ``length`` characters and the same moved on by one, both int64 ``[length]``. Characters are the bytes of
    UTF-8, so there is no vocabulary on which clients would have to agree. Each document is cut into sequences that do
    not overlap: of ten in a row the ninth is for validation, the tenth for test. What is too short for one is left out.

    Documents stay together, as in :class:`~lightning_fed.partition.ByAttribute`. Their numbers, in the order of their
    names, are the samples' ``labels``, so a ``Dirichlet`` partitioner mixes them.

    Args:
        folder: folder of ``.txt`` files in UTF-8, each a document, or all that one speaker says. None: the topics of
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
        texts = pythons_manual() if folder is None else texts_in(Path(folder))
        sequences = [sequences_of(text, length) for text in texts]
        places = np.concatenate([np.arange(len(part)) % 10 for part in sequences])
        documents = np.arange(len(texts)).repeat([len(part) for part in sequences])
        if not len(documents):
            raise ValueError(f"folder={str(folder)!r} has no text of more than length={length} characters: lower it.")
        characters = torch.cat(sequences)
        train, val, test = (
            TensorDataset(characters[chosen, :-1], characters[chosen, 1:])
            for chosen in map(torch.from_numpy, (places < 8, places == 8, places == 9))
        )
        super().__init__(
            train,
            val if len(val) else None,
            test if len(test) else None,
            labels=documents[places < 8],
            **client_options(locals(), default_partitioner=ByAttribute(documents[places < 8].tolist())),
        )


def pythons_manual() -> list[str]:
    """The topics that ``help()`` shows, in the order of their names."""
    from pydoc_data.topics import topics

    return [topics[name] for name in sorted(topics)]


def texts_in(folder: Path) -> list[str]:
    """The text files of a folder, in the order of their names.

    Raises:
        ValueError: if there are none, or one is not in UTF-8.
    """
    paths = sorted(folder.glob("*.txt"))
    if not paths:
        raise ValueError(f"folder={str(folder)!r} has no .txt files: put each document into one.")
    try:
        return [path.read_text(encoding="utf-8") for path in paths]
    except UnicodeDecodeError as error:
        raise ValueError(f"a file in folder={str(folder)!r} is not in UTF-8 ({error}): convert it to UTF-8.") from error


def sequences_of(text: str, length: int) -> Tensor:
    """A text in pieces of ``length`` characters and the one that follows, int64 ``[pieces, length + 1]``."""
    characters = torch.tensor(list(text.encode("utf-8")), dtype=torch.int64)
    if len(characters) <= length:
        return characters.new_empty(0, length + 1)
    return characters.unfold(0, length + 1, length)
