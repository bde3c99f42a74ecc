"""Temperature sampling, which oversamples small groups, with an optional cooldown."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import Dataset, DistributedSampler

from lightning_fed.checks import check_arrays, check_counts, check_numbers
from lightning_fed.data.federated_dataset import check_samples
from lightning_fed.data.labels import column_of, labels_of
from lightning_fed.files.values import one_per_sample


class TemperatureSampler(DistributedSampler[Any]):
    """Draws group k with probability ``p_k = n_k^(1/T) / sum_j n_j^(1/T)``, n_k its number of samples.

    T = 1 leaves the data as they are, an infinite T makes all groups equally frequent. Cooldown (Li et al., NAACL 2025)
    begins with a large T, so that small groups are learned early, and goes on with a smaller one before they are
    memorized.

    An epoch is as long as the data. A sample of group k comes ``S p_k / n_k`` times in it, rounded up or down at
    random, so that at T = 1 each comes once. Ranks of a distributed run share one draw. In a federation each client
    draws from its own samples, by the sizes that the groups have there, and an epoch is its own pass over them.

    Args:
        dataset: the loader's dataset, with S samples.
        temperature: T, or T by the epoch from which it holds, as in ``{0: 5.0, 10: 1.0}``.
        groups: the group of each sample, ``[S]``, or the column that holds it. By default the labels found by
            :func:`labels_of`.
        seed: random seed for the draws.

    Raises:
        ValueError: if a temperature is not positive, there is none for epoch 0, or groups do not fit the data.
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        temperature: float | Mapping[int, float] = 5.0,
        groups: Sequence[Any] | np.ndarray | Tensor | str | None = None,
        seed: int = 0,
    ) -> None:
        check_samples(dataset=dataset)
        check_counts(0, seed=seed)
        super().__init__(dataset, num_replicas=1, rank=0, seed=seed)  # the ranks are known when an epoch begins
        self.temperatures = dict(temperature) if isinstance(temperature, Mapping) else {0: temperature}
        for start, value in self.temperatures.items():
            check_counts(0, **{"epoch of temperature": start})
            check_numbers("(0, inf]", temperature=value)
        if 0 not in self.temperatures:
            raise ValueError(f"temperature={temperature} says nothing of epoch 0: add it, as in {{0: 5.0, 10: 1.0}}.")
        if groups is None:
            values = labels_of(dataset)
        elif isinstance(groups, str):
            values = column_of(dataset, groups)
        else:
            check_arrays(groups=groups)
            values = one_per_sample("groups", groups)
        if values.shape != (size := len(dataset),):  # type: ignore[arg-type]
            raise ValueError(
                f"groups have shape {list(values.shape)}, but there are {size} samples: pass one group per sample."
            )
        self.groups = torch.from_numpy(np.unique(values, return_inverse=True)[1])

    def __repr__(self) -> str:
        return f"TemperatureSampler(temperature={self.temperatures}, seed={self.seed})"

    def temperature(self, epoch: int) -> float:
        """T in an epoch, counted from 0."""
        return self.temperatures[max(start for start in self.temperatures if start <= epoch)]

    def order(self, samples: Tensor, epoch: int, seed: int) -> Tensor:
        """Draw from some samples as many as they are.

        Args:
            samples: their numbers, int64 ``[n]``.
            epoch: from 0.
            seed: random seed for this draw.

        Returns:
            int64 ``[n]``.
        """
        generator = torch.Generator().manual_seed(seed)
        size = len(samples)
        samples = samples[torch.randperm(size, generator=generator)]
        samples = samples[self.groups[samples].argsort(stable=True)]  # so that each group as a whole comes as it should
        _, group, n = self.groups[samples].unique(return_inverse=True, return_counts=True)
        p = (n.double().log() / self.temperature(epoch)).softmax(dim=0)
        # Marks at distance 1 on a line on which each sample is as long as it should come often.
        ends = (size * p / n)[group].cumsum(dim=0)
        marks = torch.arange(size) + torch.rand(1, generator=generator, dtype=torch.float64)
        drawn = torch.searchsorted(ends, marks, right=True).clamp(max=size - 1)
        return samples[drawn[torch.randperm(size, generator=generator)]]

    def __iter__(self) -> Iterator[Any]:
        rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        order = self.order(torch.arange(len(self.groups)), self.epoch, self.seed + self.epoch)
        even = torch.arange(len(self) * ranks) % len(order)  # the first ones again, so that all ranks have as many
        return iter(order[even[rank::ranks]].tolist())

    def __len__(self) -> int:
        return math.ceil(len(self.groups) / (dist.get_world_size() if dist.is_initialized() else 1))
