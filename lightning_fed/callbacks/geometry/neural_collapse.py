"""Follows neural collapse while a classifier trains, under any strategy and without a change to its module.

Shapes: B = samples of a batch, C = classes, K = classes that have samples, d = numbers of a feature.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from torch import Tensor, nn

from lightning_fed._lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_fed.callbacks.figures import figure_directory, save_figure, writes_files
from lightning_fed.callbacks.geometry.feature_pass import (
    FeatureTap,
    Pool,
    Samples,
    Seen,
    SplitBatch,
    as_consensus,
    check_not_private,
    federation_in,
    is_due,
    is_elastic,
    samples_of,
    training_loader,
    undisturbed,
    without_labels,
)
from lightning_fed.callbacks.geometry.neural_collapse_plots import (
    Curves,
    Snapshot,
    draw_curves,
    draw_depth,
    draw_gram,
    draw_means,
    draw_uniformity,
    snapshot_of,
)
from lightning_fed.callbacks.geometry.step_inputs import warn_unless_runnable
from lightning_fed.checks import (
    check_callables,
    check_choice,
    check_counts,
    check_flags,
    check_kinds,
    check_names,
    check_pairs,
    check_paths,
    given,
)
from lightning_fed.class_labels import per_class
from lightning_fed.federation.plan.sources.loaders import is_map_style
from lightning_fed.metrics import (
    ClassMoments,
    Moments,
    NearestCentreAgreement,
    WassersteinUniformity,
    collapse_measures,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class NeuralCollapseMonitor(Callback):
    """Measures neural collapse (NC1 to NC4) in a separate pass over the data, and plots it after training.

    The pass runs at the end of an epoch in evaluation mode, because dropout, batch statistics and changing weights
    distort the metrics, often tenfold. It does not affect training. In federated training the consensus model is
    measured, on the samples of all clients. Ranks split the samples without duplicates. Sharded strategies (FSDP) are
    not supported.

    Logged for all loggers, and for ``ModelCheckpoint`` with ``save_on_train_epoch_end=True`` (and the same
    ``every_n_epochs``): ``nc/nc1``, ``nc/nc1_trace``, ``nc/cdnv``, ``nc/nc2`` (distance from the simplex ETF),
    ``nc/nc2_equinorm``, ``nc/nc2_equiangle``, ``nc/nc2_of``, ``nc/nc3``, ``nc/nc3_etf``, ``nc/nc2_weight_etf`` and the
    like, ``nc/bias_residual``, ``nc/effective_rank``, ``nc/nc4``; for a layer in ``layers``, ``nc/<layer>/nc1`` and so
    on, without the metrics that need the classifier's weight. See :class:`~lightning_fed.metrics.NeuralCollapse`. A
    classifier without a weight ``[C, d]`` for these features has no ``nc3``. ``nc/uniformity`` is the
    :class:`~lightning_fed.metrics.WassersteinUniformity` of the features.

    When training ends, rank zero saves ``curves.png`` (measures over epochs), ``gram.png`` (cosines between class
    means), ``means.png`` (class means in a plane in which a simplex is a regular polygon) and, with ``layers``,
    ``depth.png``. Weights & Biases and TensorBoard also receive the plots.

    Args:
        head: dotted name of the classifier, for example ``"model.fc"``. None uses the linear layer whose output the
            module's ``forward`` returns.
        layer: dotted name of a layer whose output is the feature. None uses the input of the head.
        layers: names of further layers to follow collapse through depth.
        every_n_epochs: number of epochs between measurements. The last epoch is always measured. A measurement takes
            two passes over the data, which is more than half an epoch.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        max_batches: maximum number of batches per rank, spread evenly over the dataset; None for all samples.
        batch_size: batch size of the measurement. None uses the loader's batch size.
        nearest_centre: whether to measure NC4, which takes a second pass.
        split_batch: function from a batch to ``(inputs, labels)``, labels integer ``[B]``. None uses its first two
            elements, or the only input and the labels of a mapping.
        pool: function from a layer's output to features ``[B, d]``. If None, feature maps ``[B, d, H, W]`` are averaged
            over their positions, and any other shape except ``[B, d]`` raises ``ValueError``.
        decays: weight decays of the classifier and features; see :class:`~lightning_fed.metrics.NeuralCollapse`.
        prefix: prefix of the logged metric names. Each instance needs its own.
        directory: output directory for the plots; by default ``neural_collapse`` in the logger's directory, or in the
            Trainer's ``default_root_dir`` if there is no logger.
        plots: whether to save plots.
        labels: whether the data has labels. If False, only the uniformity is measured and plotted, ``layer`` is
            required, and the inputs are the batch or its first element.

    Raises:
        ValueError: if an argument is out of range; at the start of the fit, if there is no such layer; at the first
            measurement, if a layer yields no vectors.
    """

    def __init__(
        self,
        head: str | None = None,
        layer: str | None = None,
        layers: Sequence[str] | None = None,
        every_n_epochs: int = 20,
        data: Literal["train", "val"] = "train",
        max_batches: int | None = None,
        batch_size: int | None = None,
        nearest_centre: bool = True,
        split_batch: Callable[[Any], tuple[Any, Tensor]] | None = None,
        pool: Callable[[Any], Tensor] | None = None,
        decays: tuple[float, float] | None = None,
        prefix: str = "nc",
        directory: str | None = None,
        plots: bool = True,
        *,
        labels: bool = True,
    ) -> None:
        check_names(prefix=prefix, **given(head=head, layer=layer))
        check_kinds((list, tuple), **given(layers=layers))
        for name in layers or ():
            check_names(layers=name)
        check_counts(every_n_epochs=every_n_epochs, **given(max_batches=max_batches, batch_size=batch_size))
        check_choice("data", data, "train", "val")
        check_flags(nearest_centre=nearest_centre, plots=plots, labels=labels)
        if not labels and layer is None:
            raise ValueError("labels=False does not look for a classifier. Name the layer of the features with layer=.")
        check_callables(**given(split_batch=split_batch, pool=pool))
        check_pairs("(0, inf)", **given(decays=decays))
        check_paths(**given(directory=directory))
        self.head, self.layer, self.layers = head, layer, list(layers or ())
        self.every_n_epochs, self.data = every_n_epochs, data
        self.max_batches, self.batch_size = max_batches, batch_size
        self.nearest_centre, self.labels = nearest_centre, labels
        self.split_batch: SplitBatch | None = split_batch
        self.pool: Pool | None = pool
        self.decays = decays
        self.prefix, self.directory, self.plots = prefix, directory, plots
        # For each logged name without prefix, (epochs done, value).
        self.curves: Curves = {}
        # What the pictures show, of the last measurement.
        self.snapshot: Snapshot | None = None
        self._missing: set[int] = set()
        self._tap: FeatureTap | None = None
        self._images: Path | None = None

    @property
    def state_key(self) -> str:
        return self._generate_state_key(prefix=self.prefix)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.max_steps < 0 and trainer.early_stopping_callback is None:  # else it may never measure
            check_not_private(trainer, self.data)
        split_batch = self.split_batch or (None if self.labels else without_labels)
        self._tap = FeatureTap(pl_module, self.head, self.layer, self.layers, split_batch, self.pool)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        done = trainer.current_epoch
        kept = {name: [point for point in points if point[0] <= done] for name, points in self.curves.items()}
        self.curves = {name: points for name, points in kept.items() if points}
        self.snapshot, self._missing = None, set()
        if self.plots and not trainer.fast_dev_run:  # type: ignore[attr-defined]
            self._images = figure_directory(trainer, "neural_collapse", self.directory)
        is_late = not (is_due(trainer, self.every_n_epochs) or trainer.fit_loop.total_batch_idx >= 0)
        needs_trial = is_late and self.split_batch is None and self.data == "train"
        with suppress(ValueError):  # the measurement reports what is wrong with the loader
            # A stream would lose a minibatch.
            if needs_trial and self._tap and is_map_style(training_loader(trainer)):
                warn_unless_runnable(pl_module, samples_of(trainer, "train", 2, 1).batches, self._tap.split_batch)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # Where ranks may die, one of them speaks for all.
        if not is_due(trainer, self.every_n_epochs) or (is_elastic(trainer) and not trainer.is_global_zero):
            return
        measures = self._measure(trainer, pl_module)
        for name, value in measures.items():
            self.curves.setdefault(name, []).append((trainer.current_epoch + 1, value))
            # Ranks have the same value already; sync_dist keeps Lightning from asking for it.
            pl_module.log(
                f"{self.prefix}/{name}", value, on_step=False, on_epoch=True, sync_dist=not is_elastic(trainer)
            )

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._images is not None and writes_files(trainer) and self.curves:
            self._draw(trainer)
            rank_zero_info(f"Plots of neural collapse: {self._images}")
        self._images = self._tap = None

    def state_dict(self) -> dict[str, Any]:
        return {"curves": {name: list(points) for name, points in self.curves.items()}}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.curves = {name: list(points) for name, points in state_dict["curves"].items()}

    def _measure(self, trainer: Trainer, module: LightningModule) -> dict[str, float]:
        """All measures of the module as it is now; a collective call."""
        limit = 1 if trainer.fast_dev_run else self.max_batches  # type: ignore[attr-defined]
        samples = samples_of(trainer, self.data, self.batch_size, limit)
        settings: dict[str, Any] = {"distributed_available_fn": partial(sums_over_ranks, trainer, samples)}
        sums: dict[str, ClassMoments] = {}
        uniformities: dict[str, WassersteinUniformity] = {}

        def add_features(layers: dict[str, Tensor]) -> None:
            for name, features in layers.items():
                if name not in uniformities:
                    uniformities[name] = WassersteinUniformity(features.shape[1], **settings).to(module.device)
                uniformities[name].update(features)

        def add(seen: Seen) -> None:
            add_features(seen.features)
            for name, features in seen.features.items():
                if name not in sums:
                    sizes = seen.logits.shape[1], features.shape[1]
                    sums[name] = ClassMoments(*sizes, **settings).to(module.device)
                sums[name].update(features, seen.labels)

        self._look(trainer, module, samples, add if self.labels else add_features)
        if not uniformities:
            raise ValueError(f"data={self.data!r}: there is no batch to measure neural collapse on.")
        measures = {under(name, "uniformity"): float(metric.compute()) for name, metric in uniformities.items()}
        if not self.labels:
            return measures
        moments: dict[str, Moments] = {}
        for name, metric in sums.items():
            with metric.sync_context():
                moments[name] = metric.moments()
        with as_consensus(trainer):
            measures |= self._compute(moments, sums[""].num_classes)
        if self.nearest_centre:
            measures |= self._disagreement(trainer, module, samples, moments, settings)
        return measures

    def _disagreement(
        self,
        trainer: Trainer,
        module: LightningModule,
        samples: Samples,
        moments: dict[str, Moments],
        settings: dict[str, Any],
    ) -> dict[str, float]:
        """NC4 of all layers. Random augmentation is that of the first pass: generators begin where they began then."""
        agreements = {
            name: NearestCentreAgreement(found.means, found.classes, **settings) for name, found in moments.items()
        }

        def compare(seen: Seen) -> None:
            for name, features in seen.features.items():
                agreements[name].update(features, seen.logits)

        self._look(trainer, module, samples, compare)
        return {under(name, "nc4"): float(metric.compute()) for name, metric in agreements.items()}

    def _look(self, trainer: Trainer, module: LightningModule, samples: Samples, use: Callable[[Any], None]) -> None:
        """One pass over the samples of this rank; without labels, ``use`` gets only the features."""
        assert self._tap is not None
        batches = (self._tap.batches if self.labels else self._tap.features)(trainer, samples)
        with undisturbed(trainer, module), closing(batches):
            for seen in batches:
                use(seen)

    def _compute(self, moments: dict[str, Moments], num_classes: int) -> dict[str, float]:
        """The measures of all layers but NC4, while the module is the one that was looked at."""
        assert self._tap is not None and self._tap.head is not None
        measures: dict[str, float] = {}
        for name, found in moments.items():
            sizes = num_classes, found.means.shape[1]
            weight, bias = (None, None) if name else classifier_of(self._tap.head, *sizes)
            values = collapse_measures(found, weight, bias, self.decays)
            values["nc2"] = values.pop("nc2_etf")
            measures |= {under(name, key): float(value) for key, value in values.items()}
            if not name:
                self.snapshot = snapshot_of(found, weight)
        self._name_missing(set(range(num_classes)) - set(moments[""].classes.tolist()), num_classes)
        return measures

    def _name_missing(self, missing: set[int], num_classes: int) -> None:
        """Say once of each class that it has no sample."""
        if missing - self._missing:
            rank_zero_warn(
                f"classes {sorted(missing)} have no sample in data={self.data!r}: neural collapse is measured on the "
                f"other {num_classes - len(missing)}."
            )
        self._missing |= missing

    def _draw(self, trainer: Trainer) -> None:
        if not self.labels:
            self._save(trainer, "curves", draw_uniformity(self.curves))
            return
        self._save(trainer, "curves", draw_curves(self.curves))
        if self.layers:
            self._save(trainer, "depth", draw_depth(self.curves, self.layers))
        if self.snapshot is not None:
            self._save(trainer, "gram", draw_gram(self.snapshot))
            self._save(trainer, "means", draw_means(self.snapshot))

    def _save(self, trainer: Trainer, name: str, figure: Figure) -> None:
        assert self._images is not None
        save_figure(trainer, self._images, f"{self.prefix}/{name}", figure)


def under(layer: str, name: str) -> str:
    """A measure's name, with the layer that it is about if that is not the main one."""
    return f"{layer}/{name}" if layer else name


def sums_over_ranks(trainer: Trainer, samples: Samples) -> bool:
    """Whether the ranks' sums are parts of one."""
    federation = federation_in(trainer)
    return samples.are_shared and (trainer if federation is None else federation.federation.ranks.site).world_size > 1


def classifier_of(head: nn.Module, num_classes: int, num_features: int) -> tuple[Tensor | None, Tensor | None]:
    """Weight ``[C, d]`` and bias ``[C]`` of a head; None where it has none that reads these features."""
    weight, bias = getattr(head, "weight", None), getattr(head, "bias", None)
    weight, bias = (per_class(x, 0) if isinstance(x, Tensor) and x.dim() else x for x in (weight, bias))
    if not isinstance(weight, Tensor) or weight.shape != (num_classes, num_features):
        return None, None
    return weight, bias if isinstance(bias, Tensor) and bias.shape == (num_classes,) else None
