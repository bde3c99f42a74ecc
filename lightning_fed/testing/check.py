"""An algorithm against its equations, in every way in which a federation can be trained.

The file reads from what a user calls to what it consists of: :func:`check_algorithm`, the modes in their order, and how
each of them trains and compares.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lightning_fed.federation.clients.state import declared
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.testing.client_state import EVALUATED
from lightning_fed.testing.comparison import (
    Mismatch,
    compare_bytes,
    from_bounds,
    from_equations,
    from_named_equations,
    from_run,
    largest,
)
from lightning_fed.testing.problem import SIZES, Problem
from lightning_fed.testing.ranks import forked_ranks, on_ranks
from lightning_fed.testing.surroundings import leaving_no_trace
from lightning_fed.testing.training import Run, bounds_of_statistics, train

MakeStrategy = Callable[..., FederatedStrategy]
Equations = Callable[[Problem], np.ndarray | Mapping[str, Sequence[Any]]]
BytesPerRound = Callable[[Problem, int], int]

SEED = 11
COHORT = 3
RATES, TWO_RATES = (0.3, 0.3), (0.3, 0.1)  # of the network's two layers
WAVE = 3
MOMENTUM = 0.5


def check_algorithm(
    make_strategy: MakeStrategy,
    equations: Equations,
    bytes_per_round: BytesPerRound | None = None,
    leave_out: Collection[str] = (),
    tolerance: float = 1e-10,
) -> Report:
    """Train a strategy in every mode, and compare each round with the algorithm's equations in NumPy.

    ::

        def fedavg(problem: Problem) -> np.ndarray:
            x, models = problem.start, []
            for round in range(problem.rounds):
                cohort = problem.cohort(round)
                y = [problem.local_sgd(x, client, round) for client in cohort]
                x = problem.weights(cohort) @ y
                models.append(x)
            return np.stack(models)

        check_algorithm(lambda **federation: FedAvgStrategy(**federation), fedavg)

    The modes are "one by one", "two learning rates", "sampled cohort", "waves" (``clients_per_step``), "resumed" (from
    a checkpoint after a round, and from one inside a round), "two ranks", and "BatchNorm", which repeats the others
    with a module that has float buffers. It needs no equations, but those that return a mapping must hold there too,
    with SGD momentum that clients keep between rounds (:meth:`Problem.train`).

    Args:
        make_strategy: makes a new strategy from settings of the federation, which it passes on: ``num_clients``,
            ``seed``, ``rounds_per_epoch``, and in some modes ``clients_per_step``, ``evaluate``, and ``cohort_size`` or
            ``participation``.
        equations: a function that returns the global model after each round ``[rounds, P]``, or all clients' rows
            ``[rounds, N, P]`` (copies, if a later round changes them in place). Or a mapping from names to a value per
            round: ``"global"``, the ``"evaluated"`` models, the ``"main"`` ones, the strategy's ``extra_models``,
            and its declared tensors. A strategy with personal models must be checked this way.
        bytes_per_round: maps the problem and the round index to the total bytes that clients and server should send.
            One model takes ``8 * len(problem.start)`` bytes.
        leave_out: names of the modes that the algorithm does not support.
        tolerance: the largest difference between two numbers that counts as rounding.

    Returns:
        A printable report with the largest difference and the duration of each mode.

    Raises:
        AssertionError: if a mode fails. The message names the mode, the first round that differs, the
            client, the parameter, and what that usually means.
        ValueError: for the name of a mode that does not exist, or equations that leave out a client model.
    """
    if unknown := set(leave_out) - MODES.keys():
        raise ValueError(
            f"leave_out={sorted(unknown)} contains unknown modes. Choose from {', '.join(map(repr, MODES))}."
        )
    __tracebackhide__ = True  # pytest then shows the caller's line
    report = Report()
    with leaving_no_trace() as directory, ExitStack() as processes:
        check = Check(make_strategy, equations, bytes_per_round, leave_out, tolerance, directory, processes)
        for name, mode in MODES.items():
            if name in leave_out:
                continue
            begin = time.perf_counter()
            try:
                difference = mode.run(check)
            except Mismatch as mismatch:
                lines = [f'mode "{name}": {mismatch}', mode.hint]
                if isinstance(mismatch.__cause__, ValueError) and len(report):  # it may refuse this mode alone
                    lines.insert(1, f'If the algorithm does not support this mode, pass leave_out=["{name}"].')
                raise AssertionError("\n".join(lines)) from mismatch.__cause__
            report[name] = Passed(difference, time.perf_counter() - begin)
    return report


@dataclass(frozen=True)
class Passed:
    """A mode that does what it should: the largest difference that was found, and how long it took."""

    difference: float
    seconds: float


class Report(dict[str, Passed]):
    """The results of :func:`check_algorithm` for each mode."""

    def __str__(self) -> str:
        lines = [f"{name:<20}{mode.difference:>10.1e}{mode.seconds:>8.1f} s" for name, mode in self.items()]
        return "\n".join([f"{'mode':<20}{'difference':>10}{'time':>10}", *lines])


class Check:
    """What the modes share: the strategy, its equations, and the training that others are compared with."""

    def __init__(
        self,
        make_strategy: MakeStrategy,
        equations: Equations,
        bytes_per_round: BytesPerRound | None,
        leave_out: Collection[str],
        tolerance: float,
        directory: Path,
        processes: ExitStack,
    ) -> None:
        self.make_strategy = make_strategy
        self.equations = equations
        self.bytes_per_round = bytes_per_round
        self.leave_out = leave_out
        self.tolerance = tolerance
        self.directory = directory
        self.processes = processes
        self._last_made: FederatedStrategy | None = None
        self._names: list[str] = []  # of what the equations return, if that is a mapping

    # ------------------------------------------------------------------------------------------------------ the modes

    def one_by_one(self) -> float:
        return self.follows_equations(self.whole)

    def two_learning_rates(self) -> float:
        return self.follows_equations(self.train(TWO_RATES), TWO_RATES)

    def sampled_cohort(self) -> float:
        """By ``cohort_size``, if the strategy has such a setting, and else by ``participation``.

        Where idle clients have no rows, once more with rows for all.
        """
        settings: dict[str, Any] = {"cohort_size": COHORT}
        try:
            self.make(**settings)
        except Mismatch as mismatch:
            if not isinstance(mismatch.__cause__, TypeError):
                raise
            settings = {"participation": UniformSample(COHORT)}
        run = self.train(**settings)
        difference = self.follows_equations(run)
        if all(len(seen.rows) == len(SIZES) for seen in run.rounds.values()):
            return difference
        try:
            return max(difference, self.follows_equations(self.train(evaluate="clients", **settings)))
        except Mismatch as mismatch:
            raise Mismatch(
                f"the result is wrong only when idle clients have rows, as with evaluate='clients': {mismatch} "
                "Multiply by `self.here` when updating per-client state."
            ) from mismatch.__cause__

    def waves(self) -> float:
        return self.follows_equations(self.train(clients_per_step=WAVE))

    def resumed(self) -> float:
        return self.resumes(self.whole)

    def two_ranks(self) -> float:
        return self.follows_equations(self.train_on_two_ranks())

    def batch_norm(self) -> float:
        """Finite, with statistics that are averages of the clients', and the same in all other ways to train."""
        whole = self.train(norm=True, save_to=self.directory)
        if not all(np.isfinite(seen.model).all() for seen in whole.rounds.values()):
            raise Mismatch("the model is not finite.")
        if self._names:
            found = [self.follows_equations(whole, norm=True)]
        else:
            found = [largest(from_bounds(whole, bounds_of_statistics(self.problem_of(whole))), self.tolerance)]
        if "waves" not in self.leave_out:
            found.append(self.equals(self.train(norm=True, clients_per_step=WAVE), whole, "in waves"))
        if "resumed" not in self.leave_out:
            found.append(self.resumes(whole, norm=True))
        if "two ranks" not in self.leave_out:
            found.append(self.equals(self.train_on_two_ranks(norm=True), whole, "on two ranks"))
        return max(found)

    # ---------------------------------------------------------------------------------------------------- to train

    @cached_property
    def whole(self) -> Run:
        """One client after the other, on one rank, uninterrupted; with checkpoints."""
        return self.train(save_to=self.directory)

    def momentum(self, norm: bool) -> float:
        """That of the clients' SGD: only named equations are told about it."""
        return MOMENTUM if norm and self._names and not getattr(self.make(), "needs_plain_steps", False) else 0.0

    def fit(
        self, layer_rates: tuple[float, float], norm: bool, momentum: float, settings: dict[str, Any], **run: Any
    ) -> Run:
        """Train a new strategy in this process."""
        strategy = self.make(**settings, **({"optimizer_state": "keep"} if momentum else {}))
        return train(strategy, layer_rates, norm, momentum=momentum, **run)

    def make(self, **settings: Any) -> FederatedStrategy:
        """A new strategy."""
        with blaming_the_strategy():
            strategy = self.make_strategy(num_clients=len(SIZES), seed=SEED, rounds_per_epoch=1, **settings)
        if strategy is self._last_made:
            raise ValueError("make_strategy must make a new strategy each time, but it returns the same one again.")
        self._last_made = strategy
        return strategy

    def train(
        self,
        layer_rates: tuple[float, float] = RATES,
        norm: bool = False,
        save_to: Path | None = None,
        resume: Path | None = None,
        **settings: Any,
    ) -> Run:
        """On one rank, with settings of the strategy; see :func:`~lightning_fed.testing.training.train`."""

        def alone() -> Run:
            return self.fit(layer_rates, norm, self.momentum(norm), settings, save_to=save_to, resume=resume)

        with blaming_the_strategy():
            if not torch.accelerator.is_available():
                return alone()
            # If this process never differentiates, torch can do so in forks of it: see ranks.py.
            return Run.from_plain(on_ranks(1, lambda: alone().to_plain())[0])

    @cached_property
    def fit_on_two_ranks(self) -> Callable[[bool, float], list[Any]]:
        """Trains on two ranks, which start at the first use and end with the check."""

        def fit(norm: bool, momentum: float) -> dict[str, Any]:
            return self.fit(RATES, norm, momentum, {}, ranks=2).to_plain()

        return self.processes.enter_context(forked_ranks(2, fit))

    def train_on_two_ranks(self, norm: bool = False) -> Run:
        """What both ranks have seen, together."""
        with blaming_the_strategy():
            both = self.fit_on_two_ranks(norm, self.momentum(norm))
        first, second = map(Run.from_plain, both)
        for round, seen in first.rounds.items():
            seen.rows |= second.rounds[round].rows  # each rank shows those of its own clients
            for name, of_clients in second.rounds[round].state.items():
                seen.state[name] = of_clients | seen.state.get(name, {})
        return first

    # -------------------------------------------------------------------------------------------------- to compare

    def problem_of(self, run: Run, layer_rates: tuple[float, float] = RATES, norm: bool = False) -> Problem:
        """What the equations have to know of a run: who took part, and the local work that the strategy asks for."""
        rounds = run.rounds.values()
        return Problem(
            [seen.turns for seen in rounds],
            layer_rates,
            run.epochs_per_turn,
            self.make().federation.steps_per_turn,
            counted=[seen.counted for seen in rounds],
            norm=norm,
            momentum=self.momentum(norm),
            auxiliary=run.auxiliary,
        )

    def follows_equations(self, run: Run, layer_rates: tuple[float, float] = RATES, norm: bool = False) -> float:
        """Compare a run with the equations, and its bytes with their formula; returns the largest difference."""
        problem = self.problem_of(run, layer_rates, norm)
        expected = self.equations(problem)
        self._names = [*expected] if isinstance(expected, Mapping) else []
        self.require_all_models(run, problem)
        if isinstance(expected, Mapping):
            difference = largest(from_named_equations(run, expected), self.tolerance)
        else:
            difference = self.follows_array(run, problem, np.asarray(expected))
        if self.bytes_per_round is not None:
            compare_bytes(run, [self.bytes_per_round(problem, round) for round in range(problem.rounds)])
        return difference

    def require_all_models(self, run: Run, problem: Problem) -> None:
        """Raise a ValueError if the equations leave out a client model, and warn if they may do so."""
        strategy = self.make()
        models = [*strategy.extra_models, *{EVALUATED} & run.rounds[0].state.keys()]
        if missing := [name for name in models if name not in self._names]:
            raise ValueError(
                f"The equations do not check the clients' models {missing}. Return a mapping with these keys, each "
                "with a list of all clients' models per round."
            )
        if problem.phases > 1 and not self._names and (own := declared(strategy, "own")):
            warnings.warn(
                f"The equations do not check the per-client state {own}. If it holds personal models, return a "
                "mapping with these names.",
                stacklevel=2,
            )

    def follows_array(self, run: Run, problem: Problem, expected: np.ndarray) -> float:
        width, clients = len(problem.start), problem.num_clients
        if expected.shape not in ((problem.rounds, width), (problem.rounds, clients, width)):
            raise ValueError(
                f"the equations return an array {list(expected.shape)}, but it should be the server's model after each "
                f"round, {[problem.rounds, width]}, or all clients' rows, {[problem.rounds, clients, width]}."
            )
        return largest(from_equations(run, expected), self.tolerance)

    def resumes(self, whole: Run, norm: bool = False) -> float:
        """Go on from the checkpoints of a run, and require the same bits."""
        checkpoints = [*whole.checkpoints.items()]
        for place, checkpoint in checkpoints[-1:] if norm else checkpoints:  # with buffers too, one is enough
            again = self.train(norm=norm, resume=checkpoint)
            self.equals(again, whole, f"interrupted {place} and resumed", tolerance=0.0)
        return 0.0

    def equals(self, run: Run, whole: Run, how: str, tolerance: float | None = None) -> float:
        """Compare a run with the one to which it should be equal; returns the largest difference."""
        try:
            difference = largest(from_run(run, whole, self._names), self.tolerance if tolerance is None else tolerance)
            if any(seen.total_bytes != whole.rounds[round].total_bytes for round, seen in run.rounds.items()):
                raise Mismatch("the byte counts differ.")
            return difference
        except Mismatch as mismatch:
            raise Mismatch(
                f"{how} the result differs from an uninterrupted, sequential run on one rank: {mismatch}"
            ) from None


@contextmanager
def blaming_the_strategy() -> Iterator[None]:
    """What is raised inside is the strategy's: it has failed, or has refused the mode."""
    try:
        yield
    except Mismatch:
        raise
    except Exception as error:
        raise Mismatch(f"the strategy raises {type(error).__name__}: {error}") from error


@dataclass(frozen=True)
class Mode:
    """A way to train.

    Attributes:
        run: trains and compares; returns the largest difference.
        hint: what it usually means if this mode is wrong, and all before it are right.
    """

    run: Callable[[Check], float]
    hint: str


# The plainest first: what is wrong there is wrong everywhere, and a later mode's hint relies on the earlier ones.
MODES = {
    "one by one": Mode(
        Check.one_by_one,
        "This is the basic mode. If round 0 differs, check weights, signs and local steps; if a later round does, "
        "check the state that is kept between rounds.",
    ),
    "two learning rates": Mode(
        Check.two_learning_rates,
        "The check passes with one learning rate. Look for a formula that applies the learning rate of the "
        "optimizer's first parameter group to all parameters.",
    ),
    "sampled cohort": Mode(
        Check.sampled_cohort,
        "The check passes with full participation. With client sampling, weights must be those of the cohort, a mean "
        "over all clients divides by N, and absent clients keep their state.",
    ),
    "waves": Mode(
        Check.waves,
        "The check passes sequentially. When vectorized, `correct` and local rules receive the gradients and rows of "
        "M clients at once, [M, P]. Compute norms, means and anchors per client.",
    ),
    "resumed": Mode(
        Check.resumed,
        "The check passes without resuming, so state that the next round needs is not in the checkpoint. Declare it "
        "in `shared` if it is equal on all ranks, or in `own` if it is per client.",
    ),
    "two ranks": Mode(
        Check.two_ranks,
        "The check passes on one rank. A rank has the rows of its own clients only, so sums and means over clients "
        "must go through the exchange, and a row index is not a client index.",
    ),
    "BatchNorm": Mode(
        Check.batch_norm,
        "The check passes without float buffers, which must only be averaged over the cohort. By default mix_buffers "
        "calls mix, so override it if mix does more than average. Equations that return a mapping must train with "
        "problem.train, which knows BatchNorm and momentum.",
    ),
}
