"""One-step generators of handwritten digits, and which modes of a mixture a divergence covers.

digits: a diffusion model (the teacher), f-distill and continuous consistency distillation (sCM) from it, and without
it consistency training, a rectified flow and a mean flow, all on scikit-learn's digits (8x8, the 1,197 training images)
with a U-Net of 0.63 M parameters. 1,500 samples of each are compared with the training images: Frechet distance on
pixels in [-1, 1], precision and recall with 3 neighbours, and the share of the ten digits that a classifier finds among
the samples. Times are CPU seconds of training.

conditional: the same of networks that are told the digit, and under guidance (``--scale``); the last column is the
share of samples that the classifier takes for the digit that was asked for. Teachers of f-distill are guided at small
noise levels only (``--guided-below``). It draws a picture, docs/images/conditional_digits.png.

coverage: everything learned but the teacher, the exact score of two modes on a line; the student is b + a z and starts
near one of them. It draws docs/images/distillation.png.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from time import process_time
from typing import Any, NamedTuple

import peft
import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, RandomSampler, TensorDataset
from torchmetrics.image.fid import FrechetInceptionDistance

from benchmarks.quiet import QUIET, quieten
from lightning_fed.data import DigitsDataModule
from lightning_fed.metrics import DigitsFeatures, ModeCoverage, PixelFeatures, PrecisionRecall
from lightning_fed.modules import (
    ConsistencyTraining,
    ContinuousConsistencyTraining,
    DiffusionModule,
    DiffusionTraining,
    FDistill,
    GuidanceDistillation,
    MeanFlow,
)
from lightning_fed.modules.diffusion import Guidance
from lightning_fed.modules.diffusion.denoisers.sampling import sampling_sigmas

NETWORK = {
    "_class_name": "UNet2DModel",
    "sample_size": 8,
    "in_channels": 1,
    "out_channels": 1,
    "layers_per_block": 1,
    "down_block_types": ["DownBlock2D", "DownBlock2D"],
    "up_block_types": ["UpBlock2D", "UpBlock2D"],
    "norm_num_groups": 8,
    "add_attention": False,
}
SAMPLES, BATCH = 1500, 64
# Found with one seed on the teacher of seed 0; the rest are defaults.
STUDENT: dict[str, Any] = {"optimizers": {"lr": 3e-4}, "ema_decay": 0.98}
PAIRS = {"name": "doubling", "smallest": 10, "largest": 160}
MODELS = ("teacher", "iCT", "f-distill", "LoRA", "AGD", "sCM", "flow", "mean flow")
DIVERGENCES = ("reverse_kl", "jensen_shannon", "forward_kl")


class Quality(NamedTuple):
    """Of samples, against the training images."""

    frechet: float
    precision: float
    recall: float
    coverage: float
    accuracy: float


def quality(samples: Tensor, real: Tensor) -> Quality:
    """Of images in [-1, 1], as they are; the classifier of digits sees them clamped and in [0, 1].

    The accuracy is that of samples whose digits were asked for in turn.
    """
    frechet = FrechetInceptionDistance(feature=PixelFeatures(64), normalize=True, input_img_size=(1, 8, 8))
    frechet.set_dtype(torch.float64)
    classifier = DigitsFeatures().classifier
    manifolds, digits = PrecisionRecall(), ModeCoverage(classifier, num_modes=10)
    for images, is_real in ((real, True), (samples, False)):
        frechet.update(images.double(), real=is_real)
        manifolds.update(images, real=is_real)
        digits.update((images / 2 + 0.5).clamp(0, 1), real=is_real)
    found = manifolds.compute()
    with torch.no_grad():
        said = classifier((samples / 2 + 0.5).clamp(0, 1)).argmax(dim=1)
    return Quality(
        float(frechet.compute()),
        float(found["precision"]),
        float(found["recall"]),
        float(digits.compute()["coverage"]),
        float((said == torch.arange(len(said)) % 10).float().mean()),
    )


def fit(module: LightningModule, data: Dataset[Any], steps: int, batch_size: int = BATCH) -> float:
    """Train for so many batches; the CPU seconds that it took."""
    sampler = RandomSampler(data, replacement=True, num_samples=steps * batch_size)  # type: ignore[arg-type]
    trainer = Trainer(
        accelerator="cpu",
        devices=1,
        max_epochs=1,
        **QUIET,
    )
    if isinstance(module, FDistill):
        module.to(memory_format=torch.channels_last)  # its convolutions take a third less time
    start = process_time()
    trainer.fit(module, DataLoader(data, batch_size, sampler=sampler))
    return process_time() - start


def fit_once(teacher: DiffusionTraining, data: Dataset[Any], file: Path) -> float:
    """Train a teacher, unless an earlier run has left it in the file; the CPU seconds that its training took."""
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save((fit(teacher, data, 2500), teacher.state_dict()), file)
    seconds, weights = torch.load(file)
    teacher.load_state_dict(weights)
    return seconds


def training_images(seed: int) -> tuple[Tensor, Tensor]:
    """And their labels: those of DigitsDataModule for seed 0, equally many others for another."""
    splits = DigitsDataModule(num_clients=1, pixels="symmetric").datasets
    real, labels = splits.train.tensors  # type: ignore[attr-defined]
    if not seed:
        return real, labels
    parts = [part.tensors for part in (splits.train, splits.val, splits.test)]  # type: ignore[attr-defined]
    images, digits = (torch.cat(tensors) for tensors in zip(*parts))
    chosen = torch.randperm(len(images), generator=torch.Generator().manual_seed(seed))[: len(real)]
    return images[chosen], digits[chosen]


def digits(seed: int, options: argparse.Namespace) -> dict[str, Tensor]:
    """Train each of the models once, and the teachers that they need; print a row for each way to sample.

    Returns:
        the samples, by the names of rows.
    """
    teacher_seed = seed if options.teacher_seed is None else options.teacher_seed
    real, labels = training_images(teacher_seed)
    told = options.part == "conditional"
    data = TensorDataset(real, labels) if told else TensorDataset(real)
    plain: dict[str, Any] = {**NETWORK, "block_out_channels": options.channels}
    network = {**plain, "num_class_embeds": 11} if told else plain  # ten digits, and none
    dropped: dict[str, Any] = {"label_dropout": 0.1} if told else {}
    guided: dict[str, Any] = {"guidance": {"name": "cfg", "scale": options.scale}} if told else {}
    below = {"guidance": {**guided["guidance"], "interval": (0.0, options.guided_below)}} if told else {}
    usual: dict[str, Any] = {"lr": 1e-3, "ema_decay": 0.999}
    drawn = {"training images": torch.stack([real[labels == digit][:2] for digit in range(10)], dim=1).flatten(0, 1)}

    def row(name: str, module: DiffusionModule, steps: int, seconds: float, evaluations: int) -> None:
        samples = module.sample(SAMPLES, steps=steps, seed=1)
        drawn[f"{name}, {evaluations} evaluation{'s'[: evaluations > 1]}"] = samples
        found = quality(samples, real)
        numbers = f"{found.frechet:.3f} | {found.precision:.2f} | {found.recall:.2f}"
        last = found.accuracy if told else found.coverage
        print(f"| {name} | {seed} | {evaluations} | {seconds:.0f} | {numbers} | {last:.0%} |", flush=True)

    def rows(name: str, module: DiffusionModule, seconds: float, *steps_of_sampling: int) -> None:
        for steps in steps_of_sampling:
            evaluations = 2 * steps - 1 if isinstance(module, DiffusionTraining) else steps
            if isinstance(module, DiffusionTraining) and told:
                row(f"{name}, guided", module, steps, seconds, 2 * evaluations)
                module.guidance = Guidance.of(below["guidance"], "guidance")
                levels = sampling_sigmas(module.generator, steps)[:-1]
                twice = sum(sigma <= options.guided_below for sigma in [*levels, *levels[1:]])
                row(f"{name}, guided below {options.guided_below:g}", module, steps, seconds, evaluations + twice)
                module.guidance = None
            row(name, module, steps, seconds, evaluations)
        seed_everything(seed, verbose=False)

    def train(name: str, module: DiffusionModule, batches: int, *steps_of_sampling: int, size: int = BATCH) -> None:
        rows(name, module, fit(module, data, batches, size), *steps_of_sampling)

    @cache
    def teacher(parametrisation: Any) -> DiffusionTraining:
        seed_everything(teacher_seed, verbose=False)
        module = DiffusionTraining(
            network, sigma_data=0.75, parametrisation=parametrisation, **dropped, **guided, **usual
        )
        seconds = fit_once(module, data, options.teachers / f"{options.part}-{parametrisation}-{teacher_seed}.pt")
        steps = ([18] if told else [18, 5, 1]) if "teacher" in options.models else []
        rows(f"teacher ({parametrisation})", module, seconds, *steps)
        return module

    seed_everything(seed, verbose=False)
    if "teacher" in options.models:
        teacher("consistency")
    for steps, divergence in itertools.product(options.steps, options.divergences):
        if "f-distill" in options.models:
            further = {"sampling_steps": steps, "divergence": divergence, "match": options.match}
            student = FDistill(teacher("consistency").generator, **further, **below, **STUDENT)
            train(f"f-distill, {divergence}", student, 400 * student.student_every, *range(1, steps + 1))
    if "LoRA" in options.models:
        adapter = peft.LoraConfig(r=8, target_modules=["conv1", "conv2"])
        adapted = peft.get_peft_model(teacher("consistency").generator.copy(boundary=True).network, adapter)  # type: ignore[arg-type]
        settings = {**STUDENT, "optimizers": {"lr": 3e-3, "fake_lr": 3e-4, "discriminator_lr": 3e-4}}
        student = FDistill(teacher("consistency").generator, adapted, divergence="jensen_shannon", **below, **settings)
        train("f-distill, jensen_shannon, adapter alone", student, 400 * student.student_every, 1)
    if "AGD" in options.models and told:
        one_evaluation = GuidanceDistillation(teacher("consistency").generator, **guided, lr=3e-4, ema_decay=0.99)
        train("teacher, guidance distilled", one_evaluation, 500, 18, size=4)  # with 18 points of each
    if "sCM" in options.models:
        # Its derivatives need the time of EDM, and its start is the teacher.
        student = ContinuousConsistencyTraining(
            teacher=teacher("edm").generator, warmup_steps=1000, lr=3e-4, ema_decay=0.99, **guided
        )
        train("sCM", student, 2000, 1, 2)
    if "iCT" in options.models:
        own = {**plain, "num_class_embeds": 10} if told else plain
        # Images of 64 numbers are gone in less noise than the papers' 80.
        train("iCT", ConsistencyTraining(own, sigma_data=0.75, sigma_max=10.0, pairs=PAIRS, **usual), 3000, 1, 2)
    if "flow" in options.models:
        flow = DiffusionTraining(network, parametrisation="flow", **dropped, **guided, **usual)
        train("rectified flow", flow, 2500, 18)
    if "mean flow" in options.models:
        scale = {"guidance_scale": options.scale} if told else {}
        train("mean flow", MeanFlow(network, **dropped, **scale, **usual), 3000, 1, 2)
    return drawn


def draw(drawn: dict[str, Tensor], picture: Path) -> None:
    """Two samples of each digit, a row for each generator."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 0.42 * len(drawn)), layout="constrained")
    for axes, (name, images) in zip(figure.subplots(len(drawn), 1, squeeze=False)[:, 0], drawn.items()):
        axes.imshow(torch.cat([*images[:20, 0]], dim=1), cmap="gray", vmin=-1, vmax=1)
        axes.set_ylabel(name, rotation=0, ha="right", va="center", fontsize=8)
        axes.set(xticks=[], yticks=[])
        axes.spines[:].set_visible(False)
    save(figure, picture)


def save(figure: Any, picture: Path) -> None:
    picture.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(picture, dpi=150)


class Curve(NamedTuple):
    """Where a student has settled: ``b + a z``."""

    divergence: str
    weight: str
    b: float
    a: float


def settle(divergence: str, weight: str, seed: int) -> Curve:
    """Distil two modes into a normal student, 1,500 turns."""
    from line_distributions import AffineStudent, ExactTeacher, LineNetwork, Mixture

    seed_everything(seed, verbose=False)
    module = FDistill(
        ExactTeacher(Mixture()),
        student=AffineStudent(1.2, 0.6),
        fake_score=LineNetwork(denoises=True, width=32),
        discriminator=LineNetwork(denoises=False, width=32),
        divergence=divergence,
        objective={"name": "vsd", "weight": weight},
        sigma_min=0.05,
        sigma_max=5.0,
        sigma_data=2.0,
        gan={"weight": 0.0},
        optimizers={"lr": 5e-3, "fake_lr": 2e-3, "discriminator_lr": 2e-3, "weight_decay": 0.0},
        ema_decay=None,
    )
    points = TensorDataset(Mixture().samples(100_000).view(-1, 1, 1, 1))
    fit(module, points, 1500 * module.student_every, batch_size=256)
    student: Any = module.denoiser.network
    curve = Curve(divergence, weight, float(student.b), float(student.a))
    print(f"| {divergence} | {weight} | {curve.b:.2f} | {curve.a:.2f} |", flush=True)
    return curve


def coverage(picture: Path) -> None:
    """Print and draw what students cover under three divergences and two weights of noise levels."""
    from line_distributions import Mixture, Normal
    from matplotlib.figure import Figure

    print("| divergence | weight of noise levels | b | a |")
    print("|---|---|---|---|")
    figure = Figure(figsize=(9, 4.6), layout="constrained")
    panels = figure.subplots(2, len(DIVERGENCES), sharex=True, sharey=True)
    x = torch.linspace(-6, 6, 400)
    for row, weight in zip(panels, ("score", "dmd")):
        for axes, divergence in zip(row, DIVERGENCES):
            curve = settle(divergence, weight, seed=0)
            student = Normal(torch.tensor(curve.b), torch.tensor(curve.a))
            axes.fill_between(x, Mixture().log_density(x).exp(), color="0.85", label="teacher")
            axes.plot(x, student.log_density(x).exp(), color="C0", label="student")
            axes.set_title(f"{divergence}, weight {weight}", fontsize=9)
            axes.spines[["top", "right"]].set_visible(False)
            axes.set_yticks([])
    panels[0][0].legend(frameon=False, fontsize=8)
    save(figure, picture)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["digits", "conditional", "coverage"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="of weights, noise and training images")
    parser.add_argument("--teacher-seed", type=int, help="of the teacher and the training images of all seeds")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--divergences", nargs="*", choices=DIVERGENCES, default=list(DIVERGENCES))
    parser.add_argument("--steps", type=int, nargs="+", default=[1], help="of students of f-distill")
    parser.add_argument("--match", choices=["final", "any"], help="which steps of these students are matched")
    parser.add_argument("--scale", type=float, default=2.0, help="of guidance, where the digit is told; 1 is none")
    parser.add_argument("--guided-below", type=float, default=1.0, help="noise levels with guidance in f-distill")
    parser.add_argument("--teachers", type=Path, help="a folder in which teachers are kept for later runs")
    parser.add_argument("--channels", type=int, nargs=2, default=[32, 64], help="of both levels of the U-Net")
    parser.add_argument("--images", type=Path, default=Path("docs/images"), help="the folder of the pictures")
    options = parser.parse_args()
    quieten()
    # The distributions on a line are those of the tests.
    sys.path.append(str(Path(__file__).parents[2] / "tests"))
    if options.part == "coverage":
        coverage(options.images / "distillation.png")
        return
    last = "right digit" if options.part == "conditional" else "digits covered"
    print(f"| model | seed | evaluations | CPU s | Frechet distance | precision | recall | {last} |")
    print("|---|---|---|---|---|---|---|---|")
    with TemporaryDirectory() as folder:
        options.teachers = options.teachers or Path(folder)
        drawn = [digits(seed, options) for seed in options.seeds]
    if options.part == "conditional":
        draw(drawn[0], options.images / "conditional_digits.png")


if __name__ == "__main__":
    main()
