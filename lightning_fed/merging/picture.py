"""Plots models in weight space and the metric between them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from lightning_fed.callbacks.figures import new_figure, plot_line, style
from lightning_fed.merging.average import Models, named, read, weighted_sum
from lightning_fed.merging.judge import Judge
from lightning_fed.merging.soups import rewarded_soups

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Of the map: points on a side, and how far it reaches, in units of the farthest model.
SIDE, REACH = 13, 1.3


def draw_models(models: Models, judge: Judge) -> Figure:
    """Plot the metric along the lines from the mean to each model, and on the models' principal plane.

    The plane is that of the first two principal components, each point of which is a weighted average of the models. It
    takes 169 validations, and 11 for each model; all models are in memory.

    Args:
        models: at least three.
        judge: the evaluator that computes the metric.

    Raises:
        ValueError: if models span no plane.
    """
    states = {name: read(model) for name, model in named(models).items()}
    known = set.intersection(*map(set, states.values()))
    parameters = [name for name, _ in judge.module.named_parameters() if name in known]
    rows = torch.stack([torch.cat([state[name].flatten() for name in parameters]) for state in states.values()])
    rows = rows.double()
    components, lengths, _ = torch.linalg.svd(rows - rows.mean(dim=0), full_matrices=False)
    if len(states) < 3 or not lengths[1] > 1e-6 * rows.norm():
        raise ValueError(f"the {len(states)} models do not span a plane. Pass at least three different models.")
    figure = new_figure(10, 4)
    paths, plane = figure.subplots(1, 2)

    mean = weighted_sum(states)
    for state in states.values():
        plot_line(paths, *zip(*rewarded_soups(mean, state, judge.measure)), color="C0", alpha=0.5)
    style(paths, "Interpolation from the mean to each model", "interpolation weight")
    paths.set_ylabel(judge.metric)

    u, s = components[:, :2], lengths[:2]
    places = u * s
    ticks = torch.linspace(-REACH, REACH, SIDE).double() * places.abs().max()
    weights = 1 / len(u) + torch.cartesian_prod(ticks, ticks) / s @ u.T
    values = torch.tensor([judge.measure(weighted_sum(states, dict(zip(states, w)))) for w in weights.tolist()])
    filled = plane.contourf(ticks, ticks, values.view(SIDE, SIDE).T, levels=12, cmap="viridis")
    figure.colorbar(filled, label=judge.metric).outline.set_visible(False)
    plane.plot(*places.T, "o", color="white", markeredgecolor="black", label="models")
    plane.plot(0, 0, "*", color="white", markeredgecolor="black", markersize=14, label="their mean")
    style(plane, "Weight space", "first principal component")
    plane.set(ylabel="second principal component", aspect="equal")
    plane.legend()
    return figure
