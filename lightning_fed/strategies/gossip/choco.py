"""CHOCO-SGD (Koloskova, Stich, Jaggi; ICML 2019)."""

from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.gossip.compressed import CompressedGossipStrategy


class ChocoStrategy(CompressedGossipStrategy):
    """Local steps, then compressed differences to public copies (Algorithm 2), Q times per round.

    ``q_i = C(x_i - x_hat_i);  x_hat_j += q_j;  x_i += gamma sum_j w_ij (x_hat_j - x_hat_i)``: clients send, then mix,
    as in that paper. The code of the next one (Koloskova, Lin, Stich, Jaggi, ICLR 2020) mixes first.
    """

    def gossip(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        self.x_hat.publish(rows, exchange, step)
        self.x_hat.mix_(rows, self.gamma)
