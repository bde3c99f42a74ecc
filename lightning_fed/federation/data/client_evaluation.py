"""Assigns validation, test and prediction data to clients by id."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from inspect import getattr_static
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, SubsetRandomSampler

from lightning_fed._lightning import CombinedLoader, Trainer, TrainerFn, isolate_rng, rank_zero_info, rank_zero_warn
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.client_index import are_off_by_one, listed, match_clients
from lightning_fed.federation.plan.loader import JointDataset, is_indexed, loading_of
from lightning_fed.federation.plan.numbering import apply_numbering, client_ids_of, ids_of
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders, has_plain_order


def is_split_by_column(dataset: Any) -> bool:
    """Whether a data module has split it by the training set's client column, so that other ids are other clients."""
    return bool(getattr(dataset, "_is_split_by_column", False))


class ClientEvaluationData:
    """The clients of one Trainer call's evaluation data.

    Attributes:
        ids: by number, of the clients that have one. Held-out clients are numbered after those of the federation.
    """

    def __init__(self, federation: Federation, trainer: Trainer) -> None:
        self.federation, self.trainer = federation, trainer
        self.ids: dict[int, str] = {}
        self._held_out: dict[str, int] = {}
        self._announced: set[str] = set()

    def loaders(self, loader: Any, trained_on: JointDataset | None) -> HostedLoaders | None:
        """The clients' parts of an evaluation loader; None if it is common to all. A collective call."""
        policy = self.federation.policy
        if isinstance(loader, HostedLoaders):  # a CombinedLoader keeps those of an earlier call
            loader = loader.data
        if isinstance(loader, ClientLoaders):
            return self.federation.class_for(HostedLoaders)(loader, self._clients_of(loader), self.federation)
        needs_parts = policy.evaluate == "personal" or policy.cross_evaluate
        if not (needs_parts or (policy.evaluate == "consensus" and self._can_split(loader))):
            return None
        parts = self._split(loader, trained_on)
        clients = self._clients_of(parts, may_pair=not is_split_by_column(getattr(loader, "dataset", None)))
        return self.federation.class_for(HostedLoaders)(parts, clients, self.federation, whole=loader)

    def announce_test_clients(self) -> None:
        """Before training, name the clients that only the data module's test set has."""
        data, known = self.trainer.datamodule, self.federation.data.ids  # type: ignore[attr-defined]
        if known is None:
            return
        from lightning_fed.data.client_data_module import ClientDataModule

        dataset = getattr_static(data, "test_dataset", None)  # a user's property may need `setup("test")`
        dataset = data.test_dataset if dataset is ClientDataModule.test_dataset else dataset
        if (ids := ids_of(dataset)) is None or self._needs_held_out_samples(dataset):
            return
        clients = match_clients(ids, known, len(known)) or []
        try:
            self._announce(ids, clients if is_split_by_column(dataset) else self._paired(ids, known, clients), "test")
        except ValueError as error:  # the program may never test
            rank_zero_warn(f"Testing will fail. {error}")

    def _can_split(self, loader: Any) -> bool:
        """Whether reading a loader client by client evaluates the same samples."""
        limit = self.trainer.limit_test_batches if self.trainer.testing else self.trainer.limit_val_batches
        if not has_plain_order(loader) or loader.drop_last or not (isinstance(limit, float) and limit == 1):
            return False
        dataset = loader.dataset
        if ids_of(dataset) is None or not len(dataset):
            return False
        return np.array_equal(np.sort(np.concatenate(dataset.client_indices)), np.arange(len(dataset)))

    def _split(self, loader: Any, trained_on: JointDataset | None) -> ClientLoaders:
        """A loader per client, over the loader's own partition or else the training samples that clients hold out."""
        dataset: Any = getattr(loader, "dataset", None)
        indices: Sequence[np.ndarray] | None = getattr(dataset, "client_indices", None)
        if indices is None or self._needs_held_out_samples(dataset):
            dataset = getattr(self._training_data, "dataset", None) if trained_on is None else trained_on.data_of_user
            indices = getattr(dataset, "client_eval_indices", None)
            if indices is not None and self.trainer.testing:
                rank_zero_warn(
                    "evaluate='personal' tests on the clients' held-out samples, which validation uses too, and "
                    "ignores the common test set. For an independent test, pass ClientLoaders or a FederatedDataset."
                )
        if indices is None or not isinstance(loader, DataLoader):
            option = "cross_evaluate=True" if self.federation.policy.cross_evaluate else "evaluate='personal'"
            raise ValueError(
                f"{type(self.federation.algorithm).__name__} evaluates each client on its own data ({option}), but the "
                "evaluation loader is common to all clients. Pass ClientLoaders or a FederatedDataset for evaluation, "
                "or set client_eval_split in the data module; evaluate='clients' uses the common data instead."
            )
        is_own_partition = indices is getattr(loader.dataset, "client_indices", None)
        if is_own_partition and type(loader.sampler) is SubsetRandomSampler:
            chosen = {*map(int, loader.sampler.indices)}
            indices = [np.array([index for index in map(int, samples) if index in chosen]) for samples in indices]
        elif loader.batch_sampler is not None and not is_indexed(loader):
            rank_zero_warn("Evaluation by client ignores the loader's own sampling or iteration. Pass ClientLoaders.")
        options = {**loading_of(loader), "collate_fn": loader.collate_fn, "persistent_workers": False}
        samplers = [np.asarray(samples).tolist() for samples in indices]
        parts = ClientLoaders([DataLoader(dataset, loader.batch_size, sampler=each, **options) for each in samplers])
        parts.client_ids = ids_of(dataset)
        return parts

    def _needs_held_out_samples(self, dataset: Any) -> bool:
        """Whether clients' held-out samples replace a data module's set, because it has clients without any model."""
        data = self.trainer.datamodule  # type: ignore[attr-defined]
        if self.federation.algorithm.has_consensus or not is_split_by_column(dataset):
            return False
        from lightning_fed.data.client_data_module import ClientDataModule

        if not isinstance(data, ClientDataModule) or not data.client_eval_split or data._validates_by_id:
            return False
        clients = match_clients(ids_of(dataset) or [], ids_of(data.train_dataset), data.num_clients)
        return self.federation.policy.evaluate == "personal" and None in (clients or ())

    def _clients_of(self, data: ClientLoaders, *, may_pair: bool = True) -> list[int]:
        """The client of each loader."""
        federation, ids, num_clients = self.federation, ids_of(data), self.federation.num_clients
        if ids is None or federation.ranks.are_sites:
            if not federation.has_bank and self.trainer.strategy._counts_clients:  # type: ignore[attr-defined]
                num_clients = data.num_clients or num_clients  # all have the same model, and no number was given
            data.check_count(num_clients)
            return [*range(num_clients)]
        known = self._training_ids()
        clients = match_clients(ids, known, num_clients)
        training = vars(self).get("_training_data", self.trainer.train_dataloader)
        if known is None and (of_source := getattr(getattr(training, "dataset", None), "_source_ids", None)):
            if (by_id := match_clients(ids, [*map(str, of_source)], num_clients)) and None not in by_id:
                clients = by_id
            elif clients is not None and federation.policy.evaluate != "consensus":
                rank_zero_warn(f"The evaluation ids {listed(ids)} are paired by position. Use the training data's ids.")
        if known is None and not federation.has_bank:  # all have the same model, so any numbering will do
            numbers = {name: client for client, name in self.ids.items()}
            clients = [numbers.setdefault(name, len(numbers)) for name in ids]
        elif clients is not None:
            clients = self._paired(ids, known, clients) if known and may_pair else clients
            self._announce(ids, clients, "test" if self.trainer.testing else "evaluation")
        elif federation.policy.evaluate == "consensus":
            clients = [None] * len(ids)
        else:
            raise ValueError(
                f"The evaluation data has the ids {listed(ids)}, but those of the {num_clients} training clients are "
                "unknown. Pass the training data by id too, or one evaluation loader per client (None for no data)."
            )
        numbered = [
            self._held_out.setdefault(name, num_clients + len(self._held_out)) if client is None else client
            for name, client in zip(ids, clients)
        ]
        self.ids.update(zip(numbered, ids))
        return numbered

    def _paired(self, ids: Sequence[str], known: Sequence[str], clients: list[int | None]) -> list[int | None]:
        """Pair one loader per client by position, with a warning, if its ids are probably other names for them."""
        algorithm, policy = self.federation.algorithm, self.federation.policy
        if policy.evaluate == "consensus" or len(ids) != len(known) or None not in clients:
            return clients
        is_personalized = algorithm._is_personalized or policy.own_parameters or not algorithm.has_consensus
        is_shifted = are_off_by_one(ids, known)
        are_renamed = {*clients} == {None} or (
            not algorithm.has_consensus and all(client in (place, None) for place, client in enumerate(clients))
        )
        found = f"The evaluation data has the ids {listed(ids)}, but the training data has {listed(known)}."
        if (is_personalized or policy.evaluate == "personal") and (is_shifted or are_renamed):
            held_out = " To evaluate held-out clients instead, add a training client's id with the loader None."
            rank_zero_warn(
                f"{found} They are paired by position. Use the same ids.{held_out * algorithm.has_consensus}"
            )
            return [*range(len(ids))]
        if is_shifted:
            rank_zero_warn(f"{found} They are matched by id. If only the numbering differs, use the same ids.")
        return clients

    def _announce(self, ids: Sequence[str], clients: Sequence[int | None], stage: str) -> None:
        """Say how held-out clients are treated, or raise a ValueError if there is no model for them."""
        algorithm, policy = self.federation.algorithm, self.federation.policy
        held_out = [name for name, client in zip(ids, clients) if client is None and name not in self._announced]
        if not held_out:
            return
        found = f"The {stage} data has client ids that the training data lacks: {listed(held_out)}."
        if policy.evaluate != "consensus" and not algorithm.has_consensus:
            raise ValueError(
                f"{found} {type(algorithm).__name__} has no global model for them. Correct or remove these ids."
            )
        rank_zero_info(f"{found} These held-out clients are evaluated with the global model.")
        self._announced.update(held_out)

    def _training_ids(self) -> list[str] | None:
        federation, trainer = self.federation, self.trainer
        if trainer.state.fn == TrainerFn.FITTING:
            if trainer.train_dataloader is None:  # in the sanity check
                federation.data.ids = self._read_training_ids()
        elif federation.data.ids is None and federation.has_bank and not federation.shards:
            with suppress(Exception):  # an older checkpoint has no ids, and training data need not exist outside a fit
                federation.data.ids = self._read_training_ids()
        return federation.data.ids

    def _read_training_ids(self) -> list[str] | None:
        data = self._training_data
        data = CombinedLoader(data) if isinstance(data, (list, tuple, dict)) else data
        apply_numbering(data, self.federation.data.numbers_by_size)
        return client_ids_of(data)

    @cached_property
    def _training_data(self) -> Any:
        """The user's training data before a fit has requested it; None if there is none."""
        source = self.trainer.fit_loop._data_source
        with isolate_rng(include_cuda=False):
            return type(source).dataloader(source) if source.is_defined() else None
