"""DSGT (Pu, Nedic; Mathematical Programming 2021)."""

from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.gossip.tracking import TrackingStrategy


class DSGTStrategy(TrackingStrategy):
    """Gradient tracking: optimizers step along trackers that were mixed at the step before.

    ``y_i <- sum_j w_ij y_j + g_i^t - g_i^{t-1};  x_i <- x_i - eta y_i;  x_i <- sum_j w_ij x_j``, from y = g = 0 on.
    """

    def track(self, gradients: Tensor, exchange: Exchange, step: int) -> None:
        if step > 0:  # before, all trackers are 0
            exchange.mix_(self.trackers.y, self.sparse_weights(step))
        self.trackers.follow(gradients)
