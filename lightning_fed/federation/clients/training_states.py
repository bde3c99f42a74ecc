"""What clients need to go on training, beside their rows: optimizer states, accumulated gradients, loss scales."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import combinations
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_fed.federation.clients.optimizer_state import (
    ADDED,
    Entries,
    GroupEntries,
    InitialState,
    OptimizerState,
    callback_state,
    fresh_state,
    keys_of_weights,
    numbered,
    plain_optimizer,
    with_inner,
    with_inner_keys,
)
from lightning_fed.federation.clients.placement import Placement, moved
from lightning_fed.federation.clients.stacked_states import parts_of
from lightning_fed.federation.clients.unsharded import Unsharded
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.module_state.tensor_subclasses import is_sharded

# Scalar entries of torch's optimizers that are bookkeeping, even if the parameter is a scalar too.
COUNTS = {"step", "mu_product", "eta", "mu"}


class TrainingStates:
    """Keeps them for each client of a rank, and gives them to the optimizers and the loss scaler in its turn.

    Args:
        parameters: the module's, in the order of rows.
        clients: of this rank.
        placement: where the state of training and of idle clients is kept.
        one_model: the clients are replicas of one model: optimizer state and loss scale exist once.
        sharding: of each client, if the parameters are DTensors.

    Attributes:
        model: which of the clients' models the optimizer states belong to at present.
        given: the optimizers that the module's Trainer steps.
        optimizers: those, and those inside of them.
        scaler: of 16-bit mixed precision, if any.
        keep_gradients: gradients outlive a local step (accumulation, manual optimization).
        entries: what optimizers write into their parameter groups.
        before_lookup: called with a client before its optimizer state or gradients are looked at, and
        before_reset: before all are dropped. Whoever keeps those of several clients together gives them back then.
        swaps: how often the optimizers were given other states.
    """

    swaps = 0

    def __init__(
        self,
        parameters: list[nn.Parameter],
        clients: range,
        placement: Placement,
        one_model: bool = False,
        *,
        sharding: Unsharded | None = None,
    ) -> None:
        self._sharding = sharding or Unsharded()
        self.parameters = parameters
        self._clients, self._one_model, self._placement = clients, one_model, placement
        self._scalars = {id(parameter) for parameter in parameters if not parameter.dim()}
        self.before_lookup: Callable[[int], object] = int  # does nothing, and can be pickled
        self.before_reset: Callable[[], object] = int
        self.model, self._last = MAIN, -1
        self.use([], scaler=None, keep_gradients=False)

    def use(
        self,
        optimizers: list[Optimizer],
        scaler: torch.amp.GradScaler | None,
        keep_gradients: bool,
        *,
        are_reset: bool = False,
    ) -> None:
        """Give every client its own state in these optimizers and this loss scaler.

        What an optimizer later adds to its parameter groups (some count their steps there) is a client's too.
        """
        self.before_reset()  # a new fit finds nothing of an earlier one
        self.given, self.optimizers = list(optimizers), with_inner(optimizers, in_collections=True)
        self.scaler, self.keep_gradients = scaler, keep_gradients
        self.entries = GroupEntries(self.optimizers, are_shared=len(self._clients) > 1, are_reset=are_reset)
        pairs = combinations(self.optimizers, 2)
        self._wrappers = [(outer, inner) for outer, inner in pairs if outer.param_groups is inner.param_groups]
        # What constructors have put there; empty but for a few optimizers.
        self._initial_states: list[Any] = [optimizer.state for optimizer in self.optimizers]
        self._keys_of_weights = [*map(keys_of_weights, self._initial_states)]
        self._initial_scale = scaler._init_scale if scaler is not None else 1.0
        self._states: dict[int, list[OptimizerState]] = {}
        self._of_other_models: dict[str, dict[int, list[OptimizerState]]] = defaultdict(dict)
        self._gradients: dict[int, list[Tensor | None]] = {}
        self._scales: dict[int, tuple[Tensor, Tensor]] = {}
        self._are_spent = False  # the parameters' gradients have been applied, and remain only for hooks to read

    def replace(self, optimizers: list[Optimizer], names: Mapping[Tensor, str], keys: set[str]) -> None:
        """Use these optimizers from now on. Clients keep their states in those that stay, and those of callbacks.

        Args:
            optimizers: no client may be bound to the earlier ones.
            names: of the module's parameters.
            keys: of what callbacks keep in the optimizer's state only in a federation.
        """
        self._look_up_all()
        earlier = {id(optimizer): number for number, optimizer in enumerate(self.optimizers)}
        for optimizer, initial in zip(self.optimizers, self._initial_states):  # one may be used again later
            optimizer.state = fresh_state(initial)
        self.given, self.optimizers = list(optimizers), with_inner(optimizers, in_collections=True)
        numbers = [earlier.get(id(optimizer)) for optimizer in self.optimizers]

        def carried(old: list[Any], make: Callable[[Optimizer], Any]) -> list[Any]:
            return [make(each) if number is None else old[number] for each, number in zip(self.optimizers, numbers)]

        self.entries.optimizers, self.entries.initial = self.optimizers, carried(self.entries.initial, lambda _: {})
        self._initial_states = carried(self._initial_states, lambda optimizer: optimizer.state)
        self._keys_of_weights = carried(self._keys_of_weights, lambda optimizer: keys_of_weights(optimizer.state))
        for of_clients in (self._states, *self._of_other_models.values()):
            for client, states in [*of_clients.items()]:
                of_callbacks = carried([{}] * len(states), partial(callback_state, states, names, keys))
                of_clients[client] = carried(states, lambda optimizer: fresh_state(optimizer.state))
                for state, entries in zip(of_clients[client], of_callbacks):
                    state.update(entries)
                if {*numbers} == {None} and not any(of_callbacks):  # it starts anew, from its own weights
                    del of_clients[client]

    def is_replaced(self, state: object) -> bool:
        """Whether this was an optimizer's ``state`` before the clients got theirs."""
        return any(state is initial for initial in self._initial_states)

    def share_groups(self) -> None:
        """Let wrappers share their groups again, as their ``load_state_dict`` would; ``BaseFinetuning`` parts them."""
        for outer, inner in self._wrappers:
            inner.param_groups = outer.param_groups

    def follow(self, parameters: list[nn.Parameter]) -> None:
        """The rows have further parameters. No client is bound."""
        for client, gradients in self._gradients.items():
            self._gradients[client] = [*map(dict(zip(self.parameters, gradients)).get, parameters)]
        self.parameters, self._scalars = parameters, {id(each) for each in parameters if not each.dim()}

    def switch_to(self, model: str) -> None:
        """Put the optimizer states of one model of all clients aside, and take those of another. None is bound."""
        self._look_up_all()
        self._of_other_models[self.model] = self._states
        self.model, self._states = model, self._of_other_models.pop(model, {})
        self.detach()

    def _stepper(self, client: int) -> int:
        """Whose optimizer state and loss scale are a client's: its own, or those of the one model."""
        return self._clients.start if self._one_model else client

    # ----------------------------------------------------------------------------------------------- a client's turn

    def bind(self, client: int) -> None:
        """Let the optimizers and the loss scaler be this client's, on the device of the module."""
        is_new, states = self._is_new(client), self.of(client)
        for state, keys in zip(states, self._keys_of_weights if is_new else ()):
            for parameter in filter(torch.is_tensor, state):  # the module has the client's weights already
                state[parameter].update({key: parameter.detach().clone() for key in keys})
        self.move(states, self._placement.compute)
        for optimizer, state in zip(self.optimizers, states):
            optimizer.state = state
        self._put_entries(states)
        self.swaps += 1
        if self.keep_gradients:
            for parameter, gradient in zip(self.parameters, self._gradients.pop(client, [None] * len(self.parameters))):
                parameter.grad = gradient if gradient is None else gradient.to(parameter.device)
        elif client != self._last:  # until now, hooks could read the gradients of the client that trained last
            self.clear_gradients()
        self._last, self._are_spent = client, False
        if self.scaler is not None:
            self._bind_scale(self.scaler, client)

    def adopt_replaced(self, client: int) -> None:
        """The bound client's turn may have assigned an optimizer another ``state``, as ``load_state_dict`` does."""
        if (stepper := self._stepper(client)) in self._states:
            self._states[stepper][:] = [optimizer.state for optimizer in self.optimizers]

    def put_away(self, client: int) -> None:
        """Keep what the bound client has now."""
        if self.keep_gradients:
            self._gradients[client] = self.offloaded(self._accumulated())
        if self.keep_gradients and not self._are_spent:
            self.clear_gradients()
        self.keep(client)
        if self._placement.offloads:
            self.move(self.of(client), self._placement.storage)

    def keep(self, client: int) -> None:
        """Keep the loss scale and the entries of parameter groups of the bound client."""
        scaler = self.scaler
        if scaler is not None and scaler._scale is not None and scaler._growth_tracker is not None:
            self._scales[self._stepper(client)] = scaler._scale.clone(), scaler._growth_tracker.clone()
        if self.entries.are_found:
            for entries, state in zip(self.entries.take(), self.of(client)):
                if entries:
                    state[ADDED] = entries

    def _put_entries(self, states: list[OptimizerState]) -> None:
        if any(ADDED in state for state in states):
            self.entries.put([state.pop(ADDED, {}) for state in states])

    def _bind_scale(self, scaler: torch.amp.GradScaler, client: int) -> None:
        if not scaler.is_enabled():
            return
        if (stepper := self._stepper(client)) in self._scales:
            scaler._scale, scaler._growth_tracker = (value.clone() for value in self._scales[stepper])
        elif scaler._scale is None or scaler._growth_tracker is None:  # Lightning may have restored another client's
            scaler._init_scale, scaler._init_growth_tracker = self._initial_scale, 0
        else:  # a client's first step: the initial scale, not what its predecessor on this rank has reached
            scaler._scale = torch.full_like(scaler._scale, self._initial_scale)
            scaler._growth_tracker = torch.zeros_like(scaler._growth_tracker)

    def offloaded(self, gradients: list[Tensor | None]) -> list[Tensor | None]:
        """Accumulated gradients on the device of idle clients."""
        return moved(gradients, self._placement.storage) if self._placement.offloads else gradients

    def move(self, states: list[OptimizerState], device: torch.device) -> None:
        """Move offloaded optimizer states. Step counts stay where the optimizer created them."""
        for state in states if self._placement.offloads else ():
            for parameter in filter(torch.is_tensor, state):
                entries, is_scalar = state[parameter], id(parameter) in self._scalars
                for name, value in entries.items():
                    if isinstance(value, Tensor) and (value.dim() or (is_scalar and name not in COUNTS)):
                        entries[name] = value.to(device)
            # Callbacks keep their per-client state under a name.
            state.update({key: moved(state[key], device) for key in state if isinstance(key, str) and key != ADDED})

    def _accumulated(self) -> list[Tensor | None]:
        return [None if self._are_spent else parameter.grad for parameter in self.parameters]

    def show_spent(self, gradients: Iterable[tuple[Tensor, Tensor | None]] = ()) -> None:
        """Let hooks read the gradients of a step that is over, by default the present ones. No client keeps them."""
        self._are_spent = True
        for parameter, gradient in gradients:
            parameter.grad = gradient

    def drop_spent(self) -> None:
        if self._are_spent:
            self._are_spent = False
            self.clear_gradients()

    def clear_gradients(self) -> None:
        """Forget the gradients of the bound client."""
        for parameter in self.parameters:
            parameter.grad = None

    # ------------------------------------------------------------------------------------------------ of any client

    def of(self, client: int) -> list[OptimizerState]:
        """The ``state`` dictionaries of one client, one an optimizer; empty at first."""
        self.before_lookup(client)
        client = self._stepper(client)
        if client not in self._states:
            self._states[client] = [fresh_state(initial) for initial in self._initial_states]
        return self._states[client]

    def all_states(self) -> list[list[OptimizerState]]:
        """The same of all clients that have any, for each of their models."""
        self._look_up_all()
        return [states for kept in (self._states, *self._of_other_models.values()) for states in kept.values()]

    def _look_up_all(self) -> None:
        for client in self._clients:
            self.before_lookup(client)

    def scale_of(self, client: int) -> tuple[Tensor, Tensor]:
        """The loss scale of a client that is not bound, and its count of steps without an overflow."""
        if (stepper := self._stepper(client)) not in self._scales:
            scale = torch.full((), self._initial_scale, dtype=torch.float32, device=self._placement.compute)
            self._scales[stepper] = scale, torch.zeros_like(scale, dtype=torch.int32)
        return self._scales[stepper]

    def _is_new(self, client: int) -> bool:
        """Whether nothing is kept of its optimizers since they were last reset."""
        self.before_lookup(client)
        return self._stepper(client) not in self._states

    def take(self, client: int) -> list[OptimizerState]:
        """Hand over a client's optimizer states."""
        states = self.of(client)
        del self._states[client]
        return states

    def take_gradients(self, client: int) -> list[Tensor | None] | None:
        """Hand over the gradients that a client is accumulating, if it is."""
        self.before_lookup(client)
        return self._gradients.pop(client, None)

    def has_gradients(self, client: int) -> bool:
        return any(gradient is not None for gradient in self._gradients.get(client, ()))

    def put_back(self, client: int, states: list[OptimizerState], gradients: list[Tensor | None] | None) -> None:
        """Inverse of :meth:`take`, if there are any states, and of :meth:`take_gradients`."""
        if states:
            self._states[client] = states
        if gradients is not None:
            self._gradients[client] = gradients

    def num_bytes(self) -> int:
        """Of the optimizer states of the clients that train one by one."""
        return sum(each.numel() * each.element_size() for each in tree_leaves(self._states) if isinstance(each, Tensor))

    def has_stepped(self, client: int) -> bool:
        """Whether a client's optimizers have stepped since they were last reset."""
        self.before_lookup(client)
        return any(self._states.get(self._stepper(client), ()))

    def has_any(self, client: int) -> bool:
        """Whether anything is kept for a client."""
        stores: tuple[dict[int, Any], ...] = (self._gradients, *self._of_other_models.values())
        return self.has_stepped(client) or self._stepper(client) in self._scales or any(client in s for s in stores)

    # ------------------------------------------------------------------------------------------------ an end of them

    def forget(self, client: int) -> None:
        """A restarted client begins with fresh optimizers."""
        self.before_lookup(client)
        for kept in (self._states, self._gradients, self._scales):
            kept.pop(client, None)
        for states in self._of_other_models.values():
            states.pop(client, None)

    def reset_model(self, client: int) -> None:
        """Forget the optimizer state of one client's current model."""
        self.before_lookup(client)
        self._states.pop(client, None)

    def forget_gradients(self, but_of: Sequence[int]) -> None:
        """Drop what clients were accumulating, but for some."""
        for client in self._gradients.keys() - set(but_of):
            del self._gradients[client]

    def zero_grad(self, parameters: Iterable[Tensor]) -> None:
        """Drop the gradients of some parameters in all clients that are not bound."""
        dropped = {*map(id, parameters)}
        for gradients in self._gradients.values():
            gradients[:] = [None if id(each) in dropped else kept for each, kept in zip(self.parameters, gradients)]

    def reset(self) -> None:
        """Forget every client's optimizer state, as most federated algorithms do between rounds."""
        self._of_other_models.clear()
        self._states.clear()
        self.before_reset()
        self.detach()

    def detach(self) -> list[Entries]:
        """Leave no client's state in the optimizers; returns what they had in their parameter groups."""
        for optimizer, keys in zip(self.optimizers, self._keys_of_weights):
            optimizer.state = cast(Any, InitialState(keys)) if keys else defaultdict(dict)
        self.swaps += 1
        return self.entries.take()

    # --------------------------------------------------------------------------------------------------- checkpoints

    def saved(self, client: int, is_bound: bool) -> dict[str, Any]:
        """What is kept of one client, as tensors and plain values."""
        if is_bound:
            self.keep(client)
        known = [] if self._is_new(client) else zip(self.optimizers, self.of(client))
        states = [numbered(optimizer, state) for optimizer, state in known]
        if is_bound:
            self._put_entries(self.of(client))
        gradients = self._gradients.get(client)
        if is_bound and self.keep_gradients:
            gradients = self._accumulated()
        others = {
            model: [*map(numbered, self.optimizers, of_clients[client])]
            for model, of_clients in sorted(self._of_other_models.items())
            if client in of_clients
        }
        return {
            "optimizers": states,
            **({"weight dtypes": self._dtypes()} if states or others else {}),
            **({"other optimizers": others} if others else {}),
            "scaler": self._scales.get(self._stepper(client)),
            "gradients": gradients and [None if gradient is None else gradient.clone() for gradient in gradients],
        }

    def _dtypes(self) -> str:
        return " ".join(sorted(map(str, {parameter.dtype for parameter in self.parameters})))

    def load(self, rows: Mapping[int, int], saved: dict[str, Any]) -> None:
        """Inverse of :meth:`saved`, for several clients; the optimizers' hyperparameters stay as they are.

        Args:
            rows: by client, its row in each tensor of what was saved.
            saved: what they have together.
        """
        compute = self._placement.compute
        casts = saved.get("weight dtypes") != self._dtypes()  # only a change of precision needs torch's casts
        self._load_optimizers(rows, saved["optimizers"], self.of, casts)
        for model, states in saved.get("other optimizers", {}).items():
            self._load_optimizers(rows, states, partial(self._of_other_model, model), casts)
        scales, gradients = (parts_of(saved[name], rows.values()) for name in ("scaler", "gradients"))
        for client, scale, kept in zip(rows, scales, gradients):
            if scale is not None:
                self._scales[self._stepper(client)] = scale[0].to(compute), scale[1].to(compute)
            if kept is not None and self.keep_gradients:
                self._gradients[client] = moved([*map(self._like, self.parameters, kept)], self._placement.storage)

    def _of_other_model(self, model: str, client: int) -> list[OptimizerState]:
        return self._of_other_models[model].setdefault(client, [*map(fresh_state, self._initial_states)])

    def _load_optimizers(
        self, rows: Mapping[int, int], saved: list[Any], states_of: Callable[[int], list[OptimizerState]], casts: bool
    ) -> None:
        compute = self._placement.compute
        for index, (optimizer, state) in enumerate(zip(self.optimizers, saved)):
            plain = plain_optimizer(optimizer)
            groups = plain.state_dict()["param_groups"]
            plain.load_state_dict({"state": state, "param_groups": groups})  # of all clients: it takes long for each
            for number, entries in numbered(plain, plain.state).items():  # torch has cast them like their parameter
                for name in entries if type(number) is int and isinstance(entries, dict) else ():
                    if (name in COUNTS or not casts) and name in state.get(number, ()):
                        entries[name] = moved(state[number][name], getattr(entries[name], "device", compute))
            # torch has moved only the entries of parameters.
            loaded: dict[Any, Any] = {
                key: value if torch.is_tensor(key) else moved(value, compute) for key, value in plain.state.items()
            }
            self.entries.expect(index, loaded.get(ADDED, {}))
            for client, entries in zip(
                rows, parts_of(with_inner_keys(optimizer, loaded, as_names=False), rows.values())
            ):
                own: OptimizerState = defaultdict(dict, entries)
                for parameter in filter(is_sharded, own):
                    own[parameter] = {key: self._like(parameter, value) for key, value in own[parameter].items()}
                self.move([own], self._placement.storage)
                states_of(client)[index] = own

    def _like(self, parameter: Tensor, value: Any) -> Any:
        """The DTensor of a loaded shard of a parameter's state; any other value as it is."""
        if not (isinstance(value, Tensor) and value.dim()):
            return value
        return self._sharding.distributed(value, parameter.shape)
