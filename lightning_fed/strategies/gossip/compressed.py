"""The bases of compressed gossip: neighbours know public copies of a client's vectors, and are sent how these change.

Shapes: C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Literal

from torch import Tensor

from lightning_fed.checks import check_choice, check_kinds, check_numbers, given
from lightning_fed.compression import Compressor, TopK
from lightning_fed.constraints import OptionConstraints, members_of
from lightning_fed.federation.exchange.compressed_channel import CompressedChannel
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.public_copies import PublicCopies
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.strategies.decoding import compare_decoding
from lightning_fed.strategies.gossip.gossip import GossipStrategy
from lightning_fed.strategies.gossip.tracking import TrackingStrategy
from lightning_fed.topology import Topology, TopologyName


def keeps_copies(algorithm: str) -> OptionConstraints:
    """The member of an algorithm whose clients have public copies."""
    return OptionConstraints(
        algorithm,
        needs={
            "full_participation": "neighbors keep copies of each other's models",
            "all_ranks_live": "neighbors keep copies of each other's models, which a rejoining rank would lack",
            "contraction": "the public copies would not track the models otherwise",
        },
        breaks={"whole_rows": "use GossipStrategy"},
    )


class CompressedGossipStrategy(GossipStrategy):
    """Gossip of compressed differences between models and their public copies.

    Args:
        topology: who talks to whom; it must not change from round to round.
        compressor: of the messages; by default the largest tenth of the entries.
        gamma: mixing rate, in (0, 1]. It must be the smaller, the more a compressor leaves out; papers tune it. 0.3 is
            ours, for a tenth of the entries.
        start: public copies of the models at the start: ``"zero"`` as in the papers, or the initial ``"model"``, which
            all clients know without a message.
        **gossip: see :class:`~lightning_fed.strategies.gossip.gossip.GossipStrategy`.

    Attributes:
        x_hat: the public copies of the models.

    Raises:
        ValueError: if a setting is out of range, or the compressor is no contraction.
    """

    shared: ClassVar[Sequence[str]] = ("x_hat",)

    def __init__(
        self,
        topology: Topology | TopologyName = "ring",
        compressor: Compressor | None = None,
        gamma: float = 0.3,
        start: Literal["zero", "model"] = "zero",
        **gossip: Any,
    ) -> None:
        check_kinds(Compressor, **given(compressor=compressor))
        check_choice("start", start, "zero", "model")
        check_numbers(gamma=gamma)
        if not 0 < gamma <= 1:
            raise ValueError(f"gamma={gamma} must be above 0 and at most 1: it is the mixing rate.")
        self.compressor = compressor if compressor is not None else TopK(0.1)
        self.gamma = gamma
        self.start = start
        super().__init__(topology=topology, **gossip)

    def option_constraints(self) -> list[OptionConstraints]:
        """What the settings need of each other, and what they break."""
        return [
            keeps_copies(type(self).__name__),
            *super().option_constraints(),
            *members_of(compressor=self.compressor),
        ]

    def setup_distributed(self) -> None:
        super().setup_distributed()
        if self.topology.period(self.num_clients) != 1:
            raise ValueError(
                f"topology={type(self.topology).__name__} changes from round to round, but compressed gossip "
                "accumulates the messages of fixed neighbors. Use a static topology."
            )

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.x_hat = self.public_copies("x", rows if self.start == "model" else zeros_like(rows))
        compare_decoding(self.federation, self.x_hat.channel)

    def public_copies(self, name: Literal["x", "y"], start: Tensor) -> PublicCopies:
        """Copies that are equal to ``start`` ``[C, P]`` at first; ``name`` is what they are of."""
        start = start.to(state_dtype(start), copy=True)
        number = ("x", "y").index(name)
        channel = CompressedChannel(self.compressor, self.federation.layers, start, self.seed, number)
        return PublicCopies(channel, self.sparse_weights(0), start, name)

    def measure(self, exchange: Exchange) -> dict[str, float]:
        return self.x_hat.measure(exchange)


class CompressedTrackingStrategy(TrackingStrategy, CompressedGossipStrategy):
    """The same with gradient trackers, of which there are public copies too.

    Args:
        topology: who talks to whom; it must not change from round to round.
        **settings: see :class:`~lightning_fed.strategies.gossip.tracking.TrackingStrategy` and
            :class:`CompressedGossipStrategy`.

    Attributes:
        y_hat: the public copies of the trackers, 0 at the start.
    """

    shared: ClassVar[Sequence[str]] = ("y_hat",)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.y_hat = self.public_copies("y", zeros_like(rows))

    def measure(self, exchange: Exchange) -> dict[str, float]:
        of_trackers = self.y_hat.measure(exchange)
        return {**super().measure(exchange), **{f"tracker_{name}": value for name, value in of_trackers.items()}}


def zeros_like(rows: Tensor) -> Tensor:
    """Zeros without memory of their own."""
    return rows.new_zeros(()).expand_as(rows)
