"""What all metrics here share: states that keep their digits, and a plot."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed
from torch import Tensor, nn
from torchmetrics import Metric
from torchmetrics.utilities.distributed import gather_all_tensors

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class ExactMetric(Metric):
    """A metric whose states keep their dtype whatever the module's becomes.

    ``module.to(torch.bfloat16)``, Lightning's ``precision="bf16-true"`` among others, converts the metrics inside a
    module, and would leave sums with three digits. Devices without float64 (MPS) leave numbers of 8 bytes on the CPU.

    Args:
        **settings: of :class:`torchmetrics.Metric`.
    """

    full_state_update = False
    is_differentiable = False

    def _apply(self, fn: Callable[[Tensor], Tensor], exclude_state: Any = "") -> nn.Module:
        def to_device(value: Tensor) -> Tensor:
            device = fn(torch.empty(0, device=value.device)).device
            return value if device.type == "mps" and value.element_size() == 8 else value.to(device)

        return super()._apply(to_device, exclude_state)

    def plot(self, val: Any = None, ax: Axes | None = None) -> Any:
        """Draw a result, or one after the other.

        Args:
            val: what ``compute`` or ``forward`` has returned, or a list of such; by default what ``compute`` returns.
            ax: to draw on; by default on a new figure.

        Returns:
            the figure (None with ``ax``) and the axes.
        """
        return self._plot(val, ax)


class Float64Sums(ExactMetric):
    """A metric whose states are sums over samples, in float64 or int64.

    Ranks are reduced by one ``all_reduce`` a state. torchmetrics would gather and stack the states of all ranks: for a
    d x d state with d = 2,048 on 64 ranks, 2.1 GB.

    Args:
        **settings: of :class:`torchmetrics.Metric`.
    """

    def _sync_dist(self, dist_sync_fn: Any = gather_all_tensors, process_group: Any = None) -> None:
        if dist_sync_fn is not gather_all_tensors:  # a transport of the caller's own
            super()._sync_dist(dist_sync_fn, process_group)
            return
        for name in self._defaults:  # torchmetrics has put copies aside, to which it returns after `compute`
            setattr(self, name, getattr(self, name).clone())  # the metrics of a MetricCollection share states
            torch.distributed.all_reduce(getattr(self, name), group=process_group or self.process_group)
