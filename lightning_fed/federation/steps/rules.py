"""What a client does at a local step beyond the optimizer of the user: SAM, a proximal term.

A rule sees one client, one minibatch and the client's own row; it knows nothing of ranks, rounds or the Trainer. A rule
may also see a vectorized group of M clients, whose tensors have one more dimension, the first.
Shapes: P = numbers in a row, M = clients of a group.
"""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.module_state.tensor_subclasses import whole_of
from lightning_fed.sharpness import ascent, beside, check_ball


@dataclass
class LocalGradient:
    """The gradient of one client's minibatch, just computed; or those of a group.

    Attributes:
        clients: whose it is.
        row: the client's parameters ``[P]``, or ``[M, P]`` of a group; the module's parameters are views into it.
        parameters: the trainable parameters, whose ``.grad`` holds this minibatch's gradient (and no other's).
        recompute: evaluate the same minibatch again at the present ``row`` and put its gradient into ``.grad``. Logs,
            metrics and buffers stay as they are, and the same dropout masks are drawn.
    """

    clients: Sequence[int]
    row: Tensor
    parameters: Sequence[nn.Parameter]
    recompute: Callable[[], None]

    @property
    def is_of_wave(self) -> bool:
        return self.row.dim() == 2


class LocalRule(ABC):
    """A change to the local step. Both hooks default to nothing.

    Rules are a list: the one that takes a second pass (:meth:`after_backward`) comes first, whatever its place, then
    every rule's :meth:`correct` in the order of the list, then the algorithm's own, then clipping.

    Attributes:
        works_on_waves: :meth:`after_backward` may be given a group, and treat its clients apart (``clients_per_step``).
        supports_sharding: it is correct for DTensor parameters, and rows that are shards (``shard_client``).
    """

    works_on_waves: bool = False
    supports_sharding: bool = False
    _covers_window = False  # `after_backward` gets the sum of an accumulation window, and `recompute` repeats all of it

    def after_backward(self, gradient: LocalGradient) -> None:
        """Replace a minibatch's gradient; called once a minibatch, before accumulation."""

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        """Change gradients in place; see :meth:`~lightning_fed.federation.algorithm.Algorithm.correct`."""

    @property
    def takes_second_pass(self) -> bool:
        """Whether it evaluates a minibatch again."""
        return type(self).after_backward is not LocalRule.after_backward

    @property
    def is_vectorizable(self) -> bool:
        """Whether it supports ``clients_per_step > 1``."""
        return self.works_on_waves or not self.takes_second_pass

    @property
    def corrects(self) -> bool:
        """Whether it wants to see gradients as rows."""
        return type(self).correct is not LocalRule.correct


class SharpnessAwareRule(LocalRule):
    """SAM: the gradient at the worst point of a ball around the client's model (Foret et al. 2021, equations 2 and 3).

    The callback :class:`~lightning_fed.callbacks.SharpnessAware` makes such a rule from its settings.

    Args:
        rho: radius of the ball, in the norm of the whole row. 0.05 is the default of the SAM paper.
        p: the ball's norm.
        adaptive: parameters that are measured by their size (ASAM, Kwon et al. 2021); others as in SAM.
        eta: of ASAM.
        moves: the parameters that may move; None is all.
        share: of the gradient at the worst point in what is stepped along; the rest is the plain one.
        falls_back: take the plain gradient, and count it, where the one at the worst point is not finite. Not for
            scaled fp16 gradients: their overflows are the loss scaler's to see.

    Raises:
        ValueError: if ``rho`` is negative, or another setting is out of range.
    """

    works_on_waves = supports_sharding = _covers_window = True

    def __init__(
        self,
        rho: float = 0.05,
        p: float = 2.0,
        adaptive: Collection[nn.Parameter] = (),
        eta: float = 0.01,
        moves: Collection[nn.Parameter] | None = None,
        falls_back: bool = False,
        share: float = 1.0,
    ) -> None:
        check_ball(rho, p, eta)
        check_numbers("(0, 1]", share=share)
        self.share = share
        self.rho, self.p, self.eta, self.falls_back = rho, p, eta, falls_back
        self.adaptive, self.moves = set(adaptive), None if moves is None else set(moves)
        self.fallbacks = 0

    @torch.no_grad()
    def after_backward(self, gradient: LocalGradient) -> None:
        plain = [parameter.grad for parameter in gradient.parameters]
        found = [(w, g) for w, g in zip(gradient.parameters, plain) if g is not None]
        found = [(w, g) for w, g in found if self.moves is None or w in self.moves]
        if not found or self.rho == 0:
            return
        w: list[Tensor] = [parameter for parameter, _ in found]
        by_size = [parameter in self.adaptive for parameter, _ in found]
        # Without a direction nothing moves, as when scaled fp16 gradients overflow: the scaler drops that step anyway.
        e = ascent(w, [g for _, g in found], self.rho, self.p, by_size, self.eta, apart=gradient.is_of_wave)

        if self.share == 1 and not self.falls_back:  # the second pass can then free the first gradient
            plain, found = [], []
        elif gradient.row.is_cuda:  # a CUDA graph would overwrite it
            plain, found = [g if g is None else g.clone() for g in plain], []
        y = gradient.row.clone()
        torch._foreach_add_(w, e)  # y + e
        del e
        try:
            gradient.recompute()  # g~ = grad F(y + e)
        finally:
            gradient.row.copy_(y)
        if self.falls_back and not is_finite(gradient.parameters):
            self._fall_back(gradient, plain)
        if self.share < 1:
            both = [(parameter.grad, g) for parameter, g in zip(gradient.parameters, plain) if g is not None]
            for g_worst, g in both:
                if g_worst is not None:
                    g_worst.lerp_(g, 1 - self.share)  # (1 - share) g + share g~

    def _fall_back(self, gradient: LocalGradient, plain: Sequence[Tensor | None]) -> None:
        """Take the plain gradient, of those clients whose other one is not finite."""
        if not gradient.is_of_wave:
            self.fallbacks += 1
            for parameter, g in zip(gradient.parameters, plain):
                parameter.grad = g
            return
        found = [(w, g) for w, g in zip(gradient.parameters, plain) if w.grad is not None and g is not None]
        finite = [torch.isfinite(p.grad).unsqueeze(-1).flatten(1).all(1) for p, _ in found]  # type: ignore[arg-type]
        bad = ~torch.stack(finite).all(0)
        self.fallbacks += int(bad.sum())
        for parameter, g in found:
            parameter.grad = torch.where(beside(bad, parameter), g, parameter.grad)  # type: ignore[arg-type]


def is_finite(parameters: Iterable[nn.Parameter]) -> bool:
    """Whether all gradients are finite."""
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    return not gradients or bool(whole_of(torch.stack(torch._foreach_norm(gradients))).isfinite().all())


class Proximal(LocalRule):
    """FedProx: ``mu / 2 ||y - x||^2`` added to the local loss (Li et al. 2020, equation 2).

    Args:
        mu: weight of the term.
        anchor: returns ``x`` ``[P]``, the model that the round began with.

    Raises:
        ValueError: if ``mu`` is negative.
    """

    works_on_waves = supports_sharding = True

    def __init__(self, mu: float, anchor: Callable[[], Tensor]) -> None:
        check_numbers(mu=mu)
        if mu < 0:
            raise ValueError(f"mu={mu} must not be negative: it is the weight of FedProx's proximal term.")
        self.mu = mu
        self.anchor = anchor

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g.add_(y - self.anchor(), alpha=self.mu)  # g + mu (y - x)
