"""Samples that were computed once, such as latent images, and the embeddings of their texts, in one file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from lightning_fed.checks import check_kinds, check_paths, first_line, given
from lightning_fed.data.client_data_module import ClientDataModule, Splits, client_options
from lightning_fed.partition import Partitioner


class TensorSamples(Dataset[Any]):
    """A tensor of inputs with optional labels or conditioning.

    Args:
        inputs: ``[S, ...]``, such as latent images.
        known: class labels ``[S]``, embeddings ``[S, ...]``, or a mapping of such tensors; None for inputs alone.

    Raises:
        ValueError: if the values are not tensors with one entry per input.
    """

    def __init__(self, inputs: Tensor, known: Tensor | Mapping[str, Tensor] | None = None) -> None:
        check_kinds(Tensor, inputs=inputs)
        check_kinds((Tensor, Mapping), **given(known=known))
        named = {} if known is None else {"known": known} if isinstance(known, Tensor) else known
        for name, tensor in named.items():
            if not isinstance(tensor, Tensor) or tensor.shape[:1] != inputs.shape[:1]:
                raise ValueError(f"known: {name!r} must be a tensor with one entry for each of {len(inputs)} inputs.")
        self.inputs, self.known = inputs, known
        if isinstance(known, Tensor) and known.ndim == 1 and not known.is_floating_point():
            self.labels = known

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> Any:
        if self.known is None:
            return self.inputs[index]
        if isinstance(self.known, Tensor):
            return self.inputs[index], self.known[index]
        return self.inputs[index], {name: tensor[index] for name, tensor in self.known.items()}

    def save(self, path: str | Path) -> None:
        """Write them into one file, which :meth:`load` reads."""
        known = dict(self.known) if isinstance(self.known, Mapping) else self.known
        torch.save({"inputs": self.inputs, "known": known}, path)

    @classmethod
    def load(cls, path: str | Path) -> TensorSamples:
        """Read a file, whose samples stay on the disk until they are asked for.

        Raises:
            ValueError: naming the file, if there is none, or :meth:`save` did not write it.
        """
        try:
            return cls(**torch.load(path, map_location="cpu", weights_only=True, mmap=True))
        except Exception as error:
            raise ValueError(f"{str(path)!r} cannot be used as a file of TensorSamples: {first_line(error)}") from error


class TensorFileDataModule(ClientDataModule):
    """The samples of a file that :meth:`TensorSamples.save` wrote.

    Args:
        train: the file of the training samples.
        val: that of the validation samples, if any.
        num_clients: number of clients; must equal the strategy's.
        partitioner: assigns samples to clients; None means IID.
        batch_size: samples in a client's minibatch.
        eval_batch_size: samples in a minibatch of validation and prediction.
        num_workers: worker processes of each loader.
        client_eval_split: fraction of each client's samples held out to evaluate its own model on.
        drop_last: drop each client's last minibatch if it is incomplete.
        seed: random seed for the partition.

    Raises:
        ValueError: as :class:`ClientDataModule`; when the data are first used, if a file cannot be read.
    """

    def __init__(
        self,
        train: str | Path,
        val: str | Path | None = None,
        num_clients: int = 1,
        partitioner: Partitioner | None = None,
        batch_size: int = 32,
        eval_batch_size: int = 32,
        num_workers: int = 0,
        client_eval_split: float = 0.0,
        drop_last: bool = False,
        seed: int = 0,
    ) -> None:
        super().__init__(**client_options(locals()))
        check_paths(train=train, **given(val=val))
        self.train, self.val = train, val

    def splits(self) -> Splits:
        return Splits(TensorSamples.load(self.train), None if self.val is None else TensorSamples.load(self.val))
