"""BEER (Zhao, Li, Li, Richtarik, Chi; NeurIPS 2022)."""

from torch import Tensor

from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.gossip.compressed import CompressedTrackingStrategy

NO_PROXIMAL = OptionConstraints("BEERStrategy", breaks={"proximal_step": "use CDProxSGTStrategy"})


class BEERStrategy(CompressedTrackingStrategy):
    """Compressed gradient tracking that mixes the public copies before updating them (Algorithm 1).

    ``V += gamma (W G - G) + g^t - g^{t-1};  G += C(V - G);  X += gamma (W H - H) - eta V;  H += C(X - H)``, with V the
    trackers, G and H the public copies of V and X. The first tracker is not published, as in the paper.
    """

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        return [NO_PROXIMAL, *super().option_constraints()]

    def track(self, gradients: Tensor, exchange: Exchange, step: int) -> None:
        self.y_hat.mix_(self.trackers.y, self.gamma)
        self.trackers.follow(gradients)
        if step > 0:
            self.y_hat.publish(self.trackers.y, exchange, step)

    def gossip(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        self.x_hat.mix_(rows, self.gamma)
        self.x_hat.publish(rows, exchange, step)
