"""Local learning beside backpropagation: accuracy, time and memory of a ResNet with eight blocks on enlarged digits.

1,000 training images of scikit-learn's digits, and of MNIST, enlarged from 8x8 to 3x32x32, the others for the test
(797 and 4,000); a residual network of eight blocks with 8, 16 and 32 channels; SGD with learning rate 0.05, 0.8 times
as much after each epoch, momentum 0.9, weight decay 5e-4, batches of 64. Memory is what autograd has stored for
backward passes at once, at its peak, in one step; each storage counts once, weights do not. One thread, CPU.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Callable, Collection
from statistics import mean, stdev
from time import process_time
from typing import Any

import torch
from lightning.pytorch import Trainer, seed_everything
from timm.models.resnet import BasicBlock
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.extras.losses import DATA, Data
from benchmarks.quiet import QUIET, quieten
from lightning_fed.callbacks.figures import new_figure
from lightning_fed.modules import ImageClassifier, LocalLearning

BATCH = 64
BLOCKS = [(8, 8, 1), (8, 8, 1), (8, 8, 1), (8, 16, 2), (16, 16, 1), (16, 32, 2), (32, 32, 1), (32, 32, 1)]
METHODS: dict[str, dict[str, Any] | None] = {
    "backpropagation": None,
    '`"pool"`': {"auxiliary": "pool"},
    '`"augmented"` (AugLocal)': {"auxiliary": "augmented"},
    '`"momentum"` (MAN)': {"auxiliary": "momentum"},
}


class Saved:
    """A tensor that a backward pass waits for, counted while it does."""

    def __init__(self, tensor: Tensor, held: Counter[int], forget: Callable[[int], None]) -> None:
        self.tensor, self.storage, self._forget = tensor, tensor.untyped_storage().data_ptr(), forget
        held[self.storage] += 1

    def __del__(self) -> None:
        self._forget(self.storage)


def peak_of_saved(run: Callable[[], Any], weights: Collection[int] = ()) -> int:
    """The most bytes that autograd keeps at once for backward passes while something runs.

    Args:
        run: runs it.
        weights: addresses of storages that would be there anyway.
    """
    held: Counter[int] = Counter()
    now = peak = 0
    sizes: dict[int, int] = {}

    def forget(storage: int) -> None:
        nonlocal now
        held[storage] -= 1
        if not held[storage]:
            now -= sizes.pop(storage)

    def pack(tensor: Tensor) -> Saved:
        nonlocal now, peak
        saved = Saved(tensor, held, forget)
        if held[saved.storage] == 1:
            sizes[saved.storage] = 0 if saved.storage in weights else tensor.untyped_storage().nbytes()
            now += sizes[saved.storage]
            peak = max(peak, now)
        return saved

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda saved: saved.tensor):
        run()
    return peak


def residual_network() -> nn.Sequential:
    """The first block has the stem, the last one the classifier."""
    blocks: list[nn.Module] = []
    for before, after, stride in BLOCKS:
        shortcut = nn.Sequential(nn.Conv2d(before, after, 1, stride, bias=False), nn.BatchNorm2d(after))
        blocks.append(BasicBlock(before, after, stride, None if before == after else shortcut))
    stem = nn.Sequential(nn.Conv2d(3, 8, 3, padding=1, bias=False), nn.BatchNorm2d(8), nn.ReLU())
    head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))
    return nn.Sequential(nn.Sequential(stem, blocks[0]), *blocks[1:-1], nn.Sequential(blocks[-1], head))


def classifier(settings: dict[str, Any] | None, backward_each: bool = True) -> ImageClassifier:
    """A fresh one; of backpropagation if there are no settings."""
    rates: dict[str, Any] = {"lr": 0.05, "lr_decay_per_epoch": 0.8, "momentum": 0.9, "weight_decay": 5e-4}
    if settings is None:
        return ImageClassifier(residual_network(), **rates)
    return LocalLearning(model=residual_network(), backward_each=backward_each, **settings, **rates)


def enlarged(data: Any) -> TensorDataset:
    """Images of 3x32x32 from those of 8x8."""
    images, labels = (torch.stack([torch.as_tensor(sample[part]) for sample in data]) for part in (0, 1))
    large = nn.functional.interpolate(images.float().view(-1, 1, 8, 8), size=32, mode="bilinear")
    return TensorDataset(large.expand(-1, 3, -1, -1).contiguous(), labels)


def fit(module: ImageClassifier, train: TensorDataset, epochs: int) -> Trainer:
    trainer = Trainer(max_epochs=epochs, accelerator="cpu", devices=1, **QUIET)
    trainer.fit(module, DataLoader(train, BATCH, shuffle=True, drop_last=True))
    return trainer


def memory(settings: dict[str, Any] | None, backward_each: bool, train: TensorDataset) -> float:
    """The peak of one step, in MiB."""
    module = classifier(settings, backward_each)
    weights = {weight.untyped_storage().data_ptr() for weight in module.parameters()}
    one = TensorDataset(*train[:BATCH])
    return peak_of_saved(lambda: fit(module, one, epochs=1), weights) / 2**20


def accuracies(settings: dict[str, Any] | None, read: Data, seeds: int, epochs: int) -> tuple[list[float], float]:
    """On the test images, in percent; and the CPU seconds of a fit."""
    found, seconds = [], 0.0
    for seed in range(seeds):
        seed_everything(seed, verbose=False)
        train, test = map(enlarged, read(seed, 0.0))
        module, start = classifier(settings), process_time()
        trainer = fit(module, train, epochs)
        seconds += process_time() - start
        (result,) = trainer.test(module, DataLoader(test, 256), verbose=False)
        found.append(100 * result["test/acc"])
    return found, seconds / seeds


def draw(memories: dict[str, float], results: dict[str, dict[str, list[float]]], path: str) -> None:
    """Accuracy against memory; bars are a standard deviation over seeds to either side."""
    figure = new_figure(9, 3.4)
    for axes, (data, found) in zip(figure.subplots(1, len(results), squeeze=False).flat, results.items()):
        for name, values in found.items():
            spread = stdev(values) if len(values) > 1 else 0.0
            axes.errorbar(memories[name], mean(values), spread, fmt="o", capsize=3, label=name.replace("`", ""))
        axes.set(title=data, xlabel="memory, share of backpropagation's", ylabel="test accuracy, %", xlim=(0, 1.1))
        axes.grid(color="0.9")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", choices=list(DATA), nargs="+", default=list(DATA))
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--plot", help="file for a picture of accuracy against memory")
    options = parser.parse_args()
    quieten()
    train, _ = map(enlarged, DATA["digits"](0, 0.0))
    whole = memory(None, True, train)
    memories: dict[str, float] = {}
    print("| training | memory, MiB | of backpropagation's | in one backward pass |\n|---|---|---|---|")
    for name, settings in METHODS.items():
        each, together = (memory(settings, backward_each, train) for backward_each in (True, False))
        memories[name] = each / whole
        print(f"| {name} | {each:.1f} | {each / whole:.2f} | {together / whole:.2f} |", flush=True)
    results: dict[str, dict[str, list[float]]] = {data: {} for data in options.data}
    print("\n| data | training | test accuracy, % | lowest | CPU, s |\n|---|---|---|---|---|")
    for data, found in results.items():
        for name, settings in METHODS.items():
            found[name], seconds = accuracies(settings, DATA[data], options.seeds, options.epochs)
            spread = f" ± {stdev(found[name]):.1f}" if options.seeds > 1 else ""
            row = f"{mean(found[name]):.1f}{spread} | {min(found[name]):.1f} | {seconds:.0f}"
            print(f"| {data} | {name} | {row} |", flush=True)
    if options.plot:
        draw(memories, results, options.plot)


if __name__ == "__main__":
    main()
