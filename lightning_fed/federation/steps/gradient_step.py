"""The joint step of algorithms whose gradients meet before any optimizer steps.

Shapes: C = clients on this rank, P = trainable parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext

import torch
from torch import Tensor
from torch._utils import _unflatten_dense_tensors

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.columns import Columns
from lightning_fed.federation.clients.common_row import CommonRow
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.rounds.ends import restore_buffers
from lightning_fed.module_state.precision import state_dtype

STEP_HOOKS = "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"


class GradientStep:
    """Gathers the clients' gradients, and steps the optimizers along what the algorithm makes of them.

    The optimizer, the scheduler, clipping and Lightning's hooks are the user's: they see the algorithm's directions
    where they would see gradients.

    Args:
        federation: whose algorithm is asked for ``directions``.

    Attributes:
        row: keeps apart what the clients' turns write into their one model.
        applied: by client, the parameters and the directions of its latest step, until hooks have seen them.
    """

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self.bank = federation.bank
        self._layers, self.gradients = self.bank.layers, self._zeros()
        self._used: set[Tensor] = set()  # the parameters that have got a gradient since the last step
        self._trainable: set[Tensor] | None = None  # before the first sequential `training_step` of a joint step
        self._noted_at = 0  # its number in the round
        self._rates: dict[int, Callable[[], None]] = {}
        self.row = CommonRow(self.bank)
        self.applied: dict[int, list[tuple[Tensor, Tensor | None]]] = {}

    def note_trainable(self) -> None:
        """A ``training_step`` begins. What it unfreezes too late for a gradient must not be stepped along zero."""
        if self._trainable is None or self._noted_at != self.federation.joint_index:
            self._trainable = {parameter for parameter in self.bank.parameters if parameter.requires_grad}
            self._noted_at = self.federation.joint_index

    def _zeros(self) -> Tensor:
        rows = self.bank.rows.matrix
        return torch.zeros(rows.shape, dtype=state_dtype(rows), device=rows.device)

    def follow(self) -> None:
        """The rows may have further parameters."""
        self.gradients = Columns((self._layers, self.bank.layers)).widened(self.gradients, self._zeros())
        self._layers = self.bank.layers

    @torch.no_grad()
    def gather(self, clients: Sequence[int]) -> None:
        """Take the gradient of the bound client, or of the bound group, unscaled, into its row.

        Args:
            clients: who is bound.
        """
        slots = [self.bank.slot(client) for client in clients]
        for first, stop in runs(slots):
            self._flatten(slice(first, stop), self.gradients[slots[first] : slots[first] + stop - first])
        self.bank.training.clear_gradients()

    def keep_rates(self, client: int) -> None:
        """A client's turn may have set the rates of its step."""
        if not self.bank.one_model:
            self._rates[client] = self.bank.training.entries.restorer()

    def _flatten(self, members: slice, out_MP: Tensor) -> None:
        """The unscaled gradients of some of those who are bound."""
        flat = []
        for parameter, template in zip(self.bank.parameters, self.bank.rows.templates):
            if parameter.grad is None:
                flat.append(out_MP.new_zeros((len(out_MP), template.numel())))
            else:
                self._used.add(parameter)
                flat.append(parameter.grad.reshape(-1, template.numel())[members].to(out_MP))
        torch.cat(flat, dim=1, out=out_MP)
        scaler = self.bank.training.scaler
        if scaler is not None and scaler._scale is not None:
            out_MP.div_(scaler._scale.to(out_MP.device))  # which is a single client's

    @torch.no_grad()
    def step(
        self, loss: Tensor | None, lightning: Callable[..., None], shows_gradients: bool, has_hooks: bool = False
    ) -> None:
        """Step every client's optimizer, or the one optimizer of the one model that all clients share.

        Args:
            loss: what the closure returns.
            lightning: steps the optimizer of the bound client with such a closure, the way Lightning does.
            shows_gradients: whether to fill :attr:`applied`.
            has_hooks: whether Lightning's hooks run in the step.
        """
        self.bank.put_away()  # the algorithm may change rows
        trainable = self.bank.parameters if self._trainable is None else self._trainable
        used = self._used | {parameter for parameter in trainable if parameter.requires_grad}
        if self.federation.round == 0:
            self._warn_of_decay(used - self._used)
        directions, self._used, self._trainable = self._directions(), set(), None
        rates, self._rates = self._rates, {}
        if directions is None:
            restore_buffers(self.federation)
            if self.bank.training.scaler is None:
                return
            # The loss scaler skips a step along infinity, and lowers its scale.
            directions = self.gradients.new_full((1, 1), torch.inf).expand_as(self.gradients)
        self.bank.training.entries.begin_step()
        is_common = self.bank.one_model and len(self.bank.clients) > 1
        has_hooks |= any(getattr(each, name, None) for each in self.bank.training.optimizers for name in STEP_HOOKS)
        is_torch = all(type(each).__module__.startswith("torch.optim") for each in self.bank.training.optimizers)
        may_draw = self.federation.num_clients > 1 and (has_hooks or not is_torch)
        position = self.federation.position
        step = position.joint_batch.index // self.federation.sampler.work.accumulate
        with self.row.common_step() if is_common and has_hooks else nullcontext():
            for client in self.bank.clients[:1] if is_common else self.bank.clients:
                rates.get(client, self.bank.training.entries.begin_turn)()
                self.bank.bind_client(client)
                self._put(directions[self.bank.slot(client)], used)
                self.bank.rows.align()
                if may_draw:  # as SGLD does; copies of one model need the same noise
                    key = self.federation.seed, self.federation.round, 0 if self.bank.one_model else client
                    seed_generators(derive_seed(Stream.UPDATE, *key), self.bank.placement.compute)
                noting = position.applied_rates.of_client(client, step, self.bank.training.optimizers)
                with torch.enable_grad(), noting if rates or has_hooks else nullcontext():
                    lightning(lambda: loss)
                if shows_gradients:
                    gradients = self.bank.training.offloaded([parameter.grad for parameter in self.bank.parameters])
                    self.applied[client] = [*zip(self.bank.parameters, gradients)]
                self.bank.training.clear_gradients()

    def _warn_of_decay(self, unused: set[Tensor]) -> None:
        groups = (group for optimizer in self.bank.training.optimizers for group in optimizer.param_groups)
        decayed = {each for group in groups if unused and group.get("weight_decay") for each in group["params"]}
        shrinking = {each for each in unused & decayed if each.numel()}
        if name := next((name for name, each in self.bank.named_parameters() if each in shrinking), ""):
            rank_zero_warn(
                f"{name!r} has got no gradient, which {type(self.federation.algorithm).__name__} takes as zero. Unlike "
                "in plain Lightning, weight decay still shrinks it. If it is never trained, freeze it."
            )

    def show(self, client: int) -> None:
        """Let hooks read a client's directions as gradients."""
        if applied := self.applied.get(self.bank.clients[0] if self.bank.one_model else client):
            device = self.bank.placement.compute
            self.bank.training.show_spent((each, step if step is None else step.to(device)) for each, step in applied)

    def _directions(self) -> Tensor | None:
        """What the algorithm makes of the gradients of what clients share; those of their own parameters stay."""
        shared = self.bank.num_shared
        if shared == self.bank.rows.width:
            return self.federation.algorithm.directions(self.gradients, self.federation.exchange)
        directions = self.federation.algorithm.directions(self.gradients[:, :shared], self.federation.exchange)
        return None if directions is None else torch.cat([directions, self.gradients[:, shared:]], dim=1)

    def _put(self, direction_P: Tensor, used: set[Tensor]) -> None:
        """Make a copy of a direction the bound client's gradient, except of frozen parameters; clipping changes it."""
        direction_P = torch.empty_like(self.bank.rows.bound).copy_(direction_P)
        scaler = self.bank.training.scaler
        if scaler is not None and scaler._scale is not None:
            direction_P.mul_(scaler._scale)  # which is going to be divided out again
        views = _unflatten_dense_tensors(direction_P, self.bank.rows.templates)
        for parameter, view in zip(self.bank.parameters, views):
            parameter.grad = view.to(parameter.dtype) if parameter in used else None


def runs(slots: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Where rows that are neighbours begin and end in a list of rows."""
    first = 0
    for stop in range(1, len(slots) + 1):
        if stop == len(slots) or slots[stop] != slots[stop - 1] + 1:
            yield first, stop
            first = stop
