"""The parts of disparity have the known values, and are the smallest that the marginals allow."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from lightning_fed.metrics import FairnessDecomposition
from lightning_fed.metrics.fairness import information, unique_information

PARTS = ("global", "local", "unique", "redundant", "masked")


def counts(agrees_with_group: float, client_agrees: float, follows_client: bool = False) -> torch.Tensor:
    """Of 10,000 samples in two groups, by group, prediction and client; the last two depend on the group, or Y on S."""
    table = np.zeros((2, 2, 2))
    for z, y, s in np.ndindex(2, 2, 2):
        p_s = client_agrees if s == z else 1 - client_agrees
        p_y = agrees_with_group if y == (s if follows_client else z) else 1 - agrees_with_group
        table[z, y, s] = 5000 * p_s * p_y
    return torch.from_numpy(table).round().long()


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        pytest.param(counts(1.0, 0.5), (1, 1, 1, 0, 0), id="prediction-is-group"),
        pytest.param(counts(1.0, 1.0), (1, 0, 0, 1, 0), id="one-group-a-client"),
        pytest.param(counts(0.8, 0.7), (0.278072, 0.236114, 0.159363, 0.118709, 0.076751), id="both"),
        pytest.param(counts(0.8, 0.7, follows_client=True), (0.041958, 0, 0, 0.041958, 0), id="by-client-alone"),
        pytest.param(
            torch.tensor([[[1, 0], [0, 1]], [[0, 1], [1, 0]]]), (0, 1, 0, 0, 1), id="clients-are-unfair-in-turn"
        ),
    ],
)
def test_known_values(table: torch.Tensor, expected: tuple[float, ...]) -> None:
    metric = FairnessDecomposition(2, 2, 2)
    samples = torch.stack(torch.meshgrid(*map(torch.arange, (2, 2, 2)), indexing="ij")).flatten(1)
    for batch in samples.repeat_interleave(table.flatten(), dim=1).split(3000, dim=1):
        metric.update(*batch)
    torch.testing.assert_close(metric.counts, table)
    found = metric.compute()
    assert [found[part].item() for part in PARTS] == pytest.approx(expected, abs=2e-6)


def test_no_other_distribution_with_these_marginals_tells_less() -> None:
    draw = np.random.default_rng(0)
    P = draw.dirichlet(np.ones(24)).reshape(2, 3, 4)
    unique = unique_information(P)
    assert 0.01 < unique < information(P)
    for _ in range(2000):  # mixtures of P, of Y and S independent given Z, and of moves around a square of cells
        Q = P.sum(axis=2, keepdims=True) * P.sum(axis=1, keepdims=True) / P.sum(axis=(1, 2), keepdims=True)
        Q = Q + draw.uniform() * (P - Q)
        for _ in range(6):
            z, (a, b), (s, t) = draw.integers(2), draw.permutation(3)[:2], draw.permutation(4)[:2]
            size = draw.uniform() * min(Q[z, a, s], Q[z, b, t])
            Q[z, [a, b, a, b], [s, t, t, s]] += size * np.array([-1, -1, 1, 1])
        assert information(Q) >= unique - 1e-9


def test_values_out_of_range_are_refused() -> None:
    metric, ones = FairnessDecomposition(2, 3, 2), torch.ones(2, dtype=torch.int64)
    with pytest.raises(ValueError, match=r"groups must be integers in 0 \.\. 1, but are \[2, 2\]"):
        metric.update(2 * ones, ones, ones)
    with pytest.raises(ValueError, match=r"predictions must be integers in 0 \.\. 2"):
        metric.update(ones, ones.float(), ones)


def test_small_integer_types_do_not_overflow() -> None:
    index = torch.arange(200, dtype=torch.uint8)
    assert float(FairnessDecomposition(2, 2, 100)(index % 2, index % 2, index // 2)["global"]) == pytest.approx(1)
