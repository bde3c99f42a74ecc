"""A diffusion teacher, its f-distill and ECT students, and consistency training on Fashion-MNIST.

    python -m benchmarks.diffusion.fashion_mnist --out runs/fashion

Training and evaluation resume from the folder. Evaluation compares the samples of the models there with training
images, in the features of a LeNet, and writes results.json and each model's first 100 samples, one class per column.
Other arguments, such as --trainer.max_epochs=1, override the configs.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, pixel_shuffle, pixel_unshuffle

from benchmarks.papers.runs import print_header, print_row
from benchmarks.quiet import quieten
from lightning_fed.callbacks.generators.generative_metrics import Comparison
from lightning_fed.cli import FederatedCLI
from lightning_fed.cli.sample import load_module, save_grid
from lightning_fed.data import VisionDataModule
from lightning_fed.modules.networks import lenet

CONFIGS = Path(__file__).parents[2] / "configs" / "reproductions"
DISTILL = ["--model.teacher={out}/teacher.ckpt", "--trainer.max_epochs=2"]
# Stages that train another stage's config with these options.
VARIANTS = {
    "f_distill_seed_1": ("f_distill", ["--seed_everything=1"]),
    "distill_doubling": ("ect", [*DISTILL, "--model.pairs={name: doubling, smallest: 10, largest: 20, mean: -0.4}"]),
    "distill_fixed": ("ect", [*DISTILL, "--model.pairs={name: fixed, levels: 12}"]),
}
STAGES = ("teacher", "f_distill", "ect", "consistency", *VARIANTS, "evaluate")
# Model, solver, steps and network evaluations. Heun's method is poor in few steps, so Euler's is shown too.
ROWS = (
    ("teacher", "heun", 18, 35),
    ("teacher", "heun", 5, 9),
    ("teacher", "euler", 9, 9),
    ("teacher", "euler", 1, 1),
    ("f_distill", None, 1, 1),
    ("f_distill_seed_1", None, 1, 1),
    ("ect", None, 1, 1),
    ("ect", None, 2, 2),
    ("distill_doubling", None, 1, 1),
    ("distill_fixed", None, 1, 1),
    ("consistency", None, 1, 1),
    ("consistency", None, 2, 2),
)
COLUMNS = ("frechet_distance", "classes", "class_accuracy", "precision", "recall")
CLASSES, SEEDS, REFERENCE_SIZE, BATCH_SIZE = 10, 3, 5000, 50


class UnshuffledImages(VisionDataModule):
    """Turns each 2 x 2 block of pixels into channels, which loses nothing and makes a U-Net several times cheaper."""

    def on_before_batch_transfer(self, batch: Any, dataloader_idx: int) -> tuple[Tensor, Tensor]:
        return pixel_unshuffle(batch[0], 2), batch[1]


def train(stage: str, out: Path, root: str, overrides: Sequence[str]) -> None:
    config, options = VARIANTS.get(stage, (stage, []))
    arguments = [f"--config={CONFIGS}/fashion_{config}.yaml", f"--data.root={root}"]
    arguments += [f"--trainer.logger.name={stage}", f"--trainer.callbacks.filename={stage}"]
    arguments += [option.replace("{out}", str(out)) for option in options]
    arguments += [f"--trainer.logger.save_dir={out}", f"--trainer.callbacks.dirpath={out}"]
    arguments += ["--trainer.enable_progress_bar=false", "--trainer.enable_model_summary=false"]
    if option := {"f_distill": "teacher", "ect": "network"}.get(config):
        arguments.append(f"--model.{option}={out}/teacher.ckpt")
    cli, checkpoint = FederatedCLI([*arguments, *overrides], run=False), out / f"{stage}.ckpt"
    cli.trainer.fit(cli.model, datamodule=cli.datamodule, ckpt_path=checkpoint if checkpoint.exists() else None)


def trained_classifier(images: Tensor, labels: Tensor, epochs: int = 4) -> nn.Module:
    torch.manual_seed(0)
    network = lenet()
    batches = [batch for _ in range(epochs) for batch in torch.randperm(len(images)).split(128)]
    optimizer = torch.optim.Adam(network.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 5e-3, total_steps=len(batches))
    for batch in batches:
        optimizer.zero_grad()
        cross_entropy(network((images[batch] + 1) / 2), labels[batch]).backward()
        optimizer.step()
        schedule.step()
    return network


def interleaved(images: Tensor, labels: Tensor) -> Tensor:
    """A balanced dataset in the order of generated samples: classes 0, 1, ..., 9, 0, 1, ..."""
    return torch.stack([images[labels == label] for label in range(CLASSES)], dim=1).flatten(0, 1)


def sample_sets(checkpoint: Path, solver: str | None, steps: int, count: int, num: int) -> list[Tensor]:
    """Independent sets of images."""
    module, sets = load_module(checkpoint), []
    if solver:
        module.sampler = solver
    for seed in range(count):
        sizes = {start: min(BATCH_SIZE, num - start) for start in range(0, num, BATCH_SIZE)}
        batches = [module.sample(size, steps=steps, seed=seed * num + start) for start, size in sizes.items()]
        sets.append(pixel_shuffle(torch.cat(batches), 2))
    return sets


def evaluate(out: Path, root: str, num: int) -> None:
    data = VisionDataModule("fashion-mnist", root, num_clients=1, val_fraction=0.0, pixels="symmetric").splits()
    classifier = trained_classifier(*data.train[:])
    measures = "frechet_distance", "precision_recall", "mode_coverage"
    comparison = Comparison(measures, classifier.features, classifier, lambda: False)
    comparison.add(interleaved(*data.train[:])[:REFERENCE_SIZE], None, real=True)
    file = out / "results.json"
    earlier, written_at = (json.loads(file.read_text()), file.stat().st_mtime) if file.exists() else ([], 0.0)

    def measure(name: str, evaluations: int, sets: Sequence[Tensor]) -> dict[str, Any]:
        save_grid(sets[0][: CLASSES**2], out / f"{name}_{evaluations}.png")
        results = []
        for images in sets:
            comparison.add(images, torch.arange(len(images)) % CLASSES, real=False)
            result = comparison.compute()
            results.append(result | {"classes": round(CLASSES * result["mode_coverage"])})
        columns = {column: [result[column] for result in results] for column in COLUMNS}
        return {"model": name, "evaluations": evaluations, "samples": num, **columns}

    rows = [measure("real", 0, interleaved(*data.test[:]).split(num)[:SEEDS])]
    known = {(row["model"], row["evaluations"], row["samples"]): row for row in earlier}
    for stage, solver, steps, evaluations in ROWS:
        name, checkpoint = f"{stage}_{solver}" if solver else stage, out / f"{stage}.ckpt"
        if checkpoint.exists():
            row = known.get((name, evaluations, num)) if checkpoint.stat().st_mtime < written_at else None
            count = SEEDS if evaluations <= 2 else 1  # the others are expensive
            rows.append(row or measure(name, evaluations, sample_sets(checkpoint, solver, steps, count, num)))
        file.write_text(json.dumps(rows, indent=1))
    print_table(rows)


def print_table(rows: Sequence[dict[str, Any]]) -> None:
    print_header("Model", "Evaluations", *(column.replace("_", " ").capitalize() for column in COLUMNS))
    for row in rows:
        distances, *others = (row[column] for column in COLUMNS)
        distance = f"{mean(distances):.3g}" + (f" ± {stdev(distances):.1g}" if distances[1:] else "")
        print_row(row["model"], row["evaluations"] or "", distance, *(f"{mean(each):.2g}" for each in others))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES)
    parser.add_argument("--out", type=Path, default=Path("runs/fashion"))
    parser.add_argument("--root", default="/usr/share/datasets/fashion-mnist")
    parser.add_argument("--per-class", type=int, default=200, help="samples of each class in a set")
    options, overrides = parser.parse_known_args(arguments)
    for stage in options.stages:
        start = time.process_time()
        if stage == "evaluate":
            evaluate(options.out, options.root, CLASSES * options.per_class)
        else:
            train(stage, options.out, options.root, overrides)
        print(f"{stage}: {time.process_time() - start:.0f} CPU seconds", flush=True)


if __name__ == "__main__":
    quieten()
    main()
