"""Computes torchmetrics objects on the data of all sites, if their states are sums.

A logged name is pooled if, at every site, its value is the result of the same metric of the module. Only then do the
sites exchange that metric's sums. Other states, such as lists of predictions, never leave a site.
"""

from __future__ import annotations

import math
import warnings
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_sum

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.watched_metrics import needs_pooling

MAX_ELEMENTS = 2**17  # of a metric's states, which travel as text
LABEL = " @ "
State = dict[str, Tensor]
Origins = dict[str, list[list[str]]]  # by logged name: the paths of the metrics that gave its value, and their keys


class MetricPool:
    """The metrics that this site has computed since the logs were last combined.

    A metric's path names its latest state, and ``<path> @ <label>`` an earlier one.

    Attributes:
        keeps_earlier: whether a state is kept when its metric is computed again; steps may do that for each batch.
    """

    def __init__(self, module: nn.Module, site: Ranks) -> None:
        self._module, self._site = module, site
        self._states: dict[str, State] = {}  # of this rank, by the metric's path in the module
        self._unpooled: dict[str, str] = {}  # the classes of those whose mean over sites would be wrong
        self._of_site: dict[str, State] = {}
        self._repeats, self.keeps_earlier = Counter[str](), False

    def add(self, metric: Metric, logged_as: str = "") -> bool:
        """Record a metric that is about to be computed, or was logged for a loader; tells whether it can be pooled."""
        path = next((name for name, part in self._module.named_modules() if part is metric), None)
        if path is None or not has_only_sums(metric):
            return False
        if self.keeps_earlier and path in self._states:
            self._states[f"{path}{LABEL}{self._repeats[path]}"] = self._states[path]
            self._repeats[path] += 1
        key = f"{path}{LABEL}{logged_as}" if logged_as else path
        self._states[key] = {name: getattr(metric, name).detach().cpu().clone() for name in metric._defaults}
        if metric.update_called and needs_pooling(metric):
            self._unpooled.setdefault(path, type(metric).__name__)
        return True

    def origins(self, values: Mapping[str, float], objects: Mapping[str, Metric]) -> Origins:
        """Which results equal the logged values; ``objects`` were logged as such. Collective within the site."""
        self._of_site = self._states
        if self._site.world_size > 1:
            self._of_site = self._total(self._site.gather_plain(as_plain(self._states)))
        results = [
            (path, *each) for path, state in self._of_site.items() for each in self._results(path, state).items()
        ]
        labeled = {path.partition(LABEL)[2]: path for path in self._of_site}

        def is_origin(name: str, path: str, result: float) -> bool:
            if name in objects and name in labeled:
                return path == labeled[name]
            if name in objects:
                return LABEL not in path and objects[name] is self._module.get_submodule(path)
            return math.isclose(values[name], result, rel_tol=1e-6) or (math.isnan(values[name]) and math.isnan(result))

        found = {
            name: [[path, key] for path, key, result in results if is_origin(name, path, result)] for name in values
        }
        return {name: each for name, each in found.items() if each}

    def pooled(self, logged: list[tuple[list[str], Origins]], gather: Callable[[Any], list[Any]]) -> dict[str, float]:
        """The values on the pooled data, by name; a collective call.

        Args:
            logged: of each site, the names that it has logged, and their origins.
            gather: returns a value of each site.
        """
        common: dict[str, set[tuple[str, ...]]] = {}
        for names, origins in logged:
            for name in names:
                own = {*map(tuple, origins.get(name, ()))}
                common[name] = common.get(name, own) & own
        if not (paths := {path for each in common.values() for path, _ in each}):
            return {}
        states = self._total(gather(as_plain({path: self._of_site[path] for path in paths & self._of_site.keys()})))
        results, pooled = {path: self._results(path, state) for path, state in states.items()}, {}
        for name, origins_of_all in common.items():
            candidates = [results.get(path, {}).get(key, math.nan) for path, key in sorted(origins_of_all)]
            if candidates and all(math.isclose(each, candidates[0], rel_tol=1e-6) for each in candidates):
                pooled[name] = candidates[0]
                self._unpooled |= {unlabeled(path): "" for path, _ in origins_of_all}
        return pooled

    def clear(self) -> list[str]:
        """Returns the classes of the metrics that needed pooling, but whose results were not among the logs."""
        unpooled = [*filter(None, self._unpooled.values())]
        self._states, self._unpooled, self._of_site = {}, {}, {}
        self._repeats, self.keeps_earlier = Counter(), False
        return unpooled

    def _total(self, parts: list[dict[str, dict[str, Any]]]) -> dict[str, State]:
        """Add plain states, without those of metrics that this site lacks or whose shapes differ."""
        metrics, totals = dict(self._module.named_modules()), {}
        for path in sorted({path for part in parts for path in part}):
            states = [part[path] for part in parts if path in part]
            names = getattr(metrics.get(unlabeled(path)), "_defaults", {}).keys()
            if all(each.keys() == names for each in states):
                terms = {name: [as_tensor(each[name]) for each in states] for name in names}
                if all(len({term.shape for term in each}) == 1 for each in terms.values()):
                    totals[path] = {name: torch.stack(each).sum(0) for name, each in terms.items()}
        return totals

    def _results(self, path: str, state: State) -> dict[str, float]:
        """The numbers that a metric computes from a state, by key or position."""
        metric: Any = self._module.get_submodule(unlabeled(path))
        with Patches() as patches, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the user's own call has shown them
            for name, value in state.items():
                own = getattr(metric, name)
                patches.set(metric, name, value.to(own) if own.is_floating_point() else value.to(own.device))
            try:
                return numbers_in(type(metric).compute(metric))
            except Exception:  # then its values are averaged, with a warning
                return {}


def unlabeled(path: str) -> str:
    return path.partition(LABEL)[0]


def has_only_sums(metric: Metric) -> bool:
    """Whether a metric's result follows from states that are sums, and are small enough to send."""
    states = [getattr(metric, name) for name in metric._defaults]
    if not all(isinstance(each, Tensor) for each in states) or sum(map(torch.numel, states)) > MAX_ELEMENTS:
        return False
    has_parts = any(isinstance(part, Metric) for part in metric.modules() if part is not metric)
    return not has_parts and all(reduction is dim_zero_sum for reduction in metric._reductions.values())


def numbers_in(result: Any) -> dict[str, float]:
    if isinstance(result, Tensor) and result.dim() <= 1:
        return {str(place): float(value) for place, value in enumerate(result.flatten().tolist())}
    if isinstance(result, (Mapping, tuple, list)):
        parts = result.items() if isinstance(result, Mapping) else enumerate(result)
        return {f"{name}/{key}": value for name, part in parts for key, value in numbers_in(part).items()}
    return {"": float(result)} if isinstance(result, (int, float)) else {}


def as_plain(states: Mapping[str, State]) -> dict[str, dict[str, Any]]:
    return {path: {name: value.tolist() for name, value in state.items()} for path, state in states.items()}


def as_tensor(values: Any) -> Tensor:
    tensor = torch.tensor(values)
    return torch.tensor(values, dtype=torch.float64) if tensor.is_floating_point() else tensor
