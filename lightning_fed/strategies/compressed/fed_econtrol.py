"""EControl on pseudo-gradients: several local steps, then one compressed message about what they have changed."""

from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.rounds.ends import leave_out_round
from lightning_fed.strategies.compressed.error_feedback import ErrorFeedbackStrategy
from lightning_fed.strategies.server.server import ServerStrategy


class FedEControlStrategy(ErrorFeedbackStrategy, ServerStrategy):
    """Clients train y_i from x, and estimate the mean h of ``x - y_i``; then ``x <- x - h``, or ``server_optimizer``.

    Args:
        compressor: the update compressor C; by default top-k with 1 % of the entries.
        error_feedback: ``"econtrol"``, ``"ef21"``, ``"ef"`` or ``"none"``.
        eta: how strongly EControl feeds its error back.
        h0: the clients' estimates after the first round.
        **federation: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`, and for the others
            :class:`~lightning_fed.strategies.compressed.error_feedback.ErrorFeedbackStrategy`.
    """

    may_skip_updates = True  # in rounds with a non-finite update
    needs_uniform_weights = True

    @property
    def keeps_rows(self) -> bool:
        return True  # all clients take part in every round

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        rows.copy_(self.x)  # nobody sends it: every client knows h, and so x

    def server_step(self, rows: Tensor) -> None:
        self.clip_updates(rows, self.x)
        h = self.estimate_mean(self.x - rows)
        if h is None:
            leave_out_round(self.federation)
        else:
            self.server.step(h.clone() if self.server.has_optimizer else h)  # an optimizer may overwrite its gradient
        self.require_finite(self.x)

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        super().mix_buffers(buffers, exchange)
        self.server_buffers = exchange.mean(buffers)

    def _averaged_buffers(self) -> list[Tensor]:
        return []  # clients continue from their own
