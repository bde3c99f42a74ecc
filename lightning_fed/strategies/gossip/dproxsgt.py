"""DProxSGT (Yan, Chen, Chen, Cui, Lu, Xu; ICML 2023, Algorithm 1)."""

from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.gossip.tracking import TrackingStrategy


class DProxSGTStrategy(TrackingStrategy):
    """Gradient tracking: as DSGT, but trackers are mixed before the optimizers step along them.

    ``y_i <- sum_j w_ij (y_j + g_j^t - g_j^{t-1});  x_i <- prox(x_i - eta y_i);  x_i <- sum_j w_ij x_j``.
    """

    def track(self, gradients: Tensor, exchange: Exchange, step: int) -> None:
        self.trackers.follow(gradients)
        exchange.mix_(self.trackers.y, self.sparse_weights(step))
