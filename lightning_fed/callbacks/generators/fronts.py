"""What guidance gives and takes: samples that are real, and of what was asked for, but less different (Astolfi et al.
2024, "Consistency-diversity-realism Pareto fronts of conditional image generative models", arXiv 2406.10429)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lightning_fed.callbacks.figures import new_figure, or_placeholder

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from lightning_fed.modules.diffusion import DiffusionModule

# Measures of GenerativeMetrics, and what they stand for.
AXES = {
    "recall": "diversity (recall)",
    "precision": "realism (precision)",
    "class_accuracy": "consistency (class accuracy)",
}


def check_guidable(module: DiffusionModule) -> None:
    """Refuse a module whose samples cannot be guided.

    Raises:
        ValueError: naming the way out.
    """
    from lightning_fed.modules.diffusion import DiffusionTraining
    from lightning_fed.modules.diffusion.denoisers.guidance import GuidedDenoiser

    if not isinstance(module, DiffusionTraining):
        raise ValueError(
            f"scales requires guided sampling, which {type(module).__name__} does not support. Remove scales."
        )
    GuidedDenoiser(module.denoiser, rule_of(module, 1.0))


def rule_of(module: Any, scale: float) -> Any:
    """The module's own rule of guidance with another scale; classifier-free guidance if it has none."""
    from lightning_fed.modules.diffusion import ClassifierFreeGuidance

    return ClassifierFreeGuidance(scale) if module.guidance is None else replace(module.guidance, scale=scale)


@contextmanager
def guided(module: Any, scale: float) -> Iterator[None]:
    """Inside, samples are drawn with guidance of this scale."""
    before, module.guidance = module.guidance, rule_of(module, scale)
    try:
        yield
    finally:
        module.guidance = before


def best(found: Mapping[float, Mapping[str, float]]) -> list[float]:
    """The scales that no other one is better than, in all that is measured."""

    def is_beaten(own: Mapping[str, float], other: Mapping[str, float]) -> bool:
        pairs = [(own[name], other[name]) for name in AXES if name in own]
        return all(mine <= theirs for mine, theirs in pairs) and any(mine < theirs for mine, theirs in pairs)

    return [scale for scale, own in found.items() if not any(is_beaten(own, other) for other in found.values())]


@or_placeholder
def draw_fronts(found: Mapping[float, Mapping[str, float]]) -> Figure:
    """A panel for each two measures, with a point for each scale; filled if no other scale is better.

    Args:
        found: measures by scale.
    """
    names = [name for name in AXES if name in next(iter(found.values()))]
    pairs = [(x, y) for number, x in enumerate(names) for y in names[number + 1 :]]
    figure, front = new_figure(4 * len(pairs), 3.8), best(found)
    for axes, (x, y) in zip(figure.subplots(1, len(pairs), squeeze=False)[0], pairs):
        axes.plot([own[x] for own in found.values()], [own[y] for own in found.values()], color="0.8", zorder=0)
        for scale, own in found.items():
            axes.scatter(own[x], own[y], color="C0", facecolor="C0" if scale in front else "white")
            axes.annotate(f"{scale:g}", (own[x], own[y]), textcoords="offset points", xytext=(6, 4))
        axes.set(xlabel=AXES[x], ylabel=AXES[y])
        axes.margins(0.15)
        axes.grid(color="0.92")
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("Guidance scales (filled: Pareto-optimal)")
    return figure
