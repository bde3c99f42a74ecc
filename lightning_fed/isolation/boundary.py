"""Compares clients across the boundary between two segments, with its validation and epoch hooks.

A forked process removes the traces of the other clients, passes the boundary, and trains one client. The result must
equal that of a process in which the traces remain. The models, and averages over all clients, are the same in both.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only
from torchmetrics import Metric

from lightning_fed._lightning import Callback, Trainer
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.randomness import seed_generators
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders
from lightning_fed.federation.steps.hooks_in_use import EngineCallback, is_in_use
from lightning_fed.isolation.differences import (
    Outcome,
    Pair,
    agree,
    differences,
    explain,
    pairs_of,
    records_of,
    report_of,
    smallest,
)
from lightning_fed.isolation.leftovers import Leftover
from lightning_fed.isolation.places import checksums_of, differing, find_places
from lightning_fed.isolation.repeat import keep_only, next_phase, prepare, strategy_of, train
from lightning_fed.isolation.sandbox import Finished, Result, Send, run_forked
from lightning_fed.isolation.segment import OWN_STATE, UNSEEDED, Settings, samples_in
from lightning_fed.isolation.silence import SILENCED, offline
from lightning_fed.module_state.shared_values import MODULE_ATTRIBUTE, Name

EPOCH_HOOKS = ("on_train_epoch_start", "on_train_epoch_end")
OF_VALIDATION = "the validation of their data or models"
IN_THE_STEP = (
    "What validation or an epoch hook leaves reaches all clients. Compute such a value in training_step and keep it in "
    "an attribute of the module, which is per client."
)


class Next(Enum):
    """What follows a segment's last step."""

    STEP = "step"
    VALIDATION = "validation"
    EPOCH_END = "epoch end"


def has_epoch_hooks(trainer: Trainer) -> bool:
    """Whether code of the user runs between two epochs."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    owners = [(each, Callback) for each in callbacks if not isinstance(each, (EngineCallback, *SILENCED))]
    return trainer.reload_dataloaders_every_n_epochs > 0 or any(  # type: ignore[attr-defined]
        is_in_use(hook, *owner) for hook in EPOCH_HOOKS for owner in [(trainer.lightning_module, None), *owners]
    )


class Boundary:
    """The part of the fit that is about to run, up to the end of the next segment.

    Args:
        settings: of the check.
        next: what begins it.
        leftovers: returns the shared values that a client would find without the others.

    Attributes:
        checksums: of the shared values after the hooks.
        values: by client, the shared values that the hooks have left otherwise without the other clients.
    """

    def __init__(self, settings: Settings, next: Next, leftovers: Callable[[int], Mapping[Name, Leftover]]) -> None:
        self._settings, self._next, self._leftovers = settings, next, leftovers
        self._trainer, self._federation = settings.trainer, strategy_of(settings.trainer).federation
        self._search = partial(find_places, self._trainer, self._federation)
        self.checksums: dict[Name, Any] = {}
        self.values: dict[int, dict[Name, bytes | None]] = {}

    def compare(self, choose: Callable[[list[int]], list[int]], files: Iterable[Name]) -> Outcome:
        """Compare the clients that ``choose`` selects from those of the next segment; ``files`` have been written."""
        control = self._fork(choose, before_training=lambda: checksums_of(self._search(files)))
        results, self.checksums = [control], report_of(control, dict)
        for client in sorted({record.client for record in records_of(control)}) if control.failure is None else ():
            causes = self._causes(client)
            results.append(alone := self._fork([client], causes, lambda: differing(self._search(), self.checksums)))
            self.values[client] = report_of(alone, dict)
            if differences(pairs_of(control, alone), self._settings.tolerance):
                # In the first process the clients have trained together, which the next segment's check covers.
                control_alone = self._fork([client])
                if unequal := differences(pairs_of(control_alone, alone), self._settings.tolerance):
                    return self._explain(unequal[0], causes, control_alone, alone)
        for result in results:
            if result.failure is not None:
                obstacle = f"could not repeat {self._place()}. The forked process {result.failure}"
                return Outcome(obstacle=obstacle, has_stalled=result.has_stalled)
        return Outcome(records=records_of(control))

    def _place(self) -> str:
        return f"the {self._next.value} that follows Trainer step {self._trainer.global_step}"

    def _causes(self, client: int) -> list[str]:
        """The traces of the other clients, as a message names them."""
        causes = [*map(" ".join, self._leftovers(client))]
        if self._next is not Next.STEP:
            causes += self._attributes()
            causes += map(samples_in, self._settings.samples.tables(self._trainer, self._federation, client))
        return [*dict.fromkeys(causes + [OF_VALIDATION] * (self._next is Next.VALIDATION))]

    def _attributes(self) -> dict[str, str]:
        """The names of the module's per-client values, by what a message calls them."""
        prefix = f"{MODULE_ATTRIBUTE} {type(self._trainer.lightning_module).__name__}."
        places = self._federation.bank.own.places
        return {prefix + name: name for name, place in places.items() if not place.is_frozen}

    def _explain(self, pair: Pair, causes: list[str], control: Result, alone: Result) -> Outcome:
        """Find the traces that matter, and the values through which hooks pass them on."""
        client, tolerance = [pair[0].client], self._settings.tolerance
        search = partial(self._search, with_own=True)
        again = self._fork(client, before_training=lambda: checksums_of(search()))
        if not agree(control, again, tolerance):
            return Outcome(obstacle=f"got different results in two equal runs of {self._place()}. {UNSEEDED}")
        causes = smallest(causes, lambda some: agree(alone, self._fork(client, some), tolerance))
        for cause in causes if len(causes) > 1 else ():  # two tables of a dataset may hold the same samples
            if differences(pairs_of(control, result := self._fork(client, [cause])), tolerance):
                causes, alone = [cause], result
                break
        if self._next is Next.STEP:
            return Outcome(problem=explain(pair, [*map(displayed, causes)], OWN_STATE))

        def carries(names: Sequence[Name]) -> bool:
            def load() -> None:
                places = search(names)
                for name in names:
                    places[name].load(payloads[name])

            return agree(alone, self._fork(client, before_training=load), tolerance)

        values = report_of(self._fork(client, causes, lambda: differing(search(), report_of(again, dict))), dict)
        payloads = {name: payload for name, payload in values.items() if payload is not None}
        carriers = map(" ".join, smallest([*payloads], carries))
        named = [*dict.fromkeys(map(displayed, (*causes, *carriers)))]
        return Outcome(problem=explain(pair, named, IN_THE_STEP, through=f" {self._place()}"))

    def _fork(
        self,
        clients: Sequence[int] | Callable[[list[int]], list[int]],
        causes: Sequence[str] = (),
        before_training: Callable[[], Any] = lambda: None,
    ) -> Result:
        """Remove some traces of the others for the first of the clients, pass the boundary, and train the clients."""
        trainer, federation = self._trainer, self._federation

        def work(send: Send) -> None:
            prepare(trainer)
            fix_aggregates(trainer)
            with Patches() as patches, offline():
                if causes and not callable(clients):
                    self._remove(clients[0], causes, patches)
                seed_validation(trainer, send, patches)
                run_hooks(trainer, self._next)
            self._settings.samples.restore()
            send(before_training())
            active, stop = next_phase(federation)
            chosen = clients(active) if callable(clients) else clients
            keep_only(trainer, chosen)
            train(trainer, chosen, chosen, stop, send)

        return run_forked(work, self._settings.timeout)

    def _remove(self, client: int, causes: Sequence[str], patches: Patches) -> None:
        trainer, federation, samples = self._trainer, self._federation, self._settings.samples
        if leftovers := {name: each for name, each in self._leftovers(client).items() if " ".join(name) in causes}:
            places = self._search(leftovers)
            checksums = checksums_of(places)
            for name, leftover in leftovers.items():
                if leftover.is_current(checksums):
                    places[name].load(leftover.payload)
        if names := [name for cause, name in self._attributes().items() if cause in causes]:
            show_own_values(federation, client, names, patches)
        if tables := [table for table in samples.tables(trainer, federation, client) if samples_in(table) in causes]:
            samples.change(trainer, federation, client, tables)
        if OF_VALIDATION in causes:
            validate_only(trainer, client, patches)


def displayed(cause: str) -> str:
    """Without the mark of a collection's contents."""
    return cause.removesuffix("[]")


def run_hooks(trainer: Trainer, next: Next) -> None:
    """Go on as Lightning does until the next step."""
    fit_loop, loop, fetcher = trainer.fit_loop, trainer.fit_loop.epoch_loop, trainer.fit_loop._data_fetcher
    assert fetcher is not None
    if next is Next.VALIDATION:
        with Patch(loop, "_should_check_val_fx", lambda *_: True), suppress(StopIteration):
            loop.on_advance_end(fetcher)
        loop.on_iteration_done()
    if next is Next.EPOCH_END or loop.done:
        fit_loop.on_advance_end()
        fit_loop.on_iteration_done()
        if fit_loop.done:
            raise Finished
        fit_loop.on_advance_start()
        loop.reset()
        assert fit_loop._data_fetcher is not None
        loop.on_run_start(fit_loop._data_fetcher)


def fix_aggregates(trainer: Trainer) -> None:
    """Let logged values and metrics read as 1. They cover all ranks, so a schedule that follows them is no leak."""
    fit, patches = strategy_of(trainer).fit, Patches()

    def logged(original: property, trainer: Trainer) -> Any:
        values = original.__get__(trainer)
        values.update(tree_map_only(float, lambda _: 1.0, tree_map_only(Tensor, torch.ones_like, dict(values))))
        return values

    def computed(compute: Callable[[], Any]) -> Any:
        return compute() if fit.is_within_joint_step else tree_map_only(Tensor, torch.ones_like, compute())

    for name in ("callback_metrics", "logged_metrics", "progress_bar_metrics"):
        patches.set(Trainer, name, property(partial(logged, getattr(Trainer, name))))
    for metric in trainer.lightning_module.modules():
        if isinstance(metric, Metric):
            patches.wrap(metric, "compute", computed)


def seed_validation(trainer: Trainer, send: Send, patches: Patches) -> None:
    """Make the random numbers of steps and hooks independent of how many clients were validated before."""

    def seeded(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        send(None)  # a sign of progress
        seed_generators(0, torch.device("cpu"))
        return method(*args, **kwargs)

    evaluation = strategy_of(trainer).fit.evaluation
    val_loop = trainer.fit_loop.epoch_loop.val_loop
    for owner, name in ((evaluation, "step"), (evaluation._steps, "_call"), (val_loop, "on_run_end")):
        patches.wrap(owner, name, seeded)

    def publish(method: Callable[[], None]) -> None:  # it may run further steps
        method()
        seed_generators(0, torch.device("cpu"))

    patches.wrap(evaluation, "publish", publish)


def validate_only(trainer: Trainer, client: int, patches: Patches) -> None:
    """Validate only this client's model and data, or only the last client's if it has none."""
    steps, iterate = strategy_of(trainer).fit.evaluation._steps, HostedLoaders.__iter__

    def kept(clients: Iterable[int]) -> list[int]:
        return [client] if client in clients else [*clients][-1:]

    def iterate_kept(hosted: HostedLoaders) -> Any:
        hosted.loaders = {owner: hosted.loaders[owner] for owner in kept(hosted.loaders)}
        return iterate(hosted)

    patches.set(HostedLoaders, "__iter__", iterate_kept)
    patches.wrap(steps, "evaluate", lambda evaluate, clients, *args: evaluate(kept(clients), *args))
    patches.wrap(steps, "run", lambda run, model, *args: run(model, *args) if model == client else None)


def show_own_values(federation: Federation, client: int, names: Sequence[str], patches: Patches) -> None:
    """Show hooks this client's values in place of the first client's or of gathered ones. Means stay as they are."""
    own = federation.bank.own
    own.take_written()
    means, numbers, values = federation.consensus.means_of_frozen(), own.numbers(), own._of.get(client, {})
    shown = {name: values[name] for name in names if name in values}
    for name, value in shown.items():
        for path, collection, _ in own._results._collections_in(name, value):
            if path in own._results and collection:
                own._results._gathered[path] = [*collection]
    patches.set(own, "numbers", lambda: numbers)

    def shown_first(all_of: Callable[..., list[Any]], name: str, *stop: float) -> list[Any]:
        return [shown[name], *all_of(name, *stop)] if name in shown else all_of(name, *stop)

    patches.wrap(own, "_all_of", shown_first)
    if federation.bank.bound is None and not federation.consensus.is_stale:
        own.unite(means, numbers, {})
        own.show()
