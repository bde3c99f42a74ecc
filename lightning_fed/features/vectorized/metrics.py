"""Runs the torchmetrics objects of a vectorized step once per client, below vmap."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map
from torchmetrics import Metric, MetricCollection
from torchmetrics.utilities.data import dim_zero_sum

from lightning_fed._lightning.patches import Patches
from lightning_fed.features.vectorized.below_vmap import Below, _functorch, batched, current_vmap, map_tensors
from lightning_fed.features.vectorized.interleaved import as_alone
from lightning_fed.features.vectorized.pure_functions import PureFunctions
from lightning_fed.features.vectorized.purity import Unreadable
from lightning_fed.module_state.references import References
from lightning_fed.module_state.snapshot import Snapshot

METHODS = "forward", "update", "compute", "reset"


class MetricCall(NamedTuple):
    """A call of a metric's method, with each client's positional and keyword arguments, and its result."""

    owner: nn.Module
    method: str
    arguments: list[Any]
    results: list[Any]

    def run(self, number: int) -> Any:
        args, kwargs = self.arguments[number]
        return getattr(self.owner, self.method)(*args, **kwargs)


class MetricCalls:
    """Intercepts some metrics and collections during one pass of a group. A second pass is given the ``first``.

    Attributes:
        batch_values: by the id of a metric, each client's result of the last ``forward``.
    """

    def __init__(self, owners: Collection[nn.Module], first: MetricCalls | None = None) -> None:
        self._owners, self._earlier = owners, list[MetricCall]() if first is None else first.history
        self.history: list[MetricCall] = []
        self.batch_values: dict[int, list[Any]] = {}
        self._references, self._tensors = References(), Snapshot()
        self._stand_ins = Patches()

    @contextmanager
    def intercepted(self, functions: PureFunctions) -> Iterator[None]:
        with self._stand_ins:
            self._hide(functions)
            yield

    def _hide(self, functions: PureFunctions) -> None:
        # A collection copies states between its members whenever it is iterated.
        collections = [each for each in self._owners if isinstance(each, MetricCollection)]
        members = {id(part) for each in collections for part in each._modules.values()}
        for owner in self._owners:
            for name in METHODS:
                self._stand_ins.set(owner, name, partial(self._intercept, functions, owner, name))
            if isinstance(owner, Metric) and id(owner) not in members:
                for name in (*owner._defaults, "_update_count"):
                    self._stand_ins.set(owner, name, Unreadable())

    def undo(self) -> None:
        """Restore the states from before the pass."""
        self._references.restore()
        self._tensors.restore()

    def replay(self, number: int) -> None:
        """Repeat one client's calls."""
        for call in self.history:
            call.run(number)

    @property
    def is_out_of_order(self) -> bool:
        """Whether one client's second call of a metric came after another's first, and that may matter."""
        metrics = [id(each) for call in self.history for each in metrics_in(call.owner) if not only_sums(each)]
        return len(metrics) > len({*metrics})

    def _intercept(self, functions: PureFunctions, owner: nn.Module, method: str, /, *args: Any, **kwargs: Any) -> Any:
        metrics = metrics_in(owner)
        if method in ("compute", "reset") or any(metric.dist_sync_on_step for metric in metrics):
            functions.refuse(f"calls {type(owner).__name__}.{method}, which depends on other clients")
        vmap, size = current_vmap(), functions.num_clients
        self._stand_ins.close()
        try:
            with torch._C.DisableTorchFunction():
                # Copies, since the step may still change its tensors before a replay.
                own = map_tensors(lambda each: as_alone(each).clone(), (args, kwargs))
                stacked = map_tensors(lambda each: _functorch._remove_batch_dim(each, 1, size, 0), own)
                with Below():
                    call = MetricCall(owner, method, [map_tensors(itemgetter(n), stacked) for n in range(size)], [])
                    call.results.extend(self._reusable(call, metrics) or self._run(call, metrics, functions))
                    results = tree_map(lambda *each: None if each[0] is None else torch.stack(each), *call.results)
                self.history.append(call)
                return map_tensors(partial(batched, vmap), results)
        except Exception as error:
            functions.refuse(f"calls {type(owner).__name__}, which fails for a group: {error}")
        finally:
            self._hide(functions)

    def _reusable(self, call: MetricCall, metrics: list[Metric]) -> list[Any]:
        """As in sequential training, a second pass does not evaluate a score such as accuracy again."""
        earlier = [each.results for each in self._earlier if each.owner is call.owner and each.method == call.method]
        if len(earlier) != 1 or any(metric.is_differentiable is not False for metric in metrics):
            return []
        return [] if any(getattr(each, "requires_grad", False) for each in tree_leaves(earlier[0][0])) else earlier[0]

    def _run(self, call: MetricCall, metrics: list[Metric], functions: PureFunctions) -> Iterator[Any]:
        saved = {id(each) for earlier in self.history for each in (earlier.owner, *metrics_in(earlier.owner))}
        for part in {id(each): each for each in (call.owner, *metrics) if id(each) not in saved}.values():
            for value in (vars(part), *vars(part).values(), *part._buffers.values()):
                if isinstance(value, Tensor):
                    self._tensors.add(value)
                elif isinstance(value, (list, dict)):
                    self._references.add(value)
        values = {id(metric): list[Any]() for metric in metrics if call.method == "forward"}
        self.batch_values |= values
        for number in range(functions.num_clients):
            with functions.generators.of_client(number):
                result = call.run(number)
            for metric in metrics if values else ():
                values[id(metric)].append(metric._forward_cache)
            yield result


def metrics_in(owner: nn.Module) -> list[Metric]:
    """Unlike ``modules()``, this does not hash the metrics, which takes time with list states."""
    inner = [metric for part in owner._modules.values() if part is not None for metric in metrics_in(part)]
    return [owner, *inner] if isinstance(owner, Metric) else inner


def only_sums(metric: Metric) -> bool:
    """Whether the order of a metric's updates is known not to matter."""
    is_stock = type(metric).__module__.startswith("torchmetrics.") and not metric._modules
    return is_stock and all(reduction is dim_zero_sum for reduction in metric._reductions.values())
