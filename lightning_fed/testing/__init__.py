"""Verify an algorithm against its equations: :func:`check_algorithm` trains it in every execution mode.

:class:`IsolationCheck` verifies that a program's clients do not affect each other. Only the names exported here are
public.
"""

from lightning_fed.isolation.check import IsolationCheck
from lightning_fed.testing.check import Report, check_algorithm
from lightning_fed.testing.problem import Problem, ReferenceModel

__all__ = ["IsolationCheck", "Problem", "ReferenceModel", "Report", "check_algorithm"]
