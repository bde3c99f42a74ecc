"""Model soups. Each method returns averaging weights, keyed by model name.

A score says how good a model is, from its state dictionary: :class:`~lightning_fed.merging.Judge`, or any function. Its
data must not be those of the test.
"""

from __future__ import annotations

import math
import operator
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike
from scipy.optimize import minimize
from torch import Tensor

from lightning_fed._lightning import LightningModule
from lightning_fed.checks import check_counts
from lightning_fed.federation.plan.sources.loaders import batch_size_of
from lightning_fed.merging.average import (
    Model,
    Models,
    State,
    Weights,
    check_common_start,
    equal,
    named,
    read,
    weighted_sum,
)
from lightning_fed.merging.judge import Judge, has_statistics
from lightning_fed.recomputation import non_reentrant
from lightning_fed.second_pass import muted_loggers, restored_modes, training_loss, untraced

Score = Callable[[State], float]
Loss = Callable[[LightningModule, Any], Tensor | None]


def uniform_soup(models: Models) -> Weights:
    """Equal weights for all models (Wortsman et al. 2022).

    Raises:
        ValueError: if they do not share an initialization, which no score would notice here.
    """
    check_common_start(models)
    return equal(named(models))


def greedy_soup(models: Models, score: Score) -> Weights:
    """Add models from best to worst, keeping those that improve the average (Wortsman et al. 2022, Recipe 1)."""
    return _greedy(models, score, operator.gt)


def diwa(models: Models, score: Score) -> Weights:
    """DiWA, "restricted": the greedy soup that also takes what makes the average no worse (Rame et al. 2022).

    Its authors average independent runs from a shared initialization, with mildly different learning rates and weight
    decays.

    Raises:
        ValueError: if models do not share an initialization.
    """
    check_common_start(models)
    return _greedy(models, score, operator.ge)


def _greedy(models: Models, score: Score, accepts: Callable[[float, float], bool]) -> Weights:
    scores = {name: score(weighted_sum(models, {name: 1.0})) for name in named(models)}
    scores = {name: -math.inf if math.isnan(found) else found for name, found in scores.items()}
    best, *others = sorted(scores, key=scores.__getitem__, reverse=True)
    chosen, reached = [best], scores[best]
    for name in others:
        found = score(weighted_sum(models, equal([*chosen, name])))
        if accepts(found, reached):
            chosen, reached = [*chosen, name], found
    return equal(chosen)


def learned_soup(models: Models, judge: Judge, loss: Loss = training_loss) -> Weights:
    """The convex combination of the models that minimizes the validation loss.

    It is what :func:`frank_wolfe_soup` approaches, found directly: the slope in ``w_i`` is the product of the
    loss's gradient with model i. All models are in memory. BatchNorm has the averaged statistics meanwhile.

    Args:
        models: models of one architecture.
        judge: the evaluator whose module and validation batches are used.
        loss: from the module and a batch to a mean; by default what ``training_step`` returns, in evaluation mode.

    Raises:
        ValueError: if the module has no such loss.
    """
    names = [*named(models)]
    with loss_of_weights(models, judge, loss) as loss_and_slopes:
        return dict(zip(names, least_on_simplex(loss_and_slopes, len(names), tolerance=1e-5).tolist()))


def frank_wolfe_soup(models: Models, judge: Judge, loss: Loss = training_loss, *, steps: int = 50) -> Weights:
    """FW-Merging (Chen et al. 2025): Frank-Wolfe steps on the validation loss, from the uniform soup.

    Step t = 0, 1, ... selects the model whose inner product with the loss's gradient is smallest, and moves the soup
    the share ``2 / (t + 3)`` of the way towards it. All models are in memory.

    Args:
        models: models of one architecture.
        judge: the evaluator whose module and validation batches are used.
        loss: as in :func:`learned_soup`.
        steps: each takes one gradient over the validation data.

    Raises:
        ValueError: if the module has no such loss, or it is not finite.
    """
    check_counts(steps=steps)
    names = [*named(models)]
    w = np.full(len(names), 1 / len(names))
    with loss_of_weights(models, judge, loss) as loss_and_slopes:
        for t in range(steps):
            _, slopes = loss_and_slopes(w)
            if not np.isfinite(slopes).all():
                raise ValueError(f"The gradient in step {t} is not finite. Leave out the models that have diverged.")
            gamma = 2 / (t + 3)
            w *= 1 - gamma
            w[slopes.argmin()] += gamma
    return dict(zip(names, w.tolist()))


@contextmanager
def loss_of_weights(
    models: Models, judge: Judge, loss: Loss
) -> Iterator[Callable[[np.ndarray], tuple[float, np.ndarray]]]:
    """Provides the function from a soup's weights to its validation loss and the gradient of that in the weights."""
    if loss is training_loss and not judge.module.automatic_optimization:
        raise ValueError(
            f"{type(judge.module).__name__} uses manual optimization, and its training_step returns no loss: pass "
            "loss=..., or use a metric-based soup."
        )
    states = {name: read(model) for name, model in named(models).items()}
    batches, module = judge.batches(), judge.module.to(judge.device)
    parameters = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    sizes = np.array([*map(batch_size_of, batches)])
    shares = (sizes / sizes.sum()).tolist()

    def loss_and_slopes(w: np.ndarray) -> tuple[float, np.ndarray]:
        judge.load(weighted_sum(states, dict(zip(states, w.tolist()))))
        total, slopes = 0.0, np.zeros(len(w))
        torch.manual_seed(0)  # a loss may draw noise, and must be one function of the weights
        for batch, share in zip(batches, shares):
            value = loss(module, batch)
            if value is None:
                raise ValueError(f"{type(module).__name__} has no loss for a validation batch: pass loss=...")
            gradients = torch.autograd.grad(value, [*parameters.values()], allow_unused=True, materialize_grads=True)
            total += value.item() * share
            for name, gradient in with_statistics(module, dict(zip(parameters, gradients))):
                g = gradient.double() * share
                slopes += [float((g * state[name].to(g)).sum()) for state in states.values()]
        return total, slopes

    with untraced(module), muted_loggers(module), restored_modes(module), torch.enable_grad(), non_reentrant():
        module.eval()
        yield loss_and_slopes


def with_statistics(module: LightningModule, gradients: dict[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """A soup averages BatchNorm's statistics too. Their gradients follow from those of its weight and bias."""
    yield from gradients.items()
    for name, norm in module.named_modules():
        if has_statistics(norm) and {f"{name}.weight", f"{name}.bias"} <= gradients.keys():
            weight, variance = norm.weight.detach(), norm.running_var + norm.eps
            yield f"{name}.running_mean", -weight * gradients[f"{name}.bias"] / variance.sqrt()
            yield f"{name}.running_var", -weight * gradients[f"{name}.weight"] / (2 * variance)


def rewarded_soups[Found](
    one: Model, other: Model, rewards: Callable[[State], Found], num: int = 11
) -> list[tuple[float, Found]]:
    """Evaluate interpolations of two models: ``(1 - lambda) one + lambda other`` (Rame et al. 2023).

    The two are trained from a shared initialization for different rewards, and lambda is chosen afterwards. If a reward
    in between is below the straight line between its ends, there is a barrier, and the two should not be averaged.

    Args:
        one: the first model.
        other: the second model, with the same architecture.
        rewards: a function that returns one or more rewards for a model.
        num: number of evenly spaced models from ``one`` to ``other``.

    Returns:
        lambda and rewards of each.
    """
    check_counts(2, num=num)
    shares = np.linspace(0, 1, num).tolist()
    return [(share, rewards(weighted_sum([one, other], {0: 1 - share, 1: share}))) for share in shares]


def ensemble_weights(predictions: Mapping[Any, ArrayLike] | Sequence[ArrayLike], targets: ArrayLike) -> Weights:
    """Weights of an ensemble: ``min_w ||sum_i w_i p_i - y||^2`` with ``w >= 0``, ``sum w = 1``, a convex problem.

    Args:
        predictions: predictions of each model, numbers or probabilities in any shape, on data that none was trained on.
        targets: y, in the same shape; of classes, one-hot.

    Raises:
        ValueError: if shapes differ.
    """
    names = list(predictions) if isinstance(predictions, Mapping) else list(range(len(predictions)))
    y = np.asarray(targets, dtype=np.float64)
    members = [np.asarray(predictions[name], dtype=np.float64) for name in names]
    if differing := [p.shape for p in members if p.shape != y.shape]:
        raise ValueError(f"predictions have the shape {differing[0]}, but targets have {y.shape}.")
    P = np.stack([p.ravel() for p in members], axis=1)

    def squares(w: np.ndarray) -> tuple[float, np.ndarray]:
        error = P @ w - y.ravel()
        return error @ error, 2 * P.T @ error

    return dict(zip(names, least_on_simplex(squares, len(names), tolerance=1e-12).tolist()))


def least_on_simplex(
    function: Callable[[np.ndarray], tuple[float, np.ndarray]], size: int, tolerance: float
) -> np.ndarray:
    """Where a function is least among weights of at least 0 and of sum 1, by SciPy's SLSQP from equal weights.

    Args:
        function: from weights ``[size]`` to its value and gradient.
        size: number of weights.
        tolerance: of the value, as a share of what equal weights have.

    Raises:
        ValueError: if these have no finite one.
    """
    start = np.full(size, 1 / size)
    unit = abs(function(start)[0]) or 1.0
    if not np.isfinite(unit):
        raise ValueError("with equal weights there is no finite value: leave out the models that have diverged.")

    def scaled(w: np.ndarray) -> tuple[float, np.ndarray]:
        value, gradient = function(w)
        return value / unit, gradient / unit

    sums_to_one = {"type": "eq", "fun": lambda w: w.sum() - 1, "jac": np.ones_like}
    options = {"ftol": tolerance, "maxiter": 1000}
    found = minimize(
        scaled, start, jac=True, method="SLSQP", bounds=[(0, 1)] * size, constraints=sums_to_one, options=options
    )
    if not found.success:
        warnings.warn(f"the best weights are approximate: SLSQP ended with {found.message!r}.", stacklevel=3)
    weights = found.x.clip(0)
    return weights / weights.sum()
