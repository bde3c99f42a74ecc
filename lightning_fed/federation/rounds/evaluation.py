"""What ``validate`` and ``test`` measure: the consensus model, every client's own model, or both."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import chain
from operator import itemgetter, methodcaller
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, Sampler

from lightning_fed._lightning import LightningModule, is_param_in_hook_signature, isolate_rng, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.loader import JointDataset, loading_of
from lightning_fed.federation.plan.sources.loaders import batch_size_of
from lightning_fed.federation.rounds.client_metrics import ClientValues, personal_summary
from lightning_fed.federation.rounds.collected_outputs import CollectedOutputs
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders, has_plain_order
from lightning_fed.federation.rounds.global_model_values import GlobalModelValues
from lightning_fed.federation.rounds.lockstep import Lockstep
from lightning_fed.federation.rounds.metric_states import MetricStates, value_here
from lightning_fed.federation.rounds.site_logs import SiteLogs
from lightning_fed.second_pass import isolated, unlogged


class RankShard(Sampler[int]):
    """Every ``num_ranks``-th sample, none repeated (unlike ``DistributedSampler``, whose padding changes metrics)."""

    def __init__(self, num_samples: int, num_ranks: int, rank: int) -> None:
        self.samples = range(rank, num_samples, num_ranks)

    def __iter__(self) -> Iterator[int]:
        return iter(self.samples)

    def __len__(self) -> int:
        return len(self.samples)


def shard_for_evaluation(loader: DataLoader[Any], num_ranks: int, rank: int, evaluate: str) -> DataLoader[Any]:
    """Let the ranks share the samples of an evaluation loader.

    A loader stays whole if every rank needs all of it (its clients are evaluated), if it has an order of its own, or if
    it has fewer samples than there are ranks.
    """
    if num_ranks == 1 or evaluate != "consensus" or not has_plain_order(loader):
        return loader
    size = len(loader.dataset)  # type: ignore[arg-type]
    if size < num_ranks:
        return loader
    return DataLoader(
        loader.dataset,
        batch_size=loader.batch_size,
        sampler=RankShard(size, num_ranks, rank),
        collate_fn=loader.collate_fn,
        drop_last=loader.drop_last,
        **loading_of(loader),
    )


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
        to_device: transfers a batch, as Lightning does.
        ids: of the clients in the evaluation data, by number.
        results: receives each client's values, by name and id.

    Attributes:
        of_clients: each client's value, by the name under which their mean was logged last.
        client: the client whose data the current step reads; on common data, the one whose model it evaluates.
        sites: combines the values of sites with their own data.
    """

    def __init__(
        self,
        federation: Federation,
        module: LightningModule,
        to_device: Callable[..., Any],
        ids: Mapping[int, str],
        results: dict[str, dict[str, Any]],
    ) -> None:
        self._ids, self._by_id = ids, results
        self.client: int | None = None
        self.federation = federation
        self.module = module
        self._to_device = to_device
        self.logs = ClientLogs(module, on_step=False, on_epoch=True)
        self._metrics = MetricStates(module, pools=federation.policy.evaluate in ("personal", "clients"))
        self._global_values = GlobalModelValues(module, self.logs)
        is_private = federation.ranks.are_sites or federation.algorithm.hides_clients
        self._splits_global_values = federation.policy.evaluate == "consensus" and not is_private
        self._collected = CollectedOutputs(module)
        self.of_clients: dict[str, dict[int, float]] = {}
        self.sites = SiteLogs(federation, module, "evaluation")
        self._samples = self._earlier_samples = 0  # that a site has evaluated, of this loader and of the others
        self._client_logs: dict[int, ClientLogs] = {}
        self._client_samples: Counter[int] = Counter()  # of the current loader, by client
        self._suffix = ""  # of the present loader's names
        self._models: Tensor | None = None  # of clients, where an algorithm has others than the rows
        self._lockstep = None if federation.sharding is None else Lockstep(federation.sharding, module)
        self._results: list[dict[str, Any]] = []  # of each loader, as Lightning is going to return them

    def step(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """One evaluation batch; returns the consensus model's output, or None where it is not asked for."""
        evaluate, output = self.federation.policy.evaluate, None
        suffix = self._dataloader_suffix(args)
        self.federation.align_parameters()
        if self._lockstep is not None:
            self._lockstep.before(partial(step, batch, *args, **kwargs), args[1] if len(args) > 1 else 0)
        if suffix != self._suffix:
            self._end_loader()
            self._suffix = suffix
        owner = self.client = self._owner(args)
        if evaluate in ("consensus", "both") and (owner is not None or self._is_my_turn(args)):
            # A single client goes on from what evaluation leaves, as without a federation; one that was not fitted here
            # has no bank.
            is_noticed = not self.federation.has_bank or self.federation.num_clients == 1
            is_split = self._splits_global_values
            with (
                nullcontext() if is_noticed else self.federation.bank.own.unnoticed(),
                self._global_values.step(owner, suffix) if is_split and owner is not None else nullcontext(),
                self.logs.capture(batch, suffix),
            ):
                output = step(batch, *args, **kwargs)
            self._samples += int(self.logs.batch_size or batch_size_of(batch)) if self.federation.ranks.are_sites else 0
            self.logs.publish_step()
        elif evaluate == "both" and self._has_idle_ranks(args):  # empty lists can be neither joined nor synchronized
            with self.federation.bank.own.unnoticed(), unlogged(self.module), self._metrics.only_samples():
                step(batch, *args, **kwargs)
        elif evaluate == "both" and self._lockstep is not None and self._is_turn_of_host(args):
            with isolated(self.module):
                step(batch, *args, **kwargs)
        if evaluate != "consensus":
            with self._collected.unchanged() if evaluate == "both" else nullcontext():  # hooks see the consensus model
                for client in self.federation.exchange.clients if owner is None else [owner]:
                    self.client = client
                    of_client = self._client_step(client, partial(step, batch, *args, **kwargs), batch, suffix)
                    output = of_client if evaluate == "personal" else output
            if evaluate != "both" and self.federation.ranks.are_sites and self.federation.ranks.site.is_global_zero:
                self._samples += int(self._logs_of(client).batch_size or batch_size_of(batch))
        self.client = None
        return output

    def id_of(self, client: int) -> str:
        """A client's id in the training data, or else in the evaluation data, or else its number."""
        known = self.federation.training_ids or ()
        return known[client] if client < len(known) else self._ids.get(client, str(client))

    def _client_step(self, client: int, step: Callable[[], Any], batch: Any, suffix: str = "") -> Any:
        logs = self._logs_of(client)
        with self._as_client(client), logs.capture(batch, suffix):
            output = self._run(step, batch, client)
        self._client_samples[client] += int(logs.batch_size or batch_size_of(batch))
        return output

    def _has_model(self, client: int) -> bool:
        """False for a held-out client, and for all before a fit: the module is evaluated as it is."""
        return self.federation.has_bank and client < self.federation.num_clients

    def _run(self, step: Callable[[], Any], batch: Any, client: int) -> Any:
        return self.federation.algorithm.run_evaluation_step(step, batch, client) if self._has_model(client) else step()

    def publish(self) -> None:
        """Log the epoch; a collective call."""
        if self._lockstep is not None:
            self._lockstep.finish()
        if self.federation.shard_checks is not None:
            self.federation.shard_checks.check()
        evaluate, self._suffix = self.federation.policy.evaluate, ""
        if evaluate == "personal":
            self._publish_personal()
        elif evaluate == "consensus":
            self._publish_global_model()
        else:
            self._publish_clients("" if evaluate == "clients" else "/clients_mean", "/clients_min", "/clients_max")
            own = getattr(self._training_dataset(), "client_eval_indices", None)
            if own is not None:
                with self._extra_steps():
                    self._evaluate_own_splits(own)
                self._publish_clients("/own_split_mean", "/own_split_min", "/own_split_max")
        if self.federation.policy.cross_evaluate and not self.module.trainer.sanity_checking:
            with self._extra_steps(), isolate_rng(include_cuda=self.module.on_gpu):
                self._cross_evaluate()
        self._models = None
        if self.federation.ranks.are_sites:
            self.sites.publish(self.logs, self._samples, self._samples + self._earlier_samples)
            self._samples = self._earlier_samples = 0
        else:
            self.logs.publish_epoch(self.federation.ranks.gather_logs)
        self._results = self.module.trainer._evaluation_loop._logged_outputs

    def predict(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """One prediction batch: with ``evaluate="personal"``, by the model of the client whose data it is."""
        federation = self.federation
        if federation.policy.evaluate != "personal":
            return step(batch, *args, **kwargs)
        owner, hosted = self._owner(args), federation.exchange.clients
        if owner is None and not (federation.ranks.are_sites and len(hosted) == 1):
            problem = "The prediction data belongs to no client"
            fix = "For personal models pass ClientLoaders, or load one with export_client and use a plain Trainer."
            if not federation.algorithm.has_consensus:
                raise ValueError(f"{problem}, and {type(federation.algorithm).__name__} has no global model. {fix}")
            if not args[0]:
                rank_zero_warn(f"{problem}, so the global model predicts. {fix}")
            return step(batch, *args, **kwargs)
        client = self.client = hosted.start if owner is None else owner
        with self._bound(client):
            output = self._run(partial(step, batch, *args, **kwargs), batch, client)
        self.client = None
        return output

    def end(self) -> None:
        """After the epoch's hooks. Lightning adds what is logged last to all loaders' results, so that is undone."""
        self._metrics.reset_pooled()
        if self.federation.ranks.are_sites and self._results:  # other sites may have data for further loaders
            numbers = [int(suffix.rpartition("_")[2]) for suffix in map(suffix_of, self._results[-1]) if suffix]
            self._results += [dict(self._results[-1]) for _ in range(len(self._results), max(numbers, default=0) + 1)]
        for number, results in enumerate(self._results):
            for name in list(results):
                if suffix_of(name) not in ("", f"/dataloader_idx_{number}"):
                    del results[name]

    def _end_loader(self) -> None:
        """Another one follows, for which the same torchmetrics objects may be logged; a collective call."""
        self._global_values.end_client()
        # Else some ranks may have had no batch of it.
        if self.federation.policy.evaluate == "consensus" or self.federation.ranks.site.world_size == 1:
            self.logs.settle_metrics(methodcaller("compute"), self._samples or 1)
        self._samples, self._earlier_samples = 0, self._earlier_samples + self._samples
        self._settle_client_metrics()

    def _logs_of(self, client: int) -> ClientLogs:
        return self._client_logs.setdefault(client, ClientLogs(self.module, on_step=False, on_epoch=True))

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

    def _has_idle_ranks(self, args: tuple[Any, ...]) -> bool:
        """Whether the current loader has too few batches to give each rank a turn."""
        batches = self.module.trainer._evaluation_loop.max_batches[args[1] if len(args) > 1 else 0]
        return bool(batches < self.federation.ranks.site.world_size)

    def _rank_in_turn(self, args: tuple[Any, ...]) -> int:
        batch_index = int(args[0]) if args else 0
        return batch_index % self.federation.ranks.site.world_size

    def _is_turn_of_host(self, args: tuple[Any, ...]) -> bool:
        return self.federation.layout.host_of_rank(self._rank_in_turn(args)) == self.federation.exchange.host

    def _dataloader_suffix(self, args: tuple[Any, ...]) -> str:
        return f"/dataloader_idx_{args[1]}" if len(args) > 1 else ""

    @contextmanager
    def _as_client(self, client: int) -> Iterator[None]:
        """The module and its torchmetrics objects become one client's."""
        with self._bound(client), self._metrics.of_client(client, self._logs_of(client)):
            yield

    @contextmanager
    def _bound(self, client: int) -> Iterator[None]:
        """The module has the weights that the algorithm wants to be measured for a client.

        With ``evaluate="personal"`` each sample is evaluated once, so steps may collect outputs in attributes as usual.
        """
        if not self._has_model(client):
            with self.federation.bank.own.unnoticed() if self.federation.has_bank else nullcontext():
                yield
            return
        bank = self.federation.bank
        collects = self.federation.policy.evaluate == "personal" and not bank.own.frozen()
        with bank.own.unnoticed() if collects else bank.without_traces():
            if not collects:
                bank.bind_client(client)
            with bank.showing(self._model_of(client)):
                yield

    def _model_of(self, client: int) -> Model:
        bank, algorithm = self.federation.bank, self.federation.algorithm
        if (personal := algorithm.personal_model(client)) is not None:
            return personal
        row, buffers = (rows.matrix[bank.slot(client)] for rows in (bank.rows, bank.buffers))
        if type(algorithm).client_models is not Algorithm.client_models:
            if self._models is None:
                self._models = algorithm.client_models(self.federation.rows)
            row = torch.cat([self._models[bank.slot(client)].to(row), row[bank.num_shared :]])
        return Model(row, buffers)

    def _publish_clients(self, mean: str, minimum: str, maximum: str) -> None:
        """Log mean, minimum and maximum over clients under the user's names with these endings."""
        endings = {mean: "/clients_mean", minimum: "/clients_min", maximum: "/clients_max"}
        endings["/new_clients"] = "/new_clients"

        def summarize(logged: ClientValues) -> dict[str, float]:
            summary = personal_summary(logged, self.federation.num_clients)
            return {ending: summary[key] for ending, key in endings.items() if key in summary}

        for name, logged in self._gather_clients(f"clients{mean}").items():
            self._record(name + mean, logged.values)
            self._log(name, logged, summarize)

    def _publish_personal(self) -> None:
        """Log the clients' values on their own data."""
        federation = self.federation
        for name, logged in self._gather_clients("clients").items():
            self._record(f"{name}/clients_mean", logged.values)
            first_new = federation.num_trained if federation.has_bank else max(logged.values) + 1
            self._log(name, logged, partial(personal_summary, first_new=first_new))

    def _publish_global_model(self) -> None:
        """Record the global model's values on each client's data; the logged values pool them."""
        hosted = [(loader, index) for loader, index in self._loaders() if isinstance(loader, HostedLoaders)]
        if hosted and self._splits_global_values:
            by_name: dict[str, dict[int, float]] = {}
            for client, name, value in sorted(chain(*self.federation.ranks.gather_plain(self._global_values.take()))):
                by_name.setdefault(name, {})[client] = value
            for name, values in by_name.items():
                self._record(f"{name}/global_model", values)
        repeated = {self._dataloader_suffix((0, *index)) for loader, index in hosted if loader.is_repeated}
        for name, entry in list(self.logs.entries.items()):
            if entry.reduction == "sum" and suffix_of(name) in repeated:
                del self.logs.entries[name]

    def _record(self, name: str, values: dict[int, float]) -> None:
        if not self.module.trainer.sanity_checking:
            self.of_clients[name] = values
            self._by_id[metric_name(name)] = {self.id_of(client): value for client, value in values.items()}

    def _log(self, name: str, logged: ClientValues, summarize: Callable[[ClientValues], dict[str, float]]) -> None:
        """Log the summary of all clients and, with sites, that of each site's clients."""
        by_ending, ranks = summarize(logged), self.federation.ranks
        if ranks.are_sites:
            for site in sorted({*ranks.site_of} - self.sites.reports.absent):
                clients = self.federation.layout.clients_of(site)
                if values := {client: value for client, value in logged.values.items() if client in clients}:
                    summary = summarize(logged._replace(values=values))
                    by_ending |= {f"{ending}/site_{site}": value for ending, value in summary.items()}
            self.sites.mark_combined(name + ending for ending in by_ending)
        for ending, value in by_ending.items():
            self.module.log(name + ending, float(value), on_epoch=True, add_dataloader_idx=False, batch_size=1)

    def _gather_clients(self, source: str) -> dict[str, ClientValues]:
        """By name, the value and the number of samples of each client of any rank; a collective call."""
        mine = self._take_client_values()
        ranks = self.federation.ranks
        gathered = self.sites.reports.gather(source, mine).values() if ranks.are_sites else ranks.gather_plain(mine)
        by_name: dict[str, ClientValues] = {}
        for client, name, value, count, reduction in sorted(chain.from_iterable(gathered), key=itemgetter(0)):
            values, samples, _ = by_name.setdefault(name, ClientValues({}, {}, reduction))
            values[client], samples[client] = value, count
        return by_name

    def _take_client_values(self) -> list[tuple[int, str, float, float, str]]:
        """The client, name, value, weight and reduction of what this rank's clients have logged since the last call."""
        self._settle_client_metrics()
        values = [
            (client, name, float(entry.result()), float(entry.weight), entry.reduction)
            for client, logs in self._client_logs.items()
            for name, entry in logs.entries.items()
            if entry.metric_attribute is None and entry.result().numel() == 1
        ]
        self._client_logs = {}
        self._metrics.clear()
        return values

    def _settle_client_metrics(self) -> None:
        for client, logs in self._client_logs.items():
            with self._as_client(client):
                logs.settle_metrics(value_here, self._client_samples.pop(client, 1))

    def _training_dataset(self) -> Any:
        joint = getattr(self.module.trainer.train_dataloader, "dataset", None)
        return joint.data_of_user if isinstance(joint, JointDataset) else None

    def _evaluate_own_splits(self, indices: list[np.ndarray]) -> None:
        """Every client's model on the part of its own shard that it does not train on."""
        joint = self.module.trainer.train_dataloader.dataset  # type: ignore[union-attr]
        batch_size = self.federation.sampler.work.batch_size
        for client in self.federation.exchange.clients:
            samples = torch.as_tensor(np.asarray(indices[client]), dtype=torch.int64)
            for number, chunk in enumerate(samples.split(batch_size) if len(samples) else ()):
                batch = self._to_device(joint.collated(chunk))
                self.client = client
                self._client_step(client, partial(self._user_step, batch, number), batch)

    def _cross_evaluate(self) -> None:
        """Evaluate each client's model on each client's data; a collective call."""
        module, mine = self.module, []
        for loader, index in self._loaders():
            suffix = self._dataloader_suffix((0, *index))
            for owner in sorted(loader.lengths):
                self.client = owner
                for number, batch in enumerate(loader.minibatches_of(owner)):
                    batch = module.trainer.precision_plugin.convert_input(batch)
                    batch = self._to_device(module._on_before_batch_transfer(batch, *index), None, *index)
                    for client in self.federation.exchange.clients:
                        own = tree_map_only(Tensor, torch.clone, batch)  # steps may change it
                        self._client_step(client, partial(self._user_step, own, number, *index), own, suffix)
                mine += [(client, owner, name, value) for client, name, value, *_ in self._take_client_values()]
        matrices: dict[str, dict[str, Any]] = {}
        for client, owner, name, value in sorted(chain(*self.federation.ranks.gather_plain(mine))):
            matrices.setdefault(f"{name}/matrix", {}).setdefault(self.id_of(client), {})[self.id_of(owner)] = value
        self._by_id.update(matrices)

    @contextmanager
    def _extra_steps(self) -> Iterator[None]:
        """Inside, steps leave nothing for the epoch's hooks, which see only the loader's data."""
        with Patch(self._metrics, "pools", False), self._collected.unchanged():
            yield
        self.client = None

    def _user_step(self, batch: Any, batch_idx: int, *index: int) -> Any:
        """Call the module's step outside Lightning's loop."""
        module, trainer, sharding = self.module, self.module.trainer, self.federation.sharding
        hook, plugin = module.test_step if trainer.testing else module.validation_step, trainer.precision_plugin
        step = partial(hook, batch, *[batch_idx] * is_param_in_hook_signature(hook, "batch_idx", min_args=2), *index)
        with plugin.test_step_context() if trainer.testing else plugin.val_step_context():
            return step() if sharding is None else sharding.run(step)


def metric_name(name: str) -> str:
    """The user's name for an entry of ``Evaluation.of_clients``."""
    return re.sub(r"/(clients_mean|global_model)$", "", name).replace("/own_split_mean", "/own_split")


def suffix_of(name: str) -> str:
    """The part of a logged name that tells its loader."""
    found = re.search(r"/dataloader_idx_\d+", name)
    return found[0] if found else ""
