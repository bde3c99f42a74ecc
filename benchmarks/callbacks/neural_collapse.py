"""The cost of the neural-collapse metrics, against their plain definitions.

NC1 from the streamed sums through the C x C Gram matrix, against the float64 ``pinv`` of the d x d
between-class covariance from the same sums; and ``update`` with a batch of 256 float32 features, against two other
exact ways to stream the same moments: the whole d x d product of the same sums, and a merge of means and scatters (Chan
et al. 1979) that touches all C x d means in every batch. Milliseconds of CPU. The ways alternate in one process after a
warm-up; a ratio is the median of the ratios of neighbouring runs, its spread the smallest and the largest of them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial
from statistics import median
from time import process_time
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.quiet import quieten
from lightning_fed.metrics import ClassMoments, Moments
from lightning_fed.metrics.neural_collapse import between_class_spectrum

FEATURES, BATCH = 2048, 256


def alternate(ways: list[Callable[[], Any]], repeats: int) -> list[list[float]]:
    """Milliseconds of CPU of each way in each repeat."""
    times: list[list[float]] = [[] for _ in ways]
    for repeat in range(repeats + 1):
        for way, measured in zip(ways, times):
            start = process_time()
            way()
            if repeat:  # the first is the warm-up
                measured.append(1e3 * (process_time() - start))
    return times


def against(other: list[float], ours: list[float]) -> str:
    """How many times faster ours is."""
    ratios = sorted(slow / fast for slow, fast in zip(other, ours))
    return f"{median(ratios):.1f} ({ratios[0]:.1f} - {ratios[-1]:.1f})"


def nc1_by_gram(moments: Moments) -> Tensor:
    centred = moments.centred
    spectrum, within = between_class_spectrum(moments.scatter, centred, centred @ centred.T)
    return (within / spectrum.square()).sum() / moments.counts.sum() / len(centred)


def nc1_by_pinv(moments: Moments) -> Tensor:
    centred = moments.centred
    between = centred.T @ centred / len(centred)
    inverse = torch.linalg.pinv(between, hermitian=True, rtol=max(centred.shape) * torch.finfo(torch.float64).eps)
    return (moments.scatter @ inverse).trace() / moments.counts.sum() / len(centred)


class NaiveSums:
    """The same sums with the whole d x d product."""

    def __init__(self, num_classes: int) -> None:
        self.counts = torch.zeros(num_classes, dtype=torch.float64)
        self.sums = torch.zeros(num_classes, FEATURES, dtype=torch.float64)
        self.products = torch.zeros(FEATURES, FEATURES, dtype=torch.float64)

    def update(self, features: Tensor, labels: Tensor) -> None:
        features = features.double()
        self.counts += torch.bincount(labels, minlength=len(self.counts))
        self.sums += nn.functional.one_hot(labels, len(self.counts)).double().T @ features
        self.products += features.T @ features

    def scatter_matrix(self) -> Tensor:
        return self.products - self.sums.T @ (self.sums / self.counts[:, None])


class NaiveMerge:
    """Means and scatter, merged with those of a batch over all classes."""

    def __init__(self, num_classes: int) -> None:
        self.counts = torch.zeros(num_classes, dtype=torch.float64)
        self.means = torch.zeros(num_classes, FEATURES, dtype=torch.float64)
        self.scatter = torch.zeros(FEATURES, FEATURES, dtype=torch.float64)

    def update(self, features: Tensor, labels: Tensor) -> None:
        features = features.double()
        members = nn.functional.one_hot(labels, len(self.counts)).double()
        counts = members.sum(dim=0)
        means = (members.T @ features) / counts.clamp(min=1)[:, None]
        inner, total = features - means[labels], self.counts + counts
        change = means - self.means
        spread = change * (self.counts * counts / total.clamp(min=1))[:, None]
        # Samples of a class lie around its new mean of this batch, and that away from the old one.
        self.scatter += inner.T @ inner + change.T @ spread
        self.means += change * (counts / total.clamp(min=1))[:, None]
        self.counts = total

    def scatter_matrix(self) -> Tensor:
        return self.scatter


def filled(num_classes: int) -> tuple[ClassMoments, list[tuple[Tensor, Tensor]]]:
    """Moments of batches around random class means, ten samples a class."""
    draw = torch.Generator().manual_seed(0)
    means = torch.randn(num_classes, FEATURES, generator=draw)
    metric, batches = ClassMoments(num_classes, FEATURES), []
    for labels in torch.arange(num_classes).repeat(10).split(BATCH):
        batches.append((means[labels] + torch.randn(len(labels), FEATURES, generator=draw), labels))
        metric.update(*batches[-1])
    return metric, batches


def costs(repeats: int) -> None:
    print(f"d = {FEATURES}, {torch.get_num_threads()} thread(s)")
    print("| C | work | ours, ms | the other, ms | times faster (spread) | relative difference | state, MB |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    for number in (100, 1000):
        metric, batches = filled(number)
        moments = metric.moments()
        state = sum(getattr(metric, name).nbytes for name in metric.metric_state) / 1e6
        gram, pinv = alternate([partial(nc1_by_gram, moments), partial(nc1_by_pinv, moments)], repeats)
        difference = float(abs(nc1_by_gram(moments) / nc1_by_pinv(moments) - 1))
        row(number, "compute NC1, against pinv", gram, pinv, difference, state)
        others: list[Any] = [NaiveSums(number), NaiveMerge(number)]
        for other in others:
            for batch in batches:
                other.update(*batch)
        differences = [float((other.scatter_matrix() - moments.scatter).norm()) for other in others]
        ours, sums, merge = alternate([partial(way.update, *batches[0]) for way in (metric, *others)], repeats)
        for name, times, difference in zip(("whole product", "merge of all classes"), (sums, merge), differences):
            row(number, f"update, against {name}", ours, times, difference / float(moments.scatter.norm()), state)


def row(number: int, work: str, ours: list[float], other: list[float], difference: float, state: float) -> None:
    print(
        f"| {number} | {work} | {median(ours):.0f} | {median(other):.0f} | {against(other, ours)} | "
        f"{difference:.0e} | {state:.1f} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=7)
    arguments = parser.parse_args()
    quieten()
    costs(arguments.repeats)


if __name__ == "__main__":
    main()
