"""Compares what a generator makes with real data while it trains, under any strategy.

Shapes: B = samples of a batch, C, H, W = channels, height and width of an image, d = numbers of a feature.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, get_args

import torch
from torch import Tensor, nn
from torchmetrics import MeanMetric, Metric
from torchmetrics.image.fid import FrechetInceptionDistance

from lightning_fed._lightning import Callback, LightningModule, Trainer, is_overridden, rank_zero_info, rank_zero_warn
from lightning_fed.callbacks.figures import figure_directory, new_figure, or_placeholder, save_figure, writes_files
from lightning_fed.callbacks.generators.drawn_samples import (
    diffusion_module,
    drawable_module,
    sampled_in_batches,
    speaks,
    warn_of_imbalance,
)
from lightning_fed.callbacks.generators.fronts import check_guidable, draw_fronts, guided
from lightning_fed.callbacks.geometry.feature_pass import is_elastic, samples_of, undisturbed
from lightning_fed.callbacks.geometry.neural_collapse import sums_over_ranks
from lightning_fed.callbacks.geometry.neural_collapse_plots import Curves, plot_measures
from lightning_fed.checks import (
    check_choice,
    check_counts,
    check_flags,
    check_kinds,
    check_names,
    check_numbers,
    check_paths,
    given,
)
from lightning_fed.data import GaussianMixtureDataModule
from lightning_fed.metrics import (
    DigitsFeatures,
    InceptionFeatures,
    KernelDistance,
    MaximumMeanDiscrepancy,
    Memorization,
    ModeCoverage,
    NearestMode,
    PixelFeatures,
    PrecisionRecall,
    SlicedWasserstein,
    VendiScore,
)
from lightning_fed.second_pass import transferred

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Measure = Literal[
    "frechet_distance", "kid", "sliced_wasserstein", "mmd", "precision_recall", "vendi", "memorized", "mode_coverage"
]

PANELS = (
    ("Distance from real samples", ("frechet_distance", "sliced_wasserstein"), True),
    ("Squared MMD", ("mmd", "kid"), False),
    ("Precision and recall", ("precision", "recall", "density", "coverage", "memorized"), False),
    ("Diversity (Vendi score)", ("vendi", "real_vendi"), False),
    ("Modes", ("mode_coverage", "mode_quality", "mode_total_variation", "class_accuracy"), False),
)


class GenerativeMetrics(Callback):
    """Generates samples with a fixed seed after an epoch, and compares them with the training or validation set.

    Logged for all loggers, and for ``ModelCheckpoint`` with ``save_on_train_epoch_end=True`` (and the same
    ``every_n_epochs``):

    * ``gen/frechet_distance``: torchmetrics' FID, with features of your choice;
    * ``gen/kid`` and ``gen/mmd`` (squared, unbiased, so they may be negative), ``gen/sliced_wasserstein``;
    * ``gen/precision``, ``gen/recall``, ``gen/density``, ``gen/coverage``;
    * ``gen/vendi`` and ``gen/real_vendi``: the effective number of distinct samples, see
      :class:`~lightning_fed.metrics.VendiScore`;
    * ``gen/memorized``: the fraction of samples that nearly duplicate a real one (use the training set);
    * ``gen/class_accuracy``: the fraction of samples that the classifier assigns to the requested class, if there is a
      classifier and the network is class-conditional;
    * ``gen/mode_coverage``, ``gen/mode_total_variation``, if the data are a
      :class:`~lightning_fed.data.GaussianMixtureDataModule`, then with ``gen/mode_quality`` (fraction of samples within
      3 standard deviations of a mode), or there is a classifier.

    All metrics depend on the sample sizes, so use a comparison of two real sets as the baseline. See
    :mod:`lightning_fed.metrics`. Measuring does not affect training. Federated training samples from the global
    (consensus) model. Ranks share the work; a sample counts once. Real samples are read at the first measurement of a
    fit, and their features kept. When training ends, rank zero saves ``curves.png``; Weights & Biases and TensorBoard
    also receive it. In ``fast_dev_run`` one batch of each set is compared.

    Args:
        every_n_epochs: number of epochs between measurements.
        num: total number of generated samples over all ranks.
        steps: number of sampling steps. None uses the module's default.
        seed: random seed of the noise.
        data: ``"train"``, the training set, as papers do, or ``"val"``, the (first) validation loader's dataset.
        max_batches: maximum number of batches of real samples on each rank, spread evenly over the dataset; None for
            all samples.
        batch_size: batch size for real and generated samples. Which samples are generated depends on it, but not on the
            number of ranks.
        measures: metrics to compute, from ``"frechet_distance"``, ``"kid"``, ``"sliced_wasserstein"``, ``"mmd"``,
            ``"precision_recall"``, ``"vendi"``, ``"memorized"`` and ``"mode_coverage"``; None for all available ones.
        extractor: feature extractor. ``"pixels"``: samples as they are, in [-1, 1], not clamped. ``"digits"``:
            :class:`~lightning_fed.metrics.DigitsFeatures`. ``"inception"``:
            :class:`~lightning_fed.metrics.InceptionFeatures`, for the standard FID. Or a module from images in [0, 1]
            (clamped) to features ``[B, d]``, such as :class:`~lightning_fed.metrics.TimmFeatures`.
        classifier: for mode coverage, a module from images in [0, 1] to logits ``[B, classes]``. None uses that of
            ``"digits"`` features, or the modes of a mixture, if there is one of these.
        scales: classifier-free guidance scales to compare, such as ``(1, 1.5, 2, 4)``. ``fronts.png`` shows their
            trade-off between fidelity, class accuracy and diversity. Each scale costs another measurement.
        prefix: prefix of the logged metric names. Each instance needs its own.
        directory: output directory for the plots; by default ``generative_metrics`` in the logger's directory, or in
            the Trainer's ``default_root_dir`` if there is no logger. If instances share it, all but the last use the
            subfolder ``prefix``.
        plots: whether to save plots.

    Raises:
        ValueError: if an argument is out of range or unknown; at the start of the fit, if the module is not a diffusion
            module, ``scales`` is set and it cannot be guided, or mode coverage is requested without a classifier or
            mixture; at the first measurement, if an extractor gives no vectors, or there are too few samples.
    """

    def __init__(
        self,
        every_n_epochs: int = 1,
        num: int = 1000,
        steps: int | None = None,
        seed: int = 0,
        data: Literal["train", "val"] = "train",
        max_batches: int | None = None,
        batch_size: int = 250,
        measures: Sequence[Measure] | None = None,
        # Names first: the CLI tries types in order.
        extractor: Literal["pixels", "digits", "inception"] | nn.Module = "pixels",
        classifier: nn.Module | None = None,
        scales: Sequence[float] = (),
        prefix: str = "gen",
        directory: str | None = None,
        plots: bool = True,
    ) -> None:
        check_counts(every_n_epochs=every_n_epochs, num=num, batch_size=batch_size)
        check_counts(**given(steps=steps, max_batches=max_batches))
        check_counts(0, seed=seed)
        check_choice("data", data, "train", "val")
        if not isinstance(extractor, nn.Module) and extractor not in ("pixels", "digits", "inception"):
            raise ValueError(f"extractor={extractor!r} is unknown: use 'pixels', 'digits', 'inception' or a module.")
        check_kinds(nn.Module, **given(classifier=classifier))
        check_names(prefix=prefix)
        check_paths(**given(directory=directory))
        check_flags(plots=plots)
        check_kinds((list, tuple), **given(measures=measures))
        if measures is not None and (not measures or set(measures) - set(get_args(Measure))):
            raise ValueError(f"measures={measures}: choose one or more of {', '.join(get_args(Measure))}.")
        if max_batches is not None and "memorized" in (measures or get_args(Measure)):
            rank_zero_warn("'memorized' misses copies of samples outside max_batches. Set it to None to find all.")
        if num < 2 and "frechet_distance" in (measures or get_args(Measure)):
            raise ValueError(
                f"num={num}: 'frechet_distance' cannot estimate a covariance from one sample. Set num to at least 2."
            )
        self.every_n_epochs, self.num, self.steps, self.seed = every_n_epochs, num, steps, seed
        self.data, self.max_batches, self.batch_size = data, max_batches, batch_size
        self.measures = None if measures is None else tuple(measures)
        check_kinds((list, tuple), scales=scales)
        for scale in scales:
            check_numbers("[0, inf)", scales=scale)
        if scales and "precision_recall" not in (self.measures or get_args(Measure)):
            raise ValueError(
                f"scales={scales} are compared by precision and recall: add 'precision_recall' to measures."
            )
        self.extractor, self.classifier, self.scales = extractor, classifier, tuple(scales)
        self.prefix, self.directory, self.plots = prefix, directory, plots
        # For each logged name without prefix, (epochs done, value).
        self.curves: Curves = {}
        # The last measures under each scale of guidance.
        self.fronts: dict[float, dict[str, float]] = {}
        self._comparison: Comparison | None = None
        self._images: Path | None = None

    @property
    def state_key(self) -> str:
        return self._generate_state_key(prefix=self.prefix)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        module = drawable_module(pl_module, self)
        if self.scales:
            check_guidable(module)
        if self.data == "val" and not is_overridden("validation_step", pl_module):
            raise ValueError(
                f"data='val' needs a validation loader, but Lightning sets up none for {type(pl_module).__name__}, "
                "since it has no validation_step: use data='train'."
            )
        known = (
            self.classifier is not None
            or self.extractor == "digits"
            or isinstance(self.extractor, DigitsFeatures)
            or isinstance(trainer.datamodule, GaussianMixtureDataModule)  # type: ignore[attr-defined]
        )
        if not known and "mode_coverage" in (self.measures or ()):
            raise ValueError(
                "measures has 'mode_coverage', but samples cannot be assigned to modes: pass classifier=, or train "
                "on a GaussianMixtureDataModule."
            )
        if self.extractor == "inception":  # now, so that a failed download costs no training
            self.extractor = InceptionFeatures()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        done = trainer.current_epoch
        kept = {name: [point for point in points if point[0] <= done] for name, points in self.curves.items()}
        self.curves = {name: points for name, points in kept.items() if points}
        self._comparison = self._images = None
        self.fronts = {}
        if self.plots and not trainer.fast_dev_run:  # type: ignore[attr-defined]
            self._images = figure_directory(trainer, "generative_metrics", self.directory)
            for other in trainer.callbacks:  # type: ignore[attr-defined]
                if isinstance(other, GenerativeMetrics) and other is not self and other._images == self._images:
                    other._images = self._images / other.prefix

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        done = trainer.current_epoch + 1
        if done % self.every_n_epochs or not speaks(trainer):
            return
        for name, value in self._measure(trainer, pl_module).items():
            self.curves.setdefault(name, []).append((done, value))
            # Ranks have the same value already; sync_dist keeps Lightning from asking for it.
            sync = not is_elastic(trainer)
            pl_module.log(f"{self.prefix}/{name}", value, on_step=False, on_epoch=True, sync_dist=sync)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._images is not None and writes_files(trainer) and self.curves:
            save_figure(trainer, self._images, f"{self.prefix}/curves", draw_curves(self.curves))
            if self.fronts:
                save_figure(trainer, self._images, f"{self.prefix}/fronts", draw_fronts(self.fronts))
            rank_zero_info(f"Plots of generative metrics: {self._images}")
        self._comparison = self._images = None

    def state_dict(self) -> dict[str, Any]:
        return {"curves": {name: list(points) for name, points in self.curves.items()}}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.curves = {name: list(points) for name, points in state_dict["curves"].items()}

    def _measure(self, trainer: Trainer, pl_module: LightningModule) -> dict[str, float]:
        """All measures of the module as it is now; a collective call."""
        module = diffusion_module(pl_module, self)
        is_trial = bool(trainer.fast_dev_run)  # type: ignore[attr-defined]
        samples = samples_of(trainer, self.data, self.batch_size, 1 if is_trial else self.max_batches)
        in_common = sums_over_ranks(trainer, samples)
        with undisturbed(trainer, pl_module):
            if self._comparison is None:
                self._comparison = self._new_comparison(trainer, partial(bool, in_common))
                labels: list[Any] = []
                for batch in islice(samples.batches, samples.limit):
                    batch = transferred(pl_module, batch)
                    self._comparison.add(batch if isinstance(batch, Tensor) else batch[0], None, real=True)
                    labels += batch[1:2] if module.generator.num_classes and isinstance(batch, list | tuple) else ()
                warn_of_imbalance(labels, module.generator.num_classes or 1)
                if not self._comparison.measured:
                    raise ValueError(f"data={self.data!r}: there is no batch to compare samples with.")
            num = min(self.num, self.batch_size) if is_trial else self.num
            share = (trainer.global_rank, trainer.world_size) if in_common else (0, 1)

            def measured(comparison: Comparison) -> dict[str, float]:
                for drawn in sampled_in_batches(trainer, module, num, self.batch_size, self.steps, self.seed, share):
                    comparison.add(*drawn, real=False)
                return comparison.compute(has_labels=module.generator.num_classes is not None)

            for scale in self.scales:
                with guided(module, scale):
                    self.fronts[scale] = measured(self._comparison)
            return measured(self._comparison)

    def _new_comparison(self, trainer: Trainer, available: Callable[[], bool]) -> Comparison:
        extractor = DigitsFeatures() if self.extractor == "digits" else self.extractor
        data = trainer.datamodule  # type: ignore[attr-defined]
        modes: nn.Module | None = self.classifier
        if modes is None and isinstance(extractor, DigitsFeatures):
            modes = extractor.classifier
        elif modes is None and isinstance(data, GaussianMixtureDataModule):
            modes = NearestMode(data.means, data.std)
        chosen = self.measures or get_args(Measure)
        return Comparison(chosen, extractor if isinstance(extractor, nn.Module) else None, modes, available)


class Comparison:
    """The metrics of one fit, fed with images in [-1, 1] of both sides.

    Args:
        measures: which.
        extractor: from images in [0, 1] to features; None: the samples themselves.
        modes: :class:`~lightning_fed.metrics.NearestMode`, or a classifier of images in [0, 1]; None without modes.
        available: whether ranks are to be added up.
    """

    def __init__(
        self,
        measures: Sequence[str],
        extractor: nn.Module | None,
        modes: nn.Module | None,
        available: Callable[[], bool],
    ) -> None:
        self.measures, self.extractor, self.modes = measures, extractor, modes
        self.settings: dict[str, Any] = {"distributed_available_fn": available}
        self.metrics: dict[str, Metric] = {}
        self.coverage: ModeCoverage | None = None
        self.accuracy = MeanMetric(**self.settings)
        self.measured = False

    @torch.no_grad()
    def add(self, images: Tensor, labels: Tensor | None, real: bool) -> None:
        """Add a batch ``[B, C, H, W]``, with the classes ``[B]`` that it was to have."""
        images = images.detach().float()
        unit = ((images + 1) / 2).clamp(0, 1)
        features = images.flatten(1) if self.extractor is None else evaluated(self.extractor, unit)
        if features.ndim != 2 or len(features) != len(images):
            raise ValueError(
                f"the extractor gives {list(features.shape)} for {len(images)} images, but must give vectors "
                f"[{len(images)}, d]: flatten or average feature maps in it."
            )
        if not self.measured:
            kinds = {name: kind for name, kind in self._kinds().items() if name in self.measures}
            self.metrics = {name: kind(features.shape[1]).to(features.device) for name, kind in kinds.items()}
            self.coverage = self._mode_coverage(unit)
            self.accuracy.to(features.device)
            self.measured = True
        for metric in self.metrics.values():
            metric.update(features, real=real)
        is_told = labels is not None and not isinstance(self.modes, NearestMode)
        if self.modes is None or (self.coverage is None and not is_told):
            return
        found = self.modes(images) if isinstance(self.modes, NearestMode) else evaluated(self.modes, unit)
        if self.coverage is not None:
            self.coverage.update(found, real=real)
        if labels is not None and is_told:
            self.accuracy.update(found.argmax(dim=1) == labels.to(found.device))

    def compute(self, has_labels: bool = False) -> dict[str, float]:
        """All measures; the generated samples are then forgotten, and the real ones are not."""
        found: dict[str, float] = {}
        for name, metric in self.metrics.items():
            result = metric.compute()
            results = result if isinstance(result, dict) else {name: result}
            found |= {key: float(value) for key, value in results.items()}
            metric.reset()
        if self.coverage is not None:
            result = self.coverage.compute()
            found["mode_coverage"] = float(result["coverage"])
            found["mode_total_variation"] = float(result["total_variation"])
            if isinstance(self.modes, NearestMode):
                found["mode_quality"] = float(result["inside"])
            self.coverage.reset()
        # A rank that drew no sample must join the others.
        if self.accuracy.update_called or (has_labels and not isinstance(self.modes, NearestMode | None)):
            found["class_accuracy"] = float(self.accuracy.compute())
            self.accuracy.reset()
        return found

    def _kinds(self) -> dict[str, Callable[[int], Metric]]:
        """For each measure, from d to its metric of features."""
        settings = self.settings
        return {
            "frechet_distance": lambda size: FrechetInceptionDistance(
                feature=PixelFeatures(size), normalize=True, reset_real_features=False, **settings
            ),
            "kid": lambda size: KernelDistance(reset_real=False, **settings),
            "sliced_wasserstein": lambda size: SlicedWasserstein(reset_real=False, **settings),
            "mmd": lambda size: MaximumMeanDiscrepancy(reset_real=False, **settings),
            "precision_recall": lambda size: PrecisionRecall(reset_real=False, **settings),
            "vendi": lambda size: VendiScore(reset_real=False, **settings),
            "memorized": lambda size: Memorization(reset_real=False, **settings),
        }

    def _mode_coverage(self, unit: Tensor) -> ModeCoverage | None:
        if self.modes is None or "mode_coverage" not in self.measures:
            return None
        modes = self.modes.to(unit.device)
        number = modes.num_modes if isinstance(modes, NearestMode) else evaluated(modes, unit[:1]).shape[1]
        return ModeCoverage(nn.Identity(), number, reset_real=False, **self.settings).to(unit.device)


def evaluated(network: nn.Module, images: Tensor) -> Tensor:
    """What a network gives in evaluation mode, float32.

    Raises:
        ValueError: if it gives something else than one tensor, alone or by name.
    """
    dtype = next((parameter.dtype for parameter in network.parameters()), images.dtype)
    found = network.to(images.device).eval()(images.to(dtype))
    results = [*found.values()] if isinstance(found, Mapping) else [found]
    if len(results) != 1 or not isinstance(results[0], Tensor):
        raise ValueError(
            f"{type(network).__name__} returned {type(found).__name__}, but must return one tensor of shape [batch, "
            "...]."
        )
    return results[0].float()


@or_placeholder
def draw_curves(curves: Curves) -> Figure:
    """A panel for each kind of measure that there is, over epochs."""
    shown = [panel for panel in PANELS if any(name in curves for name in panel[1])]
    figure = new_figure(10, 3.2 * -(-len(shown) // 2))
    for number, (title, names, logarithmic) in enumerate(shown):
        axes = figure.add_subplot(-(-len(shown) // 2), 2, number + 1)
        plot_measures(axes, curves, names, logarithmic)
        if any(value < 0 for name in names for _, value in curves.get(name, [])):
            axes.autoscale(axis="y")
        axes.set_title(title)
    return figure
