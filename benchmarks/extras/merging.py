"""Merging models of the digits that ten clients have trained alone, for 10 epochs each.

Data are skewed, Dirichlet(0.3) over labels, or alike (IID). MLP, SGD with learning rate 0.05 and momentum 0.9, batches
of 16. Clients begin from the model of five rounds of FedAvg, from one random model, or each from a random model of its
own. Methods see the validation set (200 images), the table shows accuracies on the test set (400). The seed decides
shards, initialization and order. One thread, CPU.
"""

from __future__ import annotations

import argparse
import itertools
from time import process_time

import torch
from lightning.pytorch import Trainer, seed_everything
from torch import Tensor
from torch.nn.functional import one_hot
from torch.utils.data import DataLoader, Subset

from benchmarks.extras.losses import spread
from benchmarks.quiet import QUIET, quieten
from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.merging import (
    Judge,
    average,
    diwa,
    draw_models,
    ensemble_weights,
    greedy_soup,
    learned_soup,
    similarity,
)
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import IID, Dirichlet, Partitioner

CLIENTS, SHARED_ROUNDS, EPOCHS = 10, 5, 10
# From what clients begin, and who holds what.
COLUMNS: dict[str, tuple[str, Partitioner]] = {
    "FedAvg's model, skewed data": ("FedAvg", Dirichlet(0.3)),
    "FedAvg's model, data alike": ("FedAvg", IID()),
    "one random model, data alike": ("one", IID()),
    "ten random models, data alike": ("ten", IID()),
}
State = dict[str, Tensor]


def network() -> ImageClassifier:
    return ImageClassifier("mlp", lr=0.05, momentum=0.9)


def trained(start: State, data: DigitsDataModule | DataLoader, strategy: FedAvgStrategy | str, epochs: int) -> State:
    """The model after a training from ``start``."""
    module = network()
    module.load_state_dict(start)
    trainer = Trainer(strategy=strategy, max_epochs=epochs, limit_val_batches=0, accelerator="cpu", devices=1, **QUIET)
    trainer.fit(module, data)
    return dict(module.state_dict())


@torch.no_grad()
def probabilities(model: State, images: Tensor) -> Tensor:
    """Of each class, ``[B, 10]``."""
    module = network().eval()
    module.load_state_dict(model)
    return module(images).softmax(dim=1)


def alone(starts: list[State], data: DigitsDataModule) -> list[State]:
    """The models of clients that train on their shards without a federation."""
    shards = [Subset(data.datasets.train, shard.tolist()) for shard in data.train_dataset.client_indices]
    loaders = [DataLoader(shard, data.batch_size, shuffle=True) for shard in shards]
    return [trained(start, loader, "auto", EPOCHS) for start, loader in zip(starts, loaders)]


def accuracy_of(predicted: Tensor, data: DigitsDataModule) -> float:
    """Of probabilities ``[..., B, 10]`` for the test set."""
    return float((predicted.argmax(dim=-1) == data.datasets.test.tensors[1]).float().mean())


def accuracies(models: list[State], data: DigitsDataModule) -> dict[str, float]:
    """On the test set, by method."""
    (val_images, val_labels), images = data.datasets.val.tensors, data.datasets.test.tensors[0]
    judge = Judge(network(), data)
    said = torch.stack([probabilities(model, images) for model in models])
    weights = {
        "the best client's": {max(range(CLIENTS), key=lambda client: judge(models[client])): 1.0},
        "`uniform_soup`": None,
        "`greedy_soup`": greedy_soup(models, judge),
        "`learned_soup`": learned_soup(models, judge),
    }
    if similarity(*models[:2]) > 0.5:  # others it refuses
        weights["`diwa`"] = diwa(models, judge)
    w = ensemble_weights([probabilities(model, val_images) for model in models], one_hot(val_labels))
    predicted = {
        "a client's, on average": said,
        **{name: probabilities(average(models, each), images) for name, each in weights.items()},
        "all ten: mean of their probabilities": said.mean(dim=0),
        "all ten: `ensemble_weights`": torch.einsum("m,mbc->bc", torch.tensor([*w.values()]).float(), said),
    }
    return {name: accuracy_of(each, data) for name, each in predicted.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--picture", help="of the first clients")
    args = parser.parse_args()
    quieten()
    found: dict[str, dict[str, list[float]]] = {}
    alike: dict[str, list[float]] = {}
    for seed, (column, (start, partitioner)) in itertools.product(range(args.seeds), COLUMNS.items()):
        seed_everything(seed, verbose=False)
        data = DigitsDataModule(CLIENTS, partitioner, seed=seed)
        data.setup("fit")
        starts = [dict(network().state_dict()) for _ in range(CLIENTS)]
        if start != "ten":
            starts = CLIENTS * starts[:1]
        if start == "FedAvg":
            starts = CLIENTS * [trained(starts[0], data, FedAvgStrategy(num_clients=CLIENTS), SHARED_ROUNDS)]
        models = alone(starts, data)
        results = accuracies(models, data)
        if start == "FedAvg":
            together = trained(starts[0], data, FedAvgStrategy(num_clients=CLIENTS), EPOCHS)
            results["FedAvg goes on instead"] = accuracy_of(
                probabilities(together, data.datasets.test.tensors[0]), data
            )
        for name, accuracy in results.items():
            found.setdefault(name, {}).setdefault(column, []).append(accuracy)
        alike.setdefault(column, []).extend(similarity(models[0], model) for model in models[1:])
        if args.picture and len(alike) == 1 and not seed:
            draw_models(models, Judge(network(), data, "val/loss", "min")).savefig(args.picture, dpi=150)
    print(f"| clients begin from | {' | '.join(alike)} |")
    print("|---|" + "---|" * len(alike))
    for name, columns in found.items():
        print(f"| {name} | {' | '.join(spread(columns[start]) if start in columns else '' for start in alike)} |")
    print(f"| `similarity` | {' | '.join(f'{min(each):.2f} to {max(each):.2f}' for each in alike.values())} |")
    print(f"\n{process_time():.0f} s of one core")


if __name__ == "__main__":
    main()
