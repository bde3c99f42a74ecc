"""One float64 fit in this process against NumPy equations: for options that do not need every mode of a full check."""

from contextlib import ExitStack
from pathlib import Path

from lightning_fed.testing.check import RATES, Check
from lightning_fed.testing.training import train


def check_fit(make, equations, bytes_per_round=None, *, rates=RATES, norm=False, **settings):
    """The first arguments are those of ``check_algorithm``; ``settings`` go to the strategy, which is returned."""
    check = Check(lambda **f: make(**settings, **f), equations, bytes_per_round, (), 1e-10, Path(), ExitStack())
    strategy = check.make()
    check.follows_equations(train(strategy, rates, norm), rates, norm)
    return strategy
