"""Notices hooks that run once for all clients, but copy values of which each client has its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import wrap_hooks
from lightning_fed.module_state.checksums import fingerprint
from lightning_fed.module_state.snapshot import is_writable
from lightning_fed.module_state.watched_attributes import watch_attribute


def warn_of_optimizer_state(*_: Any) -> None:
    rank_zero_warn(
        "A validation step reads the optimizer's state, which is one client's. If it loads weights from there, it "
        "does not measure the global model. For an average of the weights, use EMAWeightAveraging."
    )


def watch_hook_copies(federation: Federation, module: LightningModule, patches: Patches) -> None:
    """Watch a teacher of personal weights, and weights that an optimizer keeps, such as Lookahead's."""
    bank = federation.bank
    personal = bank.parameters[len(bank.shared_layers) if federation.algorithm.has_consensus else 0 :]
    shapes = {each.shape for each in personal}

    def teachers() -> dict[str, int | bytes]:
        frozen = ((name, each) for name, each in module.named_parameters() if not each.requires_grad)
        return {name: fingerprint(each) for name, each in frozen if each.shape in shapes and is_writable(each)}

    def sees_own_weights() -> bool:
        """As a site does."""
        own, shown = slice(bank.num_shared if federation.algorithm.has_consensus else 0, None), bank.consensus[0]
        return all(row[own].to(shown).allclose(shown[own]) for row in bank.rows.matrix)

    def around_epoch(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        before, result = teachers() if federation.round else {}, hook(*args, **kwargs)
        names = [name for name, now in teachers().items() if before.get(name, now) != now] if before else []
        if names and not sees_own_weights():
            rank_zero_warn(
                f"An epoch hook gives all clients the same {names[0]!r}. It does not see a client's personal weights. "
                "If it copies these, as into a teacher, do that in the module's on_train_batch_start."
            )
        return result

    def before_validation(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        weight = bank.parameters[-1]
        before, result = fingerprint(weight), hook(*args, **kwargs)
        states = [optimizer.state.get(weight) for optimizer in bank.training.optimizers]
        kept = (each for state in states if isinstance(state, dict) for each in state.values())
        if (now := fingerprint(weight)) != before and any(
            isinstance(each, Tensor) and is_writable(each) and fingerprint(each) == now for each in kept
        ):
            rank_zero_warn(
                "A hook has loaded weights from the optimizer's state, which is one client's, so validation does not "
                "measure the global model. Remove the hook; for an average of the weights, use EMAWeightAveraging."
            )
        return result

    def evaluation_step(step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with Patches() as of_step:
            for kind in {type(each) for each in bank.training.optimizers if each.state and bank.bound is None}:
                watch_attribute(kind, "state", warn_of_optimizer_state, of_step)
            return step(*args, **kwargs)

    if shapes and not all(each.requires_grad for each in module.parameters()):
        wrap_hooks(module, ("on_train_epoch_start", "on_train_epoch_end"), around_epoch, patches)
    if bank.parameters and is_writable(bank.parameters[-1]) and not bank.one_model:
        wrap_hooks(module, ("on_validation_start", "on_validation_epoch_start"), before_validation, patches)
        patches.wrap(module.trainer.fit_loop.epoch_loop.val_loop, "_evaluation_step", evaluation_step)
