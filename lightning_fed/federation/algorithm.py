"""What an algorithm is to the engine: what a strategy declares, the methods that it overrides, and nothing else.

Shapes: N = clients, C = clients on this rank that have rows, M = those of them that take a local step together, P =
trainable parameters that clients share, B = float buffer numbers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

import numpy as np
from torch import Tensor, nn

from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.virtual_clock import VirtualClock

AUXILIARY = "fed_auxiliary"  # the name of the auxiliary module inside the user's


class Arrival(NamedTuple):
    """A client's work reaches a server that does not wait.

    Attributes:
        seconds: virtual time.
        client: whose work.
        version: of the server's model from which it had begun.
        staleness: versions that the server has made since.
    """

    seconds: float
    client: int
    version: int
    staleness: int


@dataclass(frozen=True)
class RoundFacts:
    """What an algorithm tells callbacks of a round, beside the cohort that the participation knows.

    Attributes:
        numbers: what should be logged, by name.
        aggregators: clients that averaged the round's models.
        joined: clients that came online in the round; ``left``: those that went offline, with or without a goodbye.
        offline: clients that were offline when it ended.
        arrivals: in order, where clients do not wait for each other.
    """

    numbers: dict[str, float] = field(default_factory=dict)
    aggregators: Sequence[int] = ()
    joined: Sequence[int] = ()
    left: Sequence[int] = ()
    offline: Sequence[int] = ()
    arrivals: Sequence[Arrival] = ()


class Local:
    """The clients that are taking a local step: one (M = 1), or a vectorized group.

    Attributes:
        clients: who they are.
        slots: their places among the rows ``[C, P]``, and so in own state: ``self.c_i[local.slots]`` is ``[M, P]``.
        step: number of this optimizer step in their round, from 0.
        phase: of the round; see :attr:`Algorithm.phases`.
    """

    def __init__(
        self,
        clients: Sequence[int],
        slots: slice | list[int],
        step: int,
        phase: str,
        rates: Callable[[], Tensor],
        has_gradient: Callable[[], Tensor],
        *,
        part: Callable[[], Tensor] | None = None,
        ends_step: bool = True,
    ) -> None:
        self.clients, self.slots, self.step, self.phase = clients, slots, step, phase
        self._rates, self._has_gradient = rates, has_gradient
        # With several optimizers: the elements of this one, bool [P], and whether it is the step's last.
        self._part, self._ends_step = part, ends_step

    @property
    def rates(self) -> Tensor:
        """The learning rate beside each number of a row ``[P]``; see :attr:`ClientBank.rates`."""
        return self._rates()

    @property
    def has_gradient(self) -> Tensor:
        """Bool ``[P]``; where it is False the optimizer leaves a row alone, and changes to g are ignored."""
        return self._has_gradient()


class Algorithm(ABC):
    """The communication of a federated or decentralized algorithm; one round calls the methods in this order.

    Only :meth:`mix` must be written. Rows and the :class:`Exchange` are all that an algorithm sees of the federation;
    it never calls ``torch.distributed``.

    Attributes:
        shared: attributes that are state, equal on all ranks: tensors, plain values, or objects with ``state`` and
            ``load_state``. Classes add to what their base declares.
        own: attributes that are state of each client, a row each: ``[C, ...]``.
        client_means: maps shared state to the own state whose mean over all clients it is. Sites can join or leave
            only if every class that declares state sets it, to ``{}`` if that state does not depend on the clients.
        free_settings: constructor arguments that may change when a run is resumed.
        extra_models: names of the models that each client has besides its main one. Each has its own buffers and
            optimizer state, and a phase names the one that it trains.
        phases: the parts of a round, in each of which its cohort does its local work; names, or objects of
            :class:`~lightning_fed.federation.plan.phases.Phase`.
        new_clients: how many clients, the last ones, are never sampled, to measure how well new clients are served.
        has_consensus: clients train towards one model, so distances to their mean and its change are meaningful.
        finetune_lr: the learning rate of phases after the aggregation; by default the optimizer's, without a schedule.
        gathers_gradients: the clients' gradients meet before their optimizers step: see :meth:`directions`.
        one_model: all clients train one model, with one optimizer state; only for what gathers gradients.
        settles_nonfinite: the algorithm itself deals with rows that are not finite.
        supports_fault_tolerance: it stays correct if ranks fail or return (``on_peer_loss="drop"``). Test this first:
            a lost message can silently leave two ranks with different state.
        supports_sharding: it treats each column of the rows by itself, as ``shard_client=True`` needs; not inherited.
        supports_sample_privacy: it reads clients' data only through the gradients of local steps; not inherited.
    """

    shared: ClassVar[Sequence[str]] = ()
    own: Sequence[str] = ()
    client_means: ClassVar[Mapping[str, str]] = {}
    free_settings: ClassVar[Sequence[str]] = ()
    extra_models: Sequence[str] = ()
    phases: Sequence[str] = ("local steps",)
    new_clients: int = 0
    finetune_lr: float | None = None
    has_consensus: bool = True
    _writes_frozen_weights: ClassVar[bool] = False  # when it aggregates, so a stopped fit saves the earlier ones
    _is_personalized: ClassVar[bool] = False  # its result is a model for each client
    gathers_gradients: bool = False
    one_model: bool = False
    settles_nonfinite: bool = False
    supports_fault_tolerance: bool = False
    supports_sharding: ClassVar[bool] = False
    supports_sample_privacy: ClassVar[bool] = False

    def declares(self, flag: str) -> bool:
        """Whether the algorithm's own class sets a flag; a subclass may break what its base has declared."""
        return bool(vars(type(self)).get(flag))

    @property
    def keeps_rows(self) -> bool:
        """Whether a client's row outlives its round.

        If not, only the cohort has rows, from before :meth:`start_round` on, which must write all of them, until the
        next round begins. Methods then get the rows of the cohort's clients on this rank alone, and gossip is not
        possible. Own state outlives the round all the same.
        """
        return True

    @property
    def accumulates_state(self) -> bool:
        """Whether shared state depends on all earlier rounds, so that a rank which has missed some must fetch it."""
        return False

    @property
    def averages_once(self) -> bool:
        """Whether :meth:`mix` begins with one ``Exchange.average``, which can then carry the engine's messages too."""
        return False

    @property
    def hides_clients(self) -> bool:
        """Whether callbacks are shown the consensus model between joint steps, and never that of one client."""
        return False

    def prepare(self, module: nn.Module) -> None:
        """Look at the user's module, for example to find its head; called first in every run of the Trainer."""

    def auxiliary_module(self, module: nn.Module) -> nn.Module | None:
        """Parameters to train beside the module's own, such as a second head; ``self.auxiliary_model`` afterwards.

        They are part of the rows, under names that begin with ``fed_auxiliary.``, and the user's optimizer steps them.
        They are in no ordinary checkpoint or exported model.
        """
        return None

    def personal_parameters(self) -> Sequence[str]:
        """Name patterns of parameters that never leave their client, in addition to ``own_parameters``."""
        return ()

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        """What a declared state begins with; of own state what one client has.

        Args:
            name: as it was declared.
            zeros: ``[P]``, at least float32: the default. To start from the model, assign in :meth:`setup_algorithm`.
        """
        return zeros

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        """Make what the algorithm needs, when rows exist; called once a fit, before a checkpoint is restored.

        Declared state has its initial values already, which may be replaced here.
        """

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        """What happens before the first local step of a round, for example the download of a server's model."""

    def cohort_of_phase(self, phase: str, cohort: np.ndarray, round: int) -> np.ndarray:
        """Who trains in a phase: by default those whom the participation has chosen for the round.

        Whoever trains in any phase before the aggregation takes part in the round: it has a row, gets what
        :meth:`start_round` sends, and contributes.

        Args:
            phase: its name.
            cohort: chosen for the round, sorted, int64.
            round: from 0; it may be asked for before the last one is over, so depend on no state.

        Returns:
            one or more clients, also others than the chosen ones; equal on all ranks.
        """
        return cohort

    def clients_after_mix(self, round: int, num_clients: int) -> np.ndarray:
        """Who trains in the phases that follow a round's aggregation; by default everybody. Depend on no state."""
        return np.arange(num_clients)

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        """What happens before the first local step of a phase, if there are several.

        The rows are those of the phase's model.
        """

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        """What clients' losses are told (label counts, anchors, prototypes), as ``self.client_context`` of the module.

        Args:
            clients: who are about to take a local step.
            slots: their places among the rows, and in own state.

        Returns:
            by name, a value for each of them: ``[M, ...]``.
        """
        return {}

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        """Run one client's ``training_step``; override it to change the loss. It may run under ``vmap``.

        Args:
            step: calls the user's ``training_step`` on the minibatch.
            batch: the minibatch.
            context: this client's part of :meth:`context`.

        Returns:
            What a ``training_step`` returns.
        """
        return step()

    @property
    def changes_loss(self) -> bool:
        """Whether :meth:`run_training_step` does anything, which needs automatic optimization."""
        return type(self).run_training_step is not Algorithm.run_training_step

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        """Change the gradients of a local step in place, after accumulation and unscaling and before clipping.

        Args:
            g: gradients of the clients that are taking the step, ``[M, P]``.
            y: their rows, ``[M, P]``; not to be changed.
            local: who they are, and how far.
        """

    @property
    def corrects(self) -> bool:
        """Whether :meth:`correct` does anything; if not, gradients need not be gathered into rows."""
        return type(self).correct is not Algorithm.correct

    def after_joint_step(self, joint: JointBatch) -> None:
        """What happens when this rank's clients have taken a local step each, before the round is over."""

    def directions(self, gradients: Tensor, exchange: Exchange) -> Tensor | None:
        """What the clients' optimizers take for their gradients; called before each round's step on every rank.

        Args:
            gradients: of this rank's clients, ``[C, P]``, at least float32; may be changed.
            exchange: of this rank.

        Returns:
            ``[C, P]``, or None to leave out the step on all ranks (which must agree).
        """
        return gradients

    def pass_time(self, clock: VirtualClock, cohort: np.ndarray, local_steps: np.ndarray) -> None:
        """Let a round's local steps pass on the virtual clock, if there is one; called before :meth:`mix`.

        Override it in an algorithm that keeps the clock's times itself, and set ``exchange.clock`` to None after
        ``setup_distributed`` if its communication should not advance them either.

        Args:
            clock: the strategy's.
            cohort: who took part, int64 ``[cohort]``.
            local_steps: optimizer steps of each of them, int64 ``[cohort]``.
        """
        clock.local_work(cohort, local_steps)

    def corrupt_rows(self, rows: Tensor, exchange: Exchange) -> None:
        """Let simulated attackers replace their rows, before rows are checked and mixed; called on every rank."""

    def starts(self, rows: Tensor) -> Tensor | None:
        """What each row was when its client began the round, ``[C, P]``; None: that is not remembered."""
        return None

    @abstractmethod
    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        """The communication of a round, in place on the rows ``[C, P]`` of this rank's clients.

        Called after the last local step of a round, on every rank. ``self.round`` is the round that ends,
        ``self.cohort`` who took part.
        """

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """The same for float buffers (BatchNorm statistics) ``[C, B]``; by default they are mixed like parameters.

        Override it if :meth:`mix` does more than average, for example if it keeps a momentum or sends other messages.
        """
        self.mix(buffers, exchange)

    def finish(self, rows: Tensor, exchange: Exchange) -> None:
        """What follows the communication of the last round that the Trainer's ``max_epochs`` allows.

        It comes before the last validation and the last checkpoint.
        """

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        """The model that is evaluated and exported, ``[P]``: by default the mean of all clients' rows."""
        return rows[0].clone() if self.one_model else exchange.mean(rows)

    def consensus_buffers(self, buffers: Tensor, exchange: Exchange) -> Tensor:
        """The float buffers of that model, ``[B]``."""
        return exchange.mean(buffers)

    def client_models(self, rows: Tensor) -> Tensor:
        """What ``evaluate="clients"`` measures, ``[C, P]``: by default the clients' rows."""
        return rows

    def personal_model(self, client: int) -> Model | None:
        """The model that is evaluated and exported for a client of this rank; None: see :meth:`client_models`."""
        return None

    def _export_warning(self) -> tuple[int, str] | None:
        """If :meth:`personal_model` lacks trained parts: the first client for which it does, and what to say."""
        return None

    def run_evaluation_step(self, step: Callable[[], Any], batch: Any, client: int) -> Any:
        """Run ``validation_step`` or ``test_step`` for a client's model; override it to predict with an ensemble."""
        return step()

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        """Take over weights that user code has written into the consensus model between rounds (pruning, projection).

        The clients' rows have them already. A server's model must take them here, and so must copies of rows that the
        algorithm keeps.

        Args:
            changed: bool ``[P]``.
            model: their new values are in ``model[changed]``, ``[P]``.

        Raises:
            ValueError: if the algorithm cannot.
        """
        raise ValueError(
            f"The module's weights were written between two rounds, which {type(self).__name__} does not support "
            "because it keeps copies of the models. Modify them in training_step or optimizer_step instead."
        )

    def overwrite_buffers(self, changed: Tensor, buffers: Tensor) -> None:
        """The same for float buffers ``[B]``; what clients have is not the algorithm's to change."""

    def _averaged_buffers(self) -> list[Tensor]:
        """The float buffers ``[..., B]`` that it keeps for later rounds, whose unit vectors the engine normalizes."""
        return []

    def round_facts(self, round: int) -> RoundFacts:
        """What callbacks may log and draw of a round that has ended, from 0; equal on all ranks."""
        return RoundFacts()

    def measure(self, exchange: Exchange) -> dict[str, float]:
        """What a monitor may log beside, at the price of a pass over rows or a collective call; equal on all ranks."""
        return {}
