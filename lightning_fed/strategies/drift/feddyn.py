"""FedDyn: each client's loss is bent by its own past drift (Acar et al., ICLR 2021)."""

from collections.abc import Mapping
from typing import Any, ClassVar

from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.strategies.server.server import ServerStrategy
from lightning_fed.strategies.weights.client_weights import BySamples, Uniform, weights_named


class FedDynStrategy(ServerStrategy):
    """The mean H of the clients' accumulated drifts h_i moves the server's model; all N count, absent ones too.

    ======== ============================================
    here     in the paper
    ======== ============================================
    h_i      ``-(gradient of client i's linear term) / alpha``
    h        ``-h / alpha``, the server's state
    ======== ============================================

    Clients count equally by default. With ``weighting="samples"`` client i uses ``alpha / (N p_i)``, p_i its share of
    all samples, and the server's means stay uniform, as in the authors' code: this minimizes ``sum_i p_i f_i``.

    Args:
        alpha: weight of the proximal and of the linear term. 0.1 is the default of the published simulations.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own = ("h",), ("h_i",)
    client_means: ClassVar[Mapping[str, str]] = {"h": "h_i"}
    needs_uniform_weights = True
    h: Tensor
    h_i: Tensor
    supports_secure_aggregation = True

    def __init__(self, alpha: float = 0.1, **server: Any) -> None:
        check_numbers("(0, inf)", alpha=alpha)
        self.needs_uniform_weights = not isinstance(weights_named(server.get("weighting") or "uniform"), BySamples)
        super().__init__(**server)
        self.alpha = alpha

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.client_weights = Uniform()

    def make_sampler(self, loader: Any, **plan: Any) -> ClientBatchSampler:
        self._mean_size = sum(map(len, self.shards)) / self.num_clients  # of the data that has just been loaded
        return super().make_sampler(loader, **plan)

    def on_train_start(self) -> None:
        super().on_train_start()
        if any(each.requires_grad and each.element_size() < 4 for _, each in self.bank.named_parameters()):
            rank_zero_warn(
                f"{type(self).__name__} adds the clients' drift to the model in every round, but half precision rounds "
                "away the small local steps that cancel it, so weights keep drifting. Train float32 parameters, as "
                "with precision='bf16-mixed'."
            )

    def alpha_i(self, like: Tensor, local: Local) -> Tensor | float:
        """The alpha of the clients that are taking a step, ``[M, 1]``, or one for all."""
        if self.needs_uniform_weights:
            return self.alpha
        return like.new_tensor([[self.alpha * self._mean_size / len(self.shards[i])] for i in local.clients])

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g += self.alpha_i(g, local) * (y - self.x + self.h_i[local.slots])

    def server_step(self, rows: Tensor) -> None:
        y = self.upload(rows)  # first, since it may clip the rows
        self.h_i += self.updates(rows).mul_(self.here)
        self.h += len(self.contributors) / self.num_clients * (y - self.x)  # = mean of h_i over all N
        self.move_to(y + self.h)
