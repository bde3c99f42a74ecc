"""The server's optimizers in Reddi et al., ICLR 2021, Algorithm 2: FedAdam, FedYogi, FedAdagrad."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, ParamsT

from lightning_fed.checks import check_numbers, given


class AdaptiveOptimizer(Optimizer, ABC):
    """``m <- beta1 m + (1 - beta1) d;  v <- second_moment(v, d);  x <- x - lr m / (sqrt(v) + tau)``, from m = 0.

    d is the pseudo-gradient of a round. Those of ``torch.optim`` differ: their v begins at 0, and Adam corrects the
    bias of m and v.

    Args:
        params: the server's.
        lr: the server's learning rate.
        tau: how adaptive it is: the smaller, the more.
        v0: where v begins, at least 0; by default ``tau^2``, the smallest value that the paper allows.
        **betas: rates of decay, in [0, 1).

    Raises:
        ValueError: if a setting is out of range.
    """

    def __init__(self, params: ParamsT, lr: float, tau: float, v0: float | None, **betas: float) -> None:
        check_numbers("[0, inf)", lr=lr, **given(v0=v0))
        check_numbers("(0, inf)", tau=tau)
        check_numbers("[0, 1)", **betas)
        super().__init__(params, {"lr": lr, "tau": tau, "v0": tau**2 if v0 is None else v0, **betas})

    @abstractmethod
    def second_moment(self, v: Tensor, d: Tensor, group: dict[str, Any]) -> Tensor:
        """The new v, given the settings of the parameters."""

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Step along the parameters' gradients; a closure has no meaning here."""
        for group in self.param_groups:
            for x in group["params"]:
                if x.grad is None:
                    continue
                if not self.state[x]:
                    self.state[x] = {"m": torch.zeros_like(x), "v": torch.full_like(x, group["v0"])}
                state = self.state[x]
                state["m"].lerp_(x.grad, 1 - group["beta1"])
                state["v"] = self.second_moment(state["v"], x.grad, group)
                x.addcdiv_(state["m"], state["v"].sqrt().add_(group["tau"]), value=-group["lr"])


class FedAdam(AdaptiveOptimizer):
    """``v <- beta2 v + (1 - beta2) d^2``; see :class:`AdaptiveOptimizer`. The betas are those of the paper's runs."""

    def __init__(
        self,
        params: ParamsT,
        lr: float,
        beta1: float = 0.9,
        beta2: float = 0.99,
        tau: float = 1e-3,
        v0: float | None = None,
    ) -> None:
        super().__init__(params, lr, tau, v0, beta1=beta1, beta2=beta2)

    def second_moment(self, v: Tensor, d: Tensor, group: dict[str, Any]) -> Tensor:
        return v.lerp(d.square(), 1 - group["beta2"])


class FedYogi(FedAdam):
    """``v <- v - (1 - beta2) d^2 sign(v - d^2)``, otherwise like :class:`FedAdam`."""

    def second_moment(self, v: Tensor, d: Tensor, group: dict[str, Any]) -> Tensor:
        return v - (1 - group["beta2"]) * d.square() * torch.sign(v - d.square())


class FedAdagrad(AdaptiveOptimizer):
    """``v <- v + d^2``; see :class:`AdaptiveOptimizer`."""

    def __init__(
        self, params: ParamsT, lr: float, beta1: float = 0.0, tau: float = 1e-3, v0: float | None = None
    ) -> None:
        super().__init__(params, lr, tau, v0, beta1=beta1)

    def second_moment(self, v: Tensor, d: Tensor, group: dict[str, Any]) -> Tensor:
        return v + d.square()
