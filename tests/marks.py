"""Marks that several test files share."""

from itertools import cycle, islice

import pytest

# Resume tests save within rounds, reuse folders and change callbacks on purpose.
ignore_checkpoint_notices = pytest.mark.filterwarnings(
    "ignore:a checkpoint within a round",
    "ignore:Checkpoint directory .* exists and is not empty",
    "ignore:The dirpath has changed from",
    "ignore:Be aware that when using `ckpt_path`",
)


def each_value(**axes):
    """Parametrize with the fewest cases in which every value of every argument occurs; shorter axes repeat."""
    cases = islice(zip(*map(cycle, axes.values())), max(map(len, axes.values())))
    return pytest.mark.parametrize(tuple(axes), list(cases))


def marked_except(mark, cases, chosen):
    assert all(case in cases for case in chosen)
    return [
        pytest.param(*(case if isinstance(case, tuple) else [case]), marks=() if case in chosen else mark)
        for case in cases
    ]


def integration_except(cases, *chosen):
    """Mark all cases as integration tests, except those chosen for ``make test``."""
    return marked_except(pytest.mark.integration, cases, chosen)


def slow_except(cases, *chosen):
    """Leave all cases to ``make test-slow``, except those chosen for CI."""
    return marked_except(pytest.mark.slow, cases, chosen)
