"""Test accuracy of EControl as it is shipped, beside its relatives: do `eta` and `h0` cost accuracy, or the method?

Ten clients with one or two classes each (two shards of the sorted training images) train one multilayer perceptron: one
message a client and step about a minibatch of 16, plain SGD, the same learning rate for all methods. 1,197 digits, or
4,000 images of MNIST in a quarter of their pixels. What METHODS does not name is the package's default: the largest 1 %
of the entries, eta = 0.03 = 3 delta, h0 = "compressed". A seed decides partition, initialization and shuffling, alike
for all methods.
"""

from __future__ import annotations

import argparse
import time
from statistics import mean, stdev
from typing import Any

from lightning.pytorch import Trainer, seed_everything
from torch import nn

from benchmarks.accuracy.robust import DATA
from benchmarks.quiet import QUIET, quieten
from lightning_fed import EControlStrategy
from lightning_fed.compression import Identity, Layer, Quantize, ScaledSign, TopK
from lightning_fed.modules import ImageClassifier
from lightning_fed.modules.networks import MLP
from lightning_fed.partition import Shards

CLIENTS, BATCH = 10, 16

METHODS: dict[str, dict[str, Any]] = {
    "uncompressed": {"error_feedback": "none", "compressor": Identity()},
    "EControl": {},
    "EControl, eta=delta": {"eta": "delta"},
    "EControl, h0=zero": {"h0": "zero"},
    "EControl, h0=exact": {"h0": "exact"},
    "EF": {"error_feedback": "ef"},
    "EF21": {"error_feedback": "ef21"},
    "no error feedback": {"error_feedback": "none"},
    "EControl, ScaledSign": {"compressor": ScaledSign()},
    "EControl, Quantize(4)": {"compressor": Quantize(4)},
}


def train(data_set: str, method: str, lr: float, steps: int, seed: int) -> tuple[float, float]:
    """Test accuracy in percent, and megabytes that each client has sent."""
    seed_everything(seed, verbose=False)
    make_data, image_size = DATA[data_set]
    data = make_data(num_clients=CLIENTS, partitioner=Shards(2), batch_size=BATCH, seed=seed)
    module = ImageClassifier(MLP(image_size=image_size), lr=lr)
    settings: dict[str, Any] = {"num_clients": CLIENTS, "rounds_per_epoch": steps, "seed": seed, **METHODS[method]}
    if settings.get("eta") == "delta":
        row = nn.utils.parameters_to_vector(module.parameters()).detach().unsqueeze(0)
        settings["eta"] = TopK(0.01).bind([Layer("row", row[0].shape)], row).delta
    strategy = EControlStrategy(clients_per_step=CLIENTS, **settings)
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=1, limit_val_batches=0, **QUIET)
    trainer.fit(module, data)
    megabytes = float(strategy.exchange.sent_bytes.mean()) / 1e6
    return 100 * trainer.test(module, data, verbose=False)[0]["test/acc"], megabytes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--seeds", type=int, default=5, help="runs of each row, at least 2")
    parser.add_argument("--data", nargs="+", choices=DATA, default=list(DATA))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS), metavar="METHOD")
    args = parser.parse_args()
    quieten()
    began = time.process_time()
    print("| data | method | test accuracy, % | each seed's | minus the first row | MB sent |\n" + "|---" * 6 + "|")
    for data_set in args.data:
        first: list[float] = []
        for method in args.methods:
            runs = [train(data_set, method, args.lr, args.steps, seed) for seed in range(args.seeds)]
            accuracies = [accuracy for accuracy, _ in runs]
            first = first or accuracies
            differences = [accuracy - base for accuracy, base in zip(accuracies, first)]
            each = ", ".join(f"{accuracy:.1f}" for accuracy in accuracies)
            cells = [data_set, method, shown(accuracies), each, shown(differences), f"{runs[0][1]:.2f}"]
            print(f"| {' | '.join(cells)} |", flush=True)
    print(f"\n{time.process_time() - began:.0f} CPU s")


def shown(values: list[float]) -> str:
    """Mean and standard deviation over the seeds."""
    return f"{mean(values):.1f} ± {stdev(values):.1f}"


if __name__ == "__main__":
    main()
