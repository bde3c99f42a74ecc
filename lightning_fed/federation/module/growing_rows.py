"""Widens the rows during a fit: for parameters that are unfrozen, and buffers that the first round gives a shape.

The algorithm is set up anew for the wider rows, and then gets its state back, as when a fit resumes.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.columns import Columns
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.local_step import LocalStep


class GrowingRows:
    """Watches the frozen parameters of a module in one fit.

    Args:
        federation: whose rows.
        module: the user's, with its optimizers.
        of_probes: the ids of parameters that callbacks train.
        begin_algorithm: sets up the algorithm from the bank's consensus model.
        rows_changed: drops what the local steps know of the rows.

    Attributes:
        observers: called after each change, for callbacks that keep a row.
    """

    def __init__(
        self,
        federation: Federation,
        module: LightningModule,
        of_probes: set[int],
        begin_algorithm: Callable[[], None],
        rows_changed: Callable[[], None],
    ) -> None:
        self._federation, self._module = federation, module
        self._begin_algorithm, self._rows_changed = begin_algorithm, rows_changed
        known = {*map(id, federation.bank.parameters)} | of_probes
        self.frozen = {name: each for name, each in module.named_parameters() if id(each) not in known}
        self.observers: list[Callable[[Columns], None]] = []
        self._ranks_may_differ = bool(self._held(self.frozen))

    def _held(self, names: Collection[str]) -> list[str]:
        """Those of some initially frozen parameters that an optimizer holds."""
        held = held_by(self._module.trainer.optimizers if names else ())
        return [name for name in names if self.frozen[name] in held]

    def unfrozen(self) -> list[str]:
        """Those that are trainable now, but not yet in the rows."""
        return self._held([name for name, parameter in self.frozen.items() if parameter.requires_grad])

    def follow(self, local: LocalStep) -> None:
        """User code has run, and an optimizer may step next."""
        if not (self.frozen and (names := self.unfrozen())):
            return
        # All clients of a joint step need masks of the same layers. Substitutes are gone before the backward pass.
        if not (all(map(local.flags.is_hidden, names)) if local.has_context else self._has_substitutes()):
            with _disable_current_modes():  # they watch the user's operations
                self._grow(names, {})
            local.show_context()

    def _has_substitutes(self) -> bool:
        present, in_rows = {*self._module.parameters()}, {*self._federation.bank.parameters}
        return not in_rows <= present and any(not isinstance(each, nn.Parameter) for each in present - in_rows)

    def agree(self, ends_round: bool) -> None:
        """Give all ranks the same rows, also those whose clients were idle; a collective call."""
        federation, bank = self._federation, self._federation.bank
        mixes_buffers = ends_round and federation.policy.float_buffers == "mix"
        may_shape = mixes_buffers and federation.round == 0 and bank.buffer_layers and not self._unsupported()
        shapes: dict[str, list[int]] = {}
        if may_shape or (self._ranks_may_differ and not self._unsupported()):
            mine = reshaped_buffers(bank) if may_shape else {}
            answers = federation.ranks.gather_plain([bank.rows.names, mine, len(bank.present)])
            unfrozen = [name for name in self.frozen if any(name in names for names, _, _ in answers)]
            first, *others = [theirs for _, theirs, clients in answers if clients] or [{}]
            shapes = {name: shape for name, shape in first.items() if all(shape == each.get(name) for each in others)}
            if unfrozen or shapes:
                self._grow(unfrozen, shapes)
            self._ranks_may_differ = bool(self._held(self.frozen))
        if mixes_buffers and (names := unmixed_buffers(bank)):
            rank_zero_warn(
                f"A training step has changed the shape of the buffer {names[0]!r}, so each client keeps its own "
                "instead of an average. Allocate its final shape in __init__, or register it with persistent=False."
            )

    def _unsupported(self) -> str | None:
        federation = self._federation
        if federation.is_private:
            return "differential privacy"
        return next(filter(None, (extension.fixes_rows for extension in federation.extensions)), None)

    @torch.inference_mode(False)
    @torch.no_grad()
    def _grow(self, unfrozen: Collection[str], shapes: Mapping[str, list[int]]) -> None:
        federation, bank, algorithm = self._federation, self._federation.bank, self._federation.algorithm
        try:
            if option := self._unsupported():
                raise ValueError(f"{option} needs a fixed set of trainable parameters.")
            if not {*bank.parameters} <= {*self._module.parameters()}:
                raise ValueError("training_step computes with substitutes of the weights, so use a hook.")
            self._rows_changed()
            client = bank.bound
            bank.put_away()
            shared, own = copy.deepcopy(federation.state.of_all()), federation.state.of_clients()
            for name in unfrozen:
                self.frozen[name].requires_grad_(True)
            columns = bank.grow({name: self.frozen.pop(name) for name in unfrozen}, shapes)
            if federation.exchange.averaged_buffers is not None:
                federation.exchange.averaged_buffers = bank.buffers
            federation.position.buffers_before = columns.widened(federation.position.buffers_before, None)
            with Patch(federation.ranks.lockstep, "of_first", lambda make: make()):  # other ranks may grow later
                self._begin_algorithm()
            self._restore_algorithm(shared, own, columns)
        except ValueError as error:
            raise ValueError(
                f"{[*unfrozen, *shapes][:5]} became trainable, or got their shape, during the fit, which "
                f"{type(algorithm).__name__} does not support here: {error} Unfreeze and shape them before the fit, or "
                "unfreeze them in a BaseFinetuning callback."
            ) from error
        self._rows_changed()
        for observer in self.observers:
            observer(columns)
        if shapes:
            federation.consensus.invalidate()
        if client is not None:
            bank.bind_client(client)

    def _restore_algorithm(self, shared: dict[str, Any], own: dict[str, Tensor], columns: Columns) -> None:
        state, bank, algorithm = self._federation.state, self._federation.bank, self._federation.algorithm
        for keeper in (each for name in state.shared if hasattr(each := getattr(algorithm, name), "pass_rounds")):
            keeper.pass_rounds(self._federation.round)
        state.load_of_all(columns.widened(shared, state.of_all()))
        for name, matrix in state.of_clients().items():
            matrix.copy_(columns.widened(own[name], matrix))
        state.hold(stores=False)
        if columns.has_restarted:
            rank_zero_warn(f"The trained layers changed, so {type(algorithm).__name__} resets its state per layer.")
        if columns.has_padded:  # state that began after the setup, and may be a model
            is_new = columns.new_in(bank.shared_layers).to(bank.rows_device)
            if is_new.any():
                algorithm.overwrite(is_new, bank.consensus[0][: bank.num_shared].to(bank.rows_device))


def reshaped_buffers(bank: ClientBank) -> dict[str, list[int]]:
    """The float buffers to which all clients with rows have given the same new shape."""
    names = [layer.name for layer in bank.buffer_layers if layer.name in bank.own.places]
    shapes = {name: {bank.own.value_of(client, name).shape for client in bank.present} for name in names}
    return {name: [*found.pop()] for name, found in shapes.items() if len(found) == 1}


def unmixed_buffers(bank: ClientBank) -> list[str]:
    """The persistent float buffers that steps have created or reshaped, and that the rows therefore lack."""
    names = [each.name for each in bank.own.places.values() if each.is_in_state_dict and not each.is_frozen]
    values = [(name, bank.own.value_of(client, name)) for name in names for client in bank.present]
    floats = [(name, value) for name, value in values if torch.is_tensor(value) and value.is_floating_point()]
    return [name for name, value in floats if value.shape != getattr(bank.own.value_of(None, name), "shape", None)]
