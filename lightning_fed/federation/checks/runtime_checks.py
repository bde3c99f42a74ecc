"""Checks that can only run once training has started."""

from __future__ import annotations

import re
from collections.abc import Container
from itertools import chain

import torch

from lightning_fed._lightning import Callback, EarlyStopping, LightningModule, ModelCheckpoint, Trainer, rank_zero_warn
from lightning_fed.federation.callbacks.probes import probe_tensors
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.federation.federation import Federation


def new_parameters(federation: Federation, module: LightningModule) -> list[str]:
    """The names of trainable parameters that are not in the clients' rows."""
    known = {*map(id, federation.bank.parameters)} | probe_tensors(federation, module)
    return [name for name, value in module.named_parameters() if value.requires_grad and id(value) not in known]


def check_no_new_parameters(federation: Federation, module: LightningModule, frozen: Container[str]) -> None:
    """Freeze parameters that hooks have added, such as a copy for evaluation.

    Raises:
        ValueError: if an optimizer holds them, or they take the place of trained ones.
    """
    created = {name: module.get_parameter(name) for name in new_parameters(federation, module) if name not in frozen}
    if not created:
        return
    held = held_by(module.trainer.optimizers)
    advice = "Create them before the fit with requires_grad=False, and unfreeze them when they should train."
    if not held.isdisjoint(created.values()) or not {*federation.bank.parameters} <= {*module.parameters()}:
        raise ValueError(
            f"The parameters {[*created][:5]} were created during the fit, so all clients would share them. {advice}"
        )
    for parameter in created.values():
        parameter.requires_grad_(False)
    rank_zero_warn(
        f"A hook has created {[*created][:5]}, which no optimizer holds, so they are frozen. A copy for evaluation "
        f"needs no change. To train them: {advice}"
    )


def warn_of_unequal_counts(federation: Federation) -> None:
    """Warn about a layer whose float buffers are averaged, while clients differ in its integer buffers; collective."""
    bank = federation.bank
    averaged = {layer.name.rpartition(".")[0] for layer in bank.buffer_layers}
    lengths = {layer.shape[:1] for layer in bank.buffer_layers if "running_" not in layer.name} - {(), (1,)}
    sizes = [layer.size for layer in bank.counter_layers]
    layers = zip(bank.counter_layers, bank.counters.matrix.split(sizes, dim=1) if sizes else ())
    for layer, columns in layers if federation.policy.float_buffers == "mix" else ():
        path, _, key = layer.name.rpartition(".")
        if (path in averaged or layer.shape[:1] in lengths) and key != "num_batches_tracked":
            first = [hash(tuple(row)) for row in columns[:1].tolist()]
            firsts, differ = zip(*federation.ranks.site.gather_plain([first, bool((columns != columns[:1]).any())]))
            if any(differ) or len({*chain(*firsts)}) > 1:
                rank_zero_warn(
                    f"Clients differ in the integer buffer {layer.name!r}, and keep their own, but the float buffers "
                    "are averaged. For a count beside a sum, make it a float buffer. For a queue's position or labels, "
                    "register the whole queue with persistent=False. A count of a client's own steps needs no change."
                )
                return


def warn_of_unset_buffers(federation: Federation) -> None:
    """Warn if the model still has an infinite initial value that a client has replaced, as in a range observer."""
    bank = federation.bank
    if not (bank.infinite_entries and federation.algorithm.has_consensus):
        return
    is_unset = ~bank.consensus[1].isfinite().cpu() & bank.buffers.matrix.isfinite().any(dim=0).cpu()
    parts = is_unset.split([layer.size for layer in bank.buffer_layers])
    if names := [layer.name for layer, part in zip(bank.buffer_layers, parts) if part.any()]:
        rank_zero_warn(
            f"The evaluated model's buffer {names[0]!r} is infinite, as at the start, until all clients have trained "
            "and communicated. Run one minibatch through the module before the fit."
        )


def warn_of_late_buffers(federation: Federation) -> None:
    """Warn about a persistent float buffer that steps change, and that is not in the rows."""
    is_mixed = federation.num_clients > 1 and federation.policy.float_buffers == "mix"
    for name, place in federation.bank.own.places.items() if is_mixed else ():
        value = place.stored if place.is_in_state_dict and not place.is_frozen else None
        if torch.is_tensor(value) and value.is_floating_point():
            rank_zero_warn(
                f"The buffer {name!r} was registered, replaced or reshaped during the fit, so it is not averaged: "
                "each client keeps its own, and the saved model has one client's. To average it, register it in "
                "__init__ or setup with its final shape, and change it in place."
            )
            return


def warn_of_kept_state(federation: Federation) -> None:
    bank = federation.bank
    for name in (name for name, value in vars(bank.module).items() if bank.training.is_replaced(value)):
        rank_zero_warn(
            f"The attribute {name!r} holds an optimizer's state from before training, but each client gets another "
            "one. Read optimizer.state where you use it."
        )


def warn_of_stale_averages(federation: Federation) -> None:
    """Warn if the module shows the mean of moving averages of which some have had far fewer updates."""
    names, sampler = federation.consensus.weight_copies, federation.sampler
    if not names or federation.policy.evaluate == "personal":
        return
    turns = federation.turns[: federation.num_trained].tolist()
    steps = [sampler.work.batches_per_phase(size, count) for size, count in zip(sampler.sizes, turns)]
    if sum(steps) < 0.9 * len(steps) * max(steps):
        rank_zero_warn(
            f"Each client keeps its own {re.split('[#[]', names[0])[0]!r}, and idle or small clients update it less "
            "often. The module shows their unweighted mean, which lags behind the model. To evaluate an average, use "
            "EMAWeightAveraging, or keep it in persistent buffers, which are averaged like weights."
        )


def check_accumulation(federation: Federation, trainer: Trainer) -> None:
    """Raise a ValueError if ``accumulate_grad_batches`` is no longer the value that the rounds were planned with."""
    work = federation.sampler.work
    if trainer.accumulate_grad_batches != work.accumulate:
        raise ValueError(
            f"accumulate_grad_batches changed from {work.accumulate} to {trainer.accumulate_grad_batches} during "
            "the fit, but a federation's rounds are planned with a fixed number: set it in the Trainer alone."
        )


def agree_on_monitors(federation: Federation, trainer: Trainer) -> None:
    """After a validation, give all ranks the first one's monitored metrics, so that they save and stop together.

    Raises:
        ValueError: if sites differ in one, or ranks in one that this validation has not logged on the first.
    """
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    monitors = [c.monitor for c in callbacks if isinstance(c, (ModelCheckpoint, EarlyStopping))]
    monitors += [config.monitor for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
    metrics, logged = trainer.callback_metrics, {each.meta.name: each for each in (trainer._results or {}).values()}
    logged |= {f"{name}_epoch": each for name, each in logged.items() if each.meta.forked}
    mine = {name: float(metrics[name]) for name in monitors if name is not None and name in metrics}
    ranks, are_new = zip(*federation.ranks.gather_plain([mine, [name for name in mine if name in logged]]))
    shares_data = not federation.ranks.are_sites
    for name in sorted({*chain(*ranks)}):
        values = [values.get(name) for values in ranks]
        if len({*map(str, values)}) == 1:
            continue
        problem = f"The monitored metric {name!r} differs between ranks ({values}; None: not logged)"
        fix = (
            "Log it in a step with on_step=False, on_epoch=True, where it is reduced over ranks"
            f"{', or in a hook with sync_dist=True' * shares_data}. For a score that is no mean over "
            "samples, such as AUC, use a torchmetrics object."
        )
        if not (shares_data and name in are_new[0]):
            raise ValueError(f"{problem}, so they would save and stop at different times. {fix}")
        rank_zero_warn(
            f"The monitored metric {name!r} differs between ranks, so checkpoints, stopping and schedulers follow the "
            f"first rank's part of the validation data. {fix}"
        )
        metrics[name] = torch.tensor(values[0], dtype=torch.float64)
        if name in logged:
            logged[name]._computed = metrics[name]
