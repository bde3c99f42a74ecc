"""DFedSAM, EControl and MoDeST beside their controls, on all of Fashion-MNIST with label skew.

An MLP trains on 55,000 images. Every method is tuned on the same learning rates, by the accuracy on the other 5,000
training images and on a seed of its own; MoDeST takes FedAvg's rate. The tables give the test accuracy over the other
seeds.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from statistics import mean, stdev
from typing import Any

import numpy as np
from lightning.pytorch import Trainer, seed_everything

from benchmarks.quiet import QUIET, quieten
from lightning_fed import (
    DFedSAMStrategy,
    EControlStrategy,
    FedAvgStrategy,
    GossipStrategy,
    LogNormal,
    MoDeSTStrategy,
    RandomChurn,
    VirtualClock,
)
from lightning_fed.compression import Identity, TopK
from lightning_fed.data import ClientDataModule, Splits, VisionDataModule
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import Dirichlet

ALPHA, BATCH, LOCAL_STEPS, COHORT = 0.1, 32, 5, 10
LRS = (0.01, 0.03, 0.1, 0.3)
TUNING_SEED = 100


@dataclass(frozen=True)
class Method:
    """A row of a table; ``rhos`` are tuned after the learning rate, which is tuned with the first of them."""

    name: str
    strategy: Callable[..., FederatedStrategy]
    clients: int
    rounds: int
    momentum: float = 0.0
    rhos: tuple[float, ...] = ()
    tuned_as: Method | None = None


def gossip(steps: int) -> list[Method]:
    """Twenty clients on a ring take equally many steps."""
    local, rounds = {"topology": "ring", "local_steps": LOCAL_STEPS, "evaluate": "both"}, steps // LOCAL_STEPS
    return [
        Method("D-PSGD", partial(GossipStrategy, **local | {"local_steps": 1}), 20, steps),
        Method("DFedAvg", partial(GossipStrategy, **local), 20, rounds),
        Method("DFedAvgM", partial(GossipStrategy, **local), 20, rounds, momentum=0.9),
        Method("DFedSAM", partial(DFedSAMStrategy, **local), 20, rounds, rhos=(0.05, 0.01, 0.2)),
    ]


def compression(steps: int) -> list[Method]:
    """Ten clients exchange gradients; the second control stops when it has sent as much as Top-1 %."""
    dense = partial(EControlStrategy, Identity(), error_feedback="none")
    return [
        Method("uncompressed", dense, 10, steps),
        Method("uncompressed, equal bytes", dense, 10, -(-steps * 15 // 1000)),
        Method("EControl", partial(EControlStrategy, TopK(0.01)), 10, steps),
        Method("EF21", partial(EControlStrategy, TopK(0.01), error_feedback="ef21"), 10, steps),
    ]


class OnlineSample(Participation):
    """A server that always knows which clients are online, and samples among them."""

    def __init__(self, churn: RandomChurn) -> None:
        self.churn = churn

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        online = self.churn.present_at_start(num_clients)
        for change in itertools.takewhile(lambda each: each.at <= round + 1, self.churn.changes(num_clients, seed)):
            online[change.client] = change.kind == "join"
        return np.sort(np.random.default_rng([seed, round]).permutation(np.flatnonzero(online))[:COHORT])

    def validate(self, num_clients: int) -> None:
        self.churn.validate(num_clients)


def churn(steps: int) -> list[Method]:
    """Ten of fifty clients train per round. Under churn, both strategies see the same crashes and returns."""

    def timed(kind: type[FederatedStrategy], **settings: Any) -> FederatedStrategy:
        clock = VirtualClock(LogNormal(0.1, 0.5), latency=LogNormal(0.05, 0.5), bandwidth=LogNormal(1.25e6, 0.5))
        return kind(local_steps=LOCAL_STEPS, clock=clock, **settings)

    methods = []
    for name, rates in (("no churn", RandomChurn(0.0, 0.1)), ("a third offline", RandomChurn(0.05, 0.1))):
        server = partial(timed, FedAvgStrategy, participation=OnlineSample(rates), weighting="uniform")
        nodes = partial(timed, MoDeSTStrategy, sample_size=COHORT, availability=rates)
        control = Method(f"FedAvg, {name}", server, 50, steps // LOCAL_STEPS)
        methods += [control, Method(f"MoDeST, {name}", nodes, 50, steps // LOCAL_STEPS, tuned_as=control)]
    return methods


@cache
def images(root: str) -> Splits:
    return VisionDataModule("fashion-mnist", root, val_fraction=1 / 12).datasets


def train(method: Method, root: str, seed: int, **tuned: float) -> dict[str, float]:
    """One run; the seed sets the partition, the initial model and the data order. A diverged run has accuracy 0."""
    seed_everything(seed, verbose=False)
    module = ImageClassifier("mlp", image_size=28, lr=tuned.pop("lr"), momentum=method.momentum)
    split = {"num_clients": method.clients, "partitioner": Dirichlet(ALPHA, balanced=True), "seed": seed}
    data = ClientDataModule(*images(root)[:3], batch_size=BATCH, eval_batch_size=5000, **split)
    strategy = method.strategy(
        num_clients=method.clients, seed=seed, rounds_per_epoch=method.rounds, clients_per_step=10, **tuned
    )
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=1, num_sanity_val_steps=0, **QUIET)
    try:
        trainer.fit(module, data)
    except RuntimeError as error:
        if "not finite" not in str(error):
            raise
        return {"val": 0.0, "test": 0.0}
    found = {"val": 100 * float(trainer.callback_metrics["val/acc"]), "MB": strategy.exchange.total_bytes / 1e6}
    if strategy.clock is not None:
        found["virtual seconds"] = strategy.clock.elapsed
    if seed != TUNING_SEED:
        metrics = trainer.test(module, data, verbose=False)[0]
        found["test"] = 100 * metrics["test/acc"]
        if "test/acc/clients_mean" in metrics:
            found["test of clients"] = 100 * metrics["test/acc/clients_mean"]
    return found


@cache
def tune(method: Method, root: str) -> dict[str, float]:
    @cache
    def accuracy(*point: tuple[str, float]) -> float:
        found = train(method, root, TUNING_SEED, **dict(point))["val"]
        print(f"{method.name} {dict(point)}: {found:.1f}", file=sys.stderr, flush=True)
        return found

    best = {"lr": LRS[0], **({"rho": method.rhos[0]} if method.rhos else {})}
    for name, values in (("lr", LRS), ("rho", method.rhos)):
        best = max([best | {name: value} for value in values] or [best], key=lambda point: accuracy(*point.items()))
    return best


def main() -> None:
    parts = {"gossip": gossip, "compression": compression, "churn": churn}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--root", default="/usr/share/datasets/fashion-mnist", help="folder of the published files")
    parser.add_argument("--steps", type=int, default=300, help="local steps, if a client trains in every round")
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    quieten()
    for method in itertools.chain(*(parts[part](args.steps) for part in args.parts)):
        best = tune(method.tuned_as or method, args.root)
        runs = [train(method, args.root, seed, **best) for seed in range(args.seeds)]
        columns = {name: [run[name] for run in runs if name in run] for name in runs[0] if name != "val"}
        cells = [f"{name} {mean(values):.1f} ± {stdev(values):.1f}" for name, values in columns.items()]
        print(f"| {method.name} | {best} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
