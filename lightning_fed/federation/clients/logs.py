"""What ``self.log`` means when one module is many clients on many ranks.

Inside a step hook, ``self.log`` of the user's module is caught: a step value becomes the mean over the step's clients,
an epoch value the mean over all clients of all ranks (weighted by batch size, as Lightning weights batches). Names stay
the user's. Ranks may have logged different things, or nothing: what is published is the union, on every rank.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from numbers import Number
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_fed._lightning import LightningModule, MisconfigurationException, extract_batch_size, rank_zero_warn
from lightning_fed._lightning.direct_logs import LoggingBy, plain_log
from lightning_fed._lightning.patches import Patch
from lightning_fed.module_state.tensor_subclasses import whole_of
from lightning_fed.second_pass import ignore_log

OF_STEPS = " of steps"  # follows the name of the hook in which their epoch values are published
STEP_OF = {f"on_{stage.removesuffix('ing')}_epoch_end": f"{stage}_step" for stage in ("training", "validation", "test")}
REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "mean": torch.add,
    "sum": torch.add,
    "min": torch.minimum,
    "max": torch.maximum,
}


def logged_dtype(module: LightningModule) -> torch.dtype:
    """That in which Lightning keeps what steps log."""
    is_double = module.trainer.precision == "64-true" or torch.get_default_dtype() == torch.float64
    return torch.float64 if is_double else torch.float32


def forked(name: str, part: str) -> str:
    """The name of a value that is logged on steps and epochs, as Lightning forks it, before the loader's number."""
    name, separator, loader = name.partition("/dataloader_idx_")
    return f"{name}_{part}{separator}{loader}"


@dataclass
class LogEntry:
    """One name logged in an epoch: a running value, or the attribute of a torchmetrics object."""

    reduction: str
    prog_bar: bool
    logger: bool
    also_on_step: bool
    value: Tensor | None = None
    weight: float = 0.0
    metric_attribute: str | None = None

    @property
    def settings(self) -> tuple[str, bool, bool, bool]:
        """How the name is logged."""
        return self.reduction, self.prog_bar, self.logger, self.also_on_step

    def add(self, value: Tensor, weight: float) -> None:
        """Take one more logged value into account."""
        self._accumulate(value * weight if self.reduction == "mean" else value, weight)

    def merge(self, other: LogEntry) -> None:
        """Take into account what another rank has logged under the same name."""
        if other.value is not None:
            self._accumulate(other.value, other.weight)

    def _accumulate(self, value: Tensor, weight: float) -> None:
        if self.value is not None:
            value = REDUCTIONS[self.reduction](self.value, value.to(self.value.device))
        self.value = value
        self.weight += weight

    def result(self) -> Tensor:
        assert self.value is not None
        return self.value / self.weight if self.reduction == "mean" else self.value

    def to_plain(self) -> dict[str, Any]:
        """As JSON can hold it."""
        return {**vars(self), "value": None if self.value is None else float(self.value), "weight": float(self.weight)}

    @classmethod
    def from_plain(cls, plain: dict[str, Any]) -> LogEntry:
        """Inverse of :meth:`to_plain`."""
        value, reduction = plain["value"], plain["reduction"]
        if reduction not in REDUCTIONS:
            raise ValueError(f"reduction={reduction!r} is not one of {', '.join(REDUCTIONS)}.")
        tensor = None if value is None else torch.tensor(float(value), dtype=torch.float64)
        return cls(**{**plain, "value": tensor, "weight": float(plain["weight"])})


Logs = dict[str, LogEntry]
StepValues = dict[str, tuple[dict[int, Tensor], LogEntry]]  # of each client, by name


def merge_logs(ranks: Iterable[Logs]) -> Logs:
    """What several ranks have logged, reduced by name; their entries are unchanged."""
    merged: Logs = {}
    for entries in ranks:
        for name, entry in entries.items():
            if name in merged:
                merged[name].merge(entry)
            else:
                merged[name] = replace(entry)
    return merged


@dataclass
class ClientLogs:
    """Catches ``self.log`` of one module in one step hook.

    Args:
        module: the user's module.
        on_step: Lightning's default of ``on_step`` in this hook.
        on_epoch: likewise.
        per_client: log the epoch values of each client beside the mean, as ``name/client_3``.
        is_alone: there is one rank. Callbacks then find a value of steps and epochs under its own name in steps too, as
            Lightning shows it. Several ranks find it only once they have shared it, or they would stop at other times.

    Attributes:
        entries: what the epoch has logged so far.
        last_step: the newest step values of the epoch, by the names under which they were published. Lightning shows
            them until there are newer ones, also in joint steps in which this rank has nothing to do.
        resumed_step: likewise, of the run that this one resumes, until they are published.
        of_wave: a step runs for several clients at once.
        batch_size: the last one that the current step has passed to ``self.log``.
        num_values: how many have been logged so far.
        also_into: receives the epoch's numbers too.
        loaders_of: the suffixes of the loaders for which a name was logged with ``add_dataloader_idx=False``.
        read_from_others: the names of the Trainer's metrics that clients have read without having their own value.
        read_by_schedulers: the names that schedulers have read, while the Trainer steps them.
    """

    module: LightningModule
    on_step: bool
    on_epoch: bool
    per_client: bool = False
    is_alone: bool = False
    entries: Logs = field(default_factory=dict)
    last_step: Logs = field(default_factory=dict)
    resumed_step: Logs = field(default_factory=dict)
    of_wave: bool = False
    _step_values: StepValues = field(default_factory=dict)
    _earlier_values: StepValues = field(default_factory=dict)
    _batch: Any = None
    _clients: Sequence[int] = ()
    _suffix: str = ""
    _is_padding: bool = False
    batch_size: int | None = field(default=None, init=False)
    num_values: int = field(default=0, init=False)
    also_into: Logs | None = field(default=None, init=False)
    loaders_of: dict[str, set[str]] = field(default_factory=dict, kw_only=True)
    warns_of_synced_steps: bool = field(default=False, init=False)
    read_from_others: set[str] = field(default_factory=set, init=False)
    read_by_schedulers: set[str] | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        # Dynamo would trace into the bookkeeping, and compile the user's step anew whenever a sum has changed.
        compiled = getattr(self.module, "_compiler_ctx", None) is not None
        self._caught: Callable[..., None] = torch.compiler.disable(self._log_now) if compiled else self._log_now
        self._is_catching = False
        self.ignored = torch.compiler.disable(ignore_log) if compiled else ignore_log
        self._direct: Callable[..., None] | None = None

    def mute(self, *, direct: Callable[..., None] | None = None) -> None:
        """Discard what steps log from now on; ``direct`` is that of ``LoggingBy``."""
        self._caught, self._direct = self.ignored, direct

    def capture(
        self, batch: Any, suffix: str = "", clients: Sequence[int] = (), *, is_padding: bool = False
    ) -> ClientLogs:
        """A context that catches ``self.log`` while a step runs.

        Args:
            batch: the step's, of one client.
            suffix: the data loader's.
            clients: whose step it is, if that of clients.
            is_padding: another rank has the same batch, so its numbers do not count for the epoch.
        """
        self._is_padding = is_padding
        self._batch, self._suffix, self._clients, self.batch_size = batch, suffix, clients, None
        return self

    def __enter__(self) -> None:
        is_muted = self._caught is self.ignored
        self._patch = LoggingBy(self.module, self._caught, runs_override=not is_muted, direct=self._direct)
        self._patch.__enter__()
        self._is_catching = True

    def __exit__(self, *error: object) -> None:
        self._patch.__exit__()
        self._batch, self._clients, self._is_catching = None, (), False

    def _log_now(self, *args: Any, **kwargs: Any) -> None:
        """A step may store its ``self.log``, which another hook then calls."""
        if not self._is_catching:
            try:
                return LightningModule.log(self.module, *args, **kwargs)
            except MisconfigurationException as error:
                rank_zero_warn(f"A stored self.log is treated as the next step's, if there is one. {error}")
        return self.log(*args, **kwargs)

    def log(
        self,
        name: str,
        value: Any,
        prog_bar: bool = False,
        logger: bool | None = None,
        on_step: bool | None = None,
        on_epoch: bool | None = None,
        reduce_fx: Any = "mean",
        enable_graph: bool = False,
        sync_dist: bool = False,
        sync_dist_group: Any = None,
        add_dataloader_idx: bool = True,
        batch_size: int | None = None,
        metric_attribute: str | None = None,
        rank_zero_only: bool = False,
    ) -> None:
        """What ``self.log`` does meanwhile; ``value`` may be ``[M]`` if the step is that of a vectorized group."""
        on_step = self.on_step if on_step is None else on_step
        on_epoch = self.on_epoch if on_epoch is None else on_epoch
        reduction = reduce_fx.lower() if isinstance(reduce_fx, str) else getattr(reduce_fx, "__name__", str(reduce_fx))
        reduction = "mean" if reduction == "avg" else reduction
        if reduction not in REDUCTIONS:
            raise ValueError(
                f"self.log({name!r}, reduce_fx={reduction}) cannot be reduced over clients: use one of "
                f"{sorted(REDUCTIONS)}."
            )
        if not isinstance(value, (Number, Tensor, Metric)):
            raise ValueError(
                f"self.log({name!r}, {value!r}): a {type(value).__name__} cannot be logged; use a number, a tensor or "
                "a torchmetrics object, and self.log_dict for several."
            )
        if add_dataloader_idx and "/dataloader_idx_" in name:
            raise ValueError(
                f"self.log({name!r}): the dataloader index is appended automatically. Remove it from the name."
            )
        if on_step and sync_dist and self.warns_of_synced_steps:
            self.warns_of_synced_steps = False
            rank_zero_warn(
                f"An evaluation step logs {name!r} with on_step=True and sync_dist=True, but step values cover only "
                "the first rank, since ranks may have unequal numbers of minibatches. Epoch values cover all ranks."
            )
        self.batch_size = batch_size or self.batch_size
        self.num_values += 1
        value = whole_of(value)  # such as the norm of a sharded gradient
        name += self._suffix if add_dataloader_idx else ""
        if self._suffix and not add_dataloader_idx:
            self.loaders_of.setdefault(name, set()).add(self._suffix)
        entry = self._entry_of(name, LogEntry(reduction, bool(prog_bar), logger is not False, on_step and on_epoch))
        scalar = value._forward_cache if isinstance(value, Metric) else value
        if on_step and scalar is not None:
            scalar = torch.as_tensor(scalar, device=self.module.device).detach().clone()  # CUDA graphs reuse outputs
            scalar = scalar.reshape(()) if scalar.numel() == 1 else scalar
            scalars = scalar.expand(len(self._clients)).unbind() if len(self._clients) > 1 else [scalar]
            self._step_values.setdefault(name, ({}, entry))[0].update(zip(self._clients or (-1,), scalars))
        if on_epoch and (isinstance(value, Metric) or not self._is_padding):
            self.entries[name] = entry
            if isinstance(value, Metric):
                entry.metric_attribute = metric_attribute or self._attribute_of(value)
            else:
                weight = 1 if reduction != "mean" else self._weight(batch_size)
                value = torch.as_tensor(value, device=self.module.device).detach().to(torch.float64, copy=True)
                if self.also_into is not None:
                    self.also_into.setdefault(name, LogEntry(*entry.settings)).add(value, weight)
                if self.per_client:
                    self._take_apart(name, value, weight, entry)
                if len(self._clients) > 1:
                    value = getattr(value.expand(len(self._clients)), reduction)()
                    weight = weight * len(self._clients)
                entry.add(value, weight)

    def _weight(self, batch_size: int | None) -> int:
        return extract_batch_size(self._batch) if batch_size is None else batch_size

    def replay(self, client: int, calls: list[dict[str, Any]]) -> None:
        self.capture(None, clients=(client,))
        for call in map(dict, calls):
            if "metric" in call:
                metric = attrgetter(call.pop("metric"))(self.module)
                metric._forward_cache, call["value"] = call["value"], metric
            self.log(**call)
        self._clients = ()

    def _entry_of(self, name: str, entry: LogEntry) -> LogEntry:
        """What the epoch has of this name already; else the new entry.

        Raises:
            ValueError: if the name is logged in two ways.
        """
        known = self.entries.get(name) or self._step_values.get(name, ({}, entry))[1]
        if known.settings != entry.settings:
            raise ValueError(
                f"self.log({name!r}, ...) is called with different settings (reduce_fx, prog_bar, logger, on_step) in "
                "one epoch: use the same ones, or another name."
            )
        return known

    def _take_apart(self, name: str, value: Tensor, weight: int, entry: LogEntry) -> None:
        """Keep the clients' values beside their mean."""
        for client, own in zip(self._clients, value.expand(len(self._clients)) if len(self._clients) > 1 else [value]):
            beside = LogEntry(entry.reduction, False, entry.logger, False)
            self.entries.setdefault(f"{name}/client_{client}", beside).add(own, weight)

    def _attribute_of(self, metric: Metric) -> str:
        for name, candidate in self.module.named_modules():
            if candidate is metric:
                return name
        raise ValueError(
            f"A logged {type(metric).__name__} is not an attribute of {type(self.module).__name__}. Assign the metric "
            "to an attribute in __init__."
        )

    @property
    def is_in_turn(self) -> bool:
        return bool(self._clients)

    def forget(self, clients: Iterable[int]) -> None:
        """These clients go on logging on another rank."""
        for client, (of_clients, _) in product(clients, self._earlier_values.values()):
            of_clients.pop(client, None)

    def warn_of_reads(self) -> None:
        """Warn if a turn of this joint step has read a step value that other clients have logged."""
        for name in self.step_names_in(self.read_from_others):
            warnings.warn(
                f"A client has read {name!r} from the Trainer's metrics before logging it, and got a mean over "
                "clients. If training depends on the previous value, keep it in an attribute of the module.",
                stacklevel=1,
            )
        self.read_from_others.clear()

    def step_names_in(self, read: set[str]) -> list[str]:
        """Those of this joint step's values whose names were read."""
        return [name for name in self._step_values if {name, forked(name, "step")} & read] if read else []

    def publish_early(self) -> None:
        """Publish this joint step's means before :meth:`publish_step`, if all turns are over."""
        if self._step_values and not self.is_in_turn:
            with Patch(self.module, "_current_fx_name", "training_step"):
                self.publish_means(self._step_values, of_all_ranks=self.is_alone)

    def own_values(self) -> Iterator[tuple[str, Tensor, LogEntry]]:
        """What the client whose turn it is has logged on steps last, by name; nothing if it is nobody's."""
        for client in self._clients:
            for values in (self._earlier_values, self._step_values):
                for name, (of_clients, entry) in values.items():
                    if client in of_clients:
                        yield name, of_clients[client], entry

    def settle_metrics(self, value_of: Callable[[Metric], Any], weight: float = 1.0) -> None:
        """Let what torchmetrics objects are now be what was logged, whatever they count later.

        Args:
            value_of: computes one.
            weight: of this rank's value in a mean over ranks.
        """
        for entry in self.entries.values():
            if entry.metric_attribute is not None:
                value = value_of(attrgetter(entry.metric_attribute)(self.module))
                if isinstance(value, Tensor):
                    entry.metric_attribute, entry.value, entry.weight = None, None, 0.0
                    entry.add(value.double(), weight)

    def take_step_of(self, other: ClientLogs, client: int) -> None:
        """Count the step values that another object has caught as those of a client."""
        caught, other._step_values = other._step_values, {}
        for name, (values, entry) in caught.items():
            if values[-1].numel() == 1:
                self._step_values.setdefault(name, ({}, entry))[0][client] = values[-1]

    def publish_step(self) -> StepValues:
        """Log this joint step's values as means over the clients of this rank, and return them."""
        logged, self._step_values = self._step_values, {}
        for name, (of_clients, entry) in logged.items():
            self._earlier_values.setdefault(name, ({}, entry))[0].update(of_clients)
        self.publish_means(logged, of_all_ranks=self.is_alone)
        return logged

    def publish_means(self, logged: StepValues, *, of_all_ranks: bool) -> None:
        """Log step values as means over their clients."""
        step, self.resumed_step = self.resumed_step, {}
        for name, (of_clients, entry) in logged.items():
            values = list(of_clients.values())
            mean = torch.stack(values).to(logged_dtype(self.module)).mean() if len(values) > 1 else values[0]
            if entry.also_on_step and of_all_ranks:
                step[name] = LogEntry(entry.reduction, False, False, False, value=mean)
            step[forked(name, "step") if entry.also_on_step else name] = replace(entry, value=mean)
        for name, entry in step.items():
            self._publish(name, entry.value, entry, on_step=True)
        self.last_step |= step

    def publish_epoch(self, gather: Callable[[Logs], list[Logs]]) -> None:
        """Log the epoch's values, reduced over all ranks. Every rank calls it, whatever it has logged.

        Args:
            gather: returns what all ranks have logged, in rank order.
        """
        ranks, self.entries, self.last_step = gather(self.entries), {}, {}
        self._earlier_values = {  # of what is logged on steps and epochs the name itself is now the epoch's
            forked(name, "step") if entry.also_on_step else name: (of_clients, replace(entry, also_on_step=False))
            for name, (of_clients, entry) in self._earlier_values.items()
        }
        results: Any = self.module.trainer._results
        with Patch(results, "log", partial(log_as_step, results, results.log)):
            for name, entry in merge_logs(ranks).items():
                attribute = entry.metric_attribute
                value: Any = attrgetter(attribute)(self.module) if attribute else entry.result()
                if entry.also_on_step:
                    self._publish(forked(name, "epoch"), value, entry, on_step=False)
                    entry = LogEntry(entry.reduction, False, False, False, metric_attribute=attribute)
                self._publish(name, value, entry, on_step=False)

    def _publish(self, name: str, value: Any, entry: LogEntry, on_step: bool) -> None:
        if isinstance(value, Tensor):
            value = value.to(self.module.device, logged_dtype(self.module))
        plain_log(self.module)(
            name,
            value,
            prog_bar=entry.prog_bar,
            logger=None if entry.logger else False,  # True would warn in a Trainer without a logger
            on_step=on_step,
            on_epoch=not on_step,
            add_dataloader_idx=False,
            batch_size=1,
            metric_attribute=entry.metric_attribute if isinstance(value, Metric) else None,
        )


def log_as_step(results: Any, log: Callable[..., None], hook: str, name: str, *args: Any, **kwargs: Any) -> None:
    """Log under the step's key, as Lightning does, unless a step value has it. The hook's own logs have another."""
    step = STEP_OF.get(hook)
    is_taken = f"{step}.{name}" in results and results[f"{step}.{name}"].meta.on_step
    log(step if step and not is_taken and kwargs["logger"] else f"{hook}{OF_STEPS}", name, *args, **kwargs)
