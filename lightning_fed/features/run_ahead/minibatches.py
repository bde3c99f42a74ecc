"""Loads a round's minibatches lazily, client by client."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from typing import Any, cast

from torch.utils.data import DataLoader

from lightning_fed._lightning import move_data_to_device
from lightning_fed.federation.clients.values import copied
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.loader import JointDataset, aligned_as_view, as_loaded, loading_of
from lightning_fed.federation.steps.local_step import LocalStep

BLOCK = 16  # minibatches that are loaded together, and at most as many as a Trainer step has


class Minibatches:
    """Of one fit. With workers it has its own loader, while Lightning's skips the steps that were taken."""

    def __init__(self, local: LocalStep) -> None:
        self._local, self._federation = local, local.federation
        self._plans: list[JointBatch] = []
        self._workers: DataLoader[Any] | None = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_workers": None}

    def close(self) -> None:
        self._workers = None

    @property
    def _loader(self) -> Any:
        return cast(Any, self._local.module.trainer.fit_loop._combined_loader).flattened[0]

    @property
    def dataset(self) -> JointDataset:
        return cast(JointDataset, self._loader.dataset)

    @property
    def can_be_reordered(self) -> bool:
        """Not if workers would start for each round instead of each epoch."""
        restarts_workers = self._loader.num_workers and not self._loader.persistent_workers
        return not restarts_workers or self._federation.sampler.rounds_per_epoch == 1

    def by_client(self, first: JointBatch) -> tuple[int, Iterator[JointBatch]]:
        """The number of minibatches, and a step for each. The client that usually trains last does so here too."""
        joints = [*self._federation.sampler._round(first.round, self._federation.turns.copy())]
        starts, are_stacked = dict[int, int](), [joint.stacked is not None for joint in joints]
        for joint in joints:
            joint.separate()
            starts.update(zip(map(id, joint.parts), accumulate((len(part.batch) for part in joint.parts), initial=0)))
        gathers, known = self.dataset.gathers_tensors, {part.client: part.batch for part in first.parts}
        last = next(joint.parts[-1].client for joint in reversed(joints) if joint.parts)
        parts = sorted((part for joint in joints for part in joint.parts), key=lambda p: (p.client == last, p.client))
        later, size = [part for part in parts if gathers or part.index], min(len(first.parts), BLOCK)
        blocks = self._load([replace(joints[0], parts=later[at : at + size]) for at in range(0, len(later), size)])
        loaded = (part.batch for block in blocks for part in block.parts)

        def turn(part: ClientBatch) -> JointBatch:
            if not gathers:  # a step may change the minibatch that a restart needs
                batch = self._prepared(next(loaded)) if part.index else copied(known[part.client])
            elif are_stacked[part.index]:
                batch = aligned_as_view(self._prepared(next(loaded)), starts[id(part)])
            else:
                batch = self._prepared(aligned_as_view(next(loaded), starts[id(part)]))
            return JointBatch(first.round, part.index, part.index == len(joints) - 1, [replace(part, batch=batch)])

        return len(parts), map(turn, parts)

    def _load(self, plans: list[JointBatch]) -> Iterator[JointBatch]:
        loader, dataset = self._loader, self.dataset
        if not loader.num_workers:  # into copies, so that no minibatch outlasts its block
            return (dataset[replace(plan, parts=[*map(replace, plan.parts)])] for plan in plans)
        self._plans[:] = plans
        if self._workers is None or self._workers.dataset is not dataset:
            self._workers = DataLoader(dataset, None, sampler=self._plans, collate_fn=as_loaded, **loading_of(loader))
        return iter(self._workers)

    def _prepared(self, batch: Any) -> Any:
        batch, device = self._local.precision.convert_input(batch), self._local.device
        return batch if device.type == "cpu" else move_data_to_device(batch, device)
