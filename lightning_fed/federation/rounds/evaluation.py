"""What ``validate`` and ``test`` measure: the consensus model, every client's own model, or both."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import chain
from operator import methodcaller
from typing import Any

import numpy as np
import torch

from lightning_fed._lightning import LightningModule, is_param_in_hook_signature, isolate_rng, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.loader import JointDataset
from lightning_fed.federation.rounds.client_results import ClientResults, epoch_results
from lightning_fed.federation.rounds.client_steps import ClientSteps
from lightning_fed.federation.rounds.collected_outputs import CollectedOutputs
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders
from lightning_fed.federation.rounds.global_model_values import GlobalModelValues
from lightning_fed.second_pass import on_unchanged_batch, transferred, unlogged


class Evaluation:
    """Runs the user's ``validation_step`` or ``test_step`` for the models that are asked for, and publishes the logs.

    Names are the user's. With ``evaluate="clients"`` a name is the mean over clients; the spread is logged beside it as
    ``<name>/clients_min`` and ``<name>/clients_max``; with ``"both"`` the name is the consensus model's and the
    clients' mean is ``<name>/clients_mean``. On each client's own held-out split (a training data set with
    ``client_eval_indices``): ``<name>/own_split_mean``, ``_min``, ``_max``. With ``"personal"`` a name is the mean over
    clients, weighted by their samples; ``client_metrics.py`` has the other endings.

    Args:
        federation: whose models.
        module: the user's module.
        ids: of the clients in the evaluation data, by number.
        results: receives each client's values, by name and id.

    Attributes:
        of_clients: each client's value, by the name under which their mean was logged last.
    """

    def __init__(
        self,
        federation: Federation,
        module: LightningModule,
        ids: Mapping[int, str],
        results: dict[str, dict[str, Any]],
    ) -> None:
        self.federation, self.module = federation, module
        self._steps = ClientSteps(federation, module)
        self._metrics = self._steps.metrics
        self.logs = ClientLogs(module, on_step=False, on_epoch=True, loaders_of=self._steps.loaders_of)
        self.logs.warns_of_synced_steps = federation.ranks.site.world_size > 1
        self._global_values = GlobalModelValues(module, self.logs)
        self._splits_global_values = (
            federation.policy.evaluate == "consensus" and not federation.algorithm.hides_clients
        )
        self._collected = CollectedOutputs(module)
        self._clients = federation.class_for(ClientResults)(self._steps, ids, results)
        self.of_clients, self.id_of = self._clients.of_clients, self._clients.id_of
        self._suffix, self._num_steps = "", 0  # of the present loader's names, and of the present epoch
        self._results: list[dict[str, Any]] = []  # of each loader, as Lightning is going to return them
        self._loaders_of: dict[str, set[str]] = {}  # of the published names that have no loader's suffix

    @property
    def client(self) -> int | None:
        """The client whose data the current step reads; on common data, the one whose model it evaluates."""
        return self._steps.client

    def step(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """One evaluation batch; returns the consensus model's output, else that of a single client, or None."""
        evaluate, output = self.federation.policy.evaluate, None
        at, self._num_steps = args or (self._num_steps,), self._num_steps + 1  # a step need not take batch_idx
        suffix = self._dataloader_suffix(at)
        self.federation.align_parameters()
        step = step if evaluate == "consensus" else on_unchanged_batch(step, batch)
        if suffix != self._suffix:
            self._end_loader()
            self._suffix = suffix
        owner = self._steps.client = self._owner(at)
        if evaluate in ("consensus", "both") and (owner is not None or self._is_my_turn(at)):
            # A single client goes on from what evaluation leaves, as without a federation; one that was not fitted here
            # has no bank.
            is_noticed = not self.federation.has_bank or self.federation.num_clients == 1
            is_split = self._splits_global_values
            if is_first := self.federation.has_bank and self.module.trainer.sanity_checking:
                self.federation.bank.protect_buffers()
            with (
                nullcontext() if is_noticed else self.federation.bank.own.unnoticed(),
                self._global_values.step(owner, suffix) if is_split and owner is not None else nullcontext(),
                self._on_shared_loader(at),
                self.logs.capture(batch, suffix),
            ):
                output = step(batch, *args, **kwargs)
            if is_first:
                self.federation.bank.absorb()
                self.federation.align_parameters()
            self._end_global_step(batch)
        elif evaluate == "both":
            self._skip_turn(partial(step, batch, *args, **kwargs), at)
        if evaluate != "consensus":
            with self._collected.unchanged() if evaluate == "both" else nullcontext():  # hooks see the consensus model
                clients = self.federation.exchange.clients if owner is None else [owner]
                of_client = self._evaluate_clients(clients, partial(step, batch, *args, **kwargs), batch)
            is_single = evaluate == "clients" and (owner is not None or self.federation.num_clients == 1)
            output = of_client if evaluate == "personal" or is_single else output
        self._steps.client = None
        return output

    def _end_global_step(self, batch: Any) -> None:
        self.logs.publish_step()

    def _skip_turn(self, step: Callable[[], Any], args: tuple[Any, ...]) -> None:
        """Another rank evaluates the consensus model on this batch."""
        if self._has_idle_ranks(args):  # empty lists can be neither joined nor synchronized
            with self.federation.bank.own.unnoticed(), unlogged(self.module), self._metrics.only_samples():
                step()

    def _evaluate_clients(self, clients: Sequence[int], step: partial[Any], batch: Any) -> Any:
        return self._steps.evaluate(clients, step, self._suffix)

    def _publish_logs(self) -> None:
        self.logs.publish_epoch(self.federation.ranks.gather_logs)

    def publish(self) -> None:
        """Log the epoch; a collective call."""
        evaluate, self._suffix, self._num_steps = self.federation.policy.evaluate, "", 0
        if evaluate == "personal":
            self._clients.publish_personal()
        elif evaluate == "consensus":
            self._publish_global_model()
        else:
            self._clients.publish_clients(
                "" if evaluate == "clients" else "/clients_mean", "/clients_min", "/clients_max"
            )
            joint: Any = getattr(self.module.trainer.train_dataloader, "dataset", None)
            own = getattr(joint.data_of_user, "client_eval_indices", None) if isinstance(joint, JointDataset) else None
            if own is not None:
                with self._extra_steps():
                    self._evaluate_own_splits(joint, own)
                self._clients.publish_clients("/own_split_mean", "/own_split_min", "/own_split_max")
        if self.federation.policy.cross_evaluate and not self.module.trainer.sanity_checking:
            with self._extra_steps(), isolate_rng(include_cuda=self.module.on_gpu):
                self._cross_evaluate()
        self._steps.forget_models()
        self._publish_logs()
        self._results = self.module.trainer._evaluation_loop._logged_outputs
        self._loaders_of = self._find_loaders() if len(self._loaders()) > 1 else {}

    def _find_loaders(self) -> dict[str, set[str]]:
        """The loaders of what steps have logged with ``add_dataloader_idx=False``; a collective call."""
        mine = [(name, suffix) for name, suffixes in self.logs.loaders_of.items() for suffix in suffixes]
        self.logs.loaders_of.clear()
        pairs, found = sorted(chain(*self.federation.ranks.site.gather_plain(mine))), {}
        for published in epoch_results(self.module):  # a name may have gained an ending, such as `/clients_min`
            if names := [name for name, _ in pairs if re.match(f"{re.escape(name)}(_epoch)?(/|$)", published)]:
                found[published] = {suffix for name, suffix in pairs if name == names[-1]}
        return found

    def predict(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """One prediction batch: with ``evaluate="personal"``, by the model of the client whose data it is."""
        federation = self.federation
        if federation.policy.evaluate != "personal":
            return step(batch, *args, **kwargs)
        if (owner := self._predicting_client(args)) is None:
            problem = "The prediction data belongs to no client"
            fix = "For personal models pass ClientLoaders, or load one with export_client and use a plain Trainer."
            if not federation.algorithm.has_consensus:
                raise ValueError(f"{problem}, and {type(federation.algorithm).__name__} has no global model. {fix}")
            if not any(args[:1]):
                rank_zero_warn(f"{problem}, so the global model predicts. {fix}")
            return step(batch, *args, **kwargs)
        return self._steps.predict(owner, partial(step, batch, *args, **kwargs))

    def _predicting_client(self, args: tuple[Any, ...]) -> int | None:
        return self._owner(args)

    def end(self) -> None:
        """After the epoch's hooks. Lightning adds what is logged last to all loaders' results, so that is undone."""
        self._metrics.reset_logged()
        for number, results in enumerate(self._results):
            for name in list(results):
                suffixes = {suffix_of(name)} - {""} or self._loaders_of.get(name)
                if suffixes and f"/dataloader_idx_{number}" not in suffixes:
                    del results[name]

    def _end_loader(self, weight: int = 1) -> None:
        """Another one follows, for which the same torchmetrics objects may be logged; a collective call."""
        self._global_values.end_client()
        # Else some ranks may have had no batch of it.
        if self.federation.policy.evaluate == "consensus" or self.federation.ranks.site.world_size == 1:
            self._metrics.reset_later(self.logs)  # Lightning gets only their values
            self.logs.settle_metrics(methodcaller("compute"), weight)
        self._steps.end_loader()

    def _loaders(self) -> list[tuple[Any, tuple[int, ...]]]:
        """Each loader of this evaluation, and its ``dataloader_idx`` argument if steps get one."""
        combined = self.module.trainer._evaluation_loop._combined_loader
        loaders = [] if combined is None else combined.flattened
        return [(loader, (index,) if len(loaders) > 1 else ()) for index, loader in enumerate(loaders)]

    def _owner(self, args: tuple[Any, ...]) -> int | None:
        """The client whose own loader the current batch comes from; None for common data."""
        trainer = self.module.trainer
        combined = (trainer.predict_loop if trainer.predicting else trainer._evaluation_loop)._combined_loader
        if combined is None or (combined._mode != "sequential" and self.federation.policy.evaluate == "consensus"):
            return None
        is_indexed = args and len(combined.flattened) > 1 and combined._mode == "sequential"
        loader = combined.flattened[args[-1] if is_indexed else 0]
        return loader.owners.popleft() if isinstance(loader, HostedLoaders) and loader.owners else None

    def _is_my_turn(self, args: tuple[Any, ...]) -> bool:
        """Whether this rank evaluates the consensus model on this batch: of whole loaders, ranks take turns."""
        ranks = self.federation.ranks.site
        if ranks.world_size == 1 or self.federation.policy.evaluate == "consensus":
            return True
        return self._rank_in_turn(args) == ranks.global_rank

    def _on_shared_loader(self, args: tuple[Any, ...]) -> AbstractContextManager[None]:
        """Around a step on a loader that ranks share."""
        loaders = self._loaders() if self.federation.ranks.world_size > 1 else []
        loader = next((each for each, at in loaders if at == args[1:]), None)
        if loader is None:
            return nullcontext()
        from lightning_fed.federation.rounds.divided_evaluation import on_shared_loader

        return on_shared_loader(self.module, self.federation.ranks.site, loader, args[0])

    def _has_idle_ranks(self, args: tuple[Any, ...]) -> bool:
        """Whether the current loader has too few batches to give each rank a turn."""
        batches = self.module.trainer._evaluation_loop.max_batches[args[1] if len(args) > 1 else 0]
        return bool(batches < self.federation.ranks.site.world_size)

    def _rank_in_turn(self, args: tuple[Any, ...]) -> int:
        return int(args[0]) % self.federation.ranks.site.world_size

    def _dataloader_suffix(self, args: tuple[Any, ...]) -> str:
        return f"/dataloader_idx_{args[1]}" if len(args) > 1 else ""

    def _publish_global_model(self) -> None:
        """Record the global model's values on each client's data; the logged values pool them."""
        hosted = [(loader, index) for loader, index in self._loaders() if isinstance(loader, HostedLoaders)]
        if hosted and self._splits_global_values:
            by_name: dict[str, dict[int, float]] = {}
            for client, name, value in sorted(chain(*self.federation.ranks.gather_plain(self._global_values.take()))):
                by_name.setdefault(name, {})[client] = value
            for name, values in by_name.items():
                self._clients.record(f"{name}/global_model", values)
        repeated = {self._dataloader_suffix((0, *index)) for loader, index in hosted if loader.is_repeated}
        for name, entry in list(self.logs.entries.items()):
            if entry.reduction == "sum" and suffix_of(name) in repeated:
                del self.logs.entries[name]

    def _evaluate_own_splits(self, joint: JointDataset, indices: list[np.ndarray]) -> None:
        """Every client's model on the part of its own shard that it does not train on."""
        batch_size = self.federation.sampler.work.batch_size
        for client in self.federation.exchange.clients:
            samples = torch.as_tensor(np.asarray(indices[client]), dtype=torch.int64)
            for number, chunk in enumerate(samples.split(batch_size) if len(samples) else ()):
                batch = transferred(self.module, joint.collated(chunk))
                self._steps.client = client
                self._steps.run(client, partial(self._user_step, batch, number))

    def _cross_evaluate(self) -> None:
        """Evaluate each client's model on each client's data; a collective call."""
        module, mine = self.module, []
        for loader, index in self._loaders():
            suffix = self._dataloader_suffix((0, *index))
            for owner in sorted(loader.lengths):
                self._steps.client = owner
                for number, batch in enumerate(loader.minibatches_of(owner)):
                    batch = transferred(module, batch, *index)
                    step = partial(on_unchanged_batch(self._user_step, batch), batch, number, *index)
                    for client in self.federation.exchange.clients:
                        self._steps.run(client, step, suffix)
                mine += [(client, owner, name, value) for client, name, value, *_ in self._steps.take_values()]
        matrices: dict[str, dict[str, Any]] = {}
        for client, owner, name, value in sorted(chain(*self.federation.ranks.gather_plain(mine))):
            matrices.setdefault(f"{name}/matrix", {}).setdefault(self.id_of(client), {})[self.id_of(owner)] = value
        self._clients.by_id.update(matrices)

    @contextmanager
    def _extra_steps(self) -> Iterator[None]:
        """Inside, steps leave nothing for the epoch's hooks, which see only the loader's data."""
        with Patch(self._metrics, "pools", False), self._collected.unchanged():
            yield
        self._steps.client = None

    def _user_step(self, batch: Any, batch_idx: int, *index: int) -> Any:
        """Call the module's step outside Lightning's loop."""
        module, trainer, sharding = self.module, self.module.trainer, self.federation.sharding
        hook, plugin = module.test_step if trainer.testing else module.validation_step, trainer.precision_plugin
        step = partial(hook, batch, *[batch_idx] * is_param_in_hook_signature(hook, "batch_idx", min_args=2), *index)
        with plugin.test_step_context() if trainer.testing else plugin.val_step_context():
            return sharding.run(step)


def suffix_of(name: str) -> str:
    """The part of a logged name that tells its loader."""
    found = re.search(r"/dataloader_idx_\d+", name)
    return found[0] if found else ""
