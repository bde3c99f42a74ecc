"""Fault-tolerant ranks have no collectives, so they compare their models and measure all data themselves."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed.features.sites.setup import LOCAL, SiteSetup
from lightning_fed.federation.data.full_batch import share_full_batch
from lightning_fed.federation.data.training_data import SourceSetup
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import require_agreement
from lightning_fed.federation.module.initial_model import digest_of
from lightning_fed.federation.plan.sources.client_sources import ClientSources
from lightning_fed.federation.plan.sources.loaders import Strided, independent, length_of
from lightning_fed.federation.rounds.evaluation import Evaluation
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders
from lightning_fed.federation.trainer.client_setup import ClientSetup

SAME_START = (
    "These ranks have a different initial model. Call seed_everything(...) before creating the module, and use the "
    "same ckpt_path on all ranks."
)


class PeerSetup(ClientSetup):
    _can_broadcast = False

    def _agree_on_checkpoint(self, module: LightningModule) -> None:
        """A rank that is behind catches up."""

    def _start_alike(self, module: LightningModule, fitting: bool, resumes: bool) -> None:
        peers = self.federation.peers
        if peers is not None and not (peers.has_returned and resumes):  # which may have found a newer checkpoint
            require_same_weights(module, self.federation)


def require_same_weights(module: nn.Module, federation: Federation) -> None:
    digest = digest_of(*(value for value in module.state_dict().values() if isinstance(value, Tensor)))
    require_agreement(federation, "initial model", {"a model with the checksum": digest}, SAME_START)


class PeerSiteSetup(SiteSetup, PeerSetup):
    def _start_like_others(self, module: LightningModule) -> None:
        digests = {f"{name} with the checksum": digest_of(t) for name, t in self._common_tensors(module).items()}
        require_agreement(self.federation, "initial model", digests, f"{SAME_START} {LOCAL}")


class PeerSources(SourceSetup):
    def _measured_clients(self) -> range:
        return range(self.federation.num_clients)

    def _shared(self, data: Any) -> ClientSources:
        if length_of(data) == 1:
            share_full_batch(self.federation)
            return self._own(lambda client: independent(data))
        rank_zero_warn(
            "With on_peer_loss='drop', every client reads the whole training loader and keeps each N-th "
            "minibatch, so a sample can reach several clients. If the loader shards itself by rank, that skips "
            "data. Use ClientLoaders instead."
        )
        step = self.federation.num_clients
        return self._own(lambda client: Strided(independent(data), client, step), shares_seed=True)


class LeaderLoaders(HostedLoaders):
    def _hosted(self, clients: list[int], federation: Federation) -> list[int]:
        return clients  # the leader validates alone


class LeaderEvaluation(Evaluation):
    def _evaluate_clients(self, clients: Sequence[int], step: partial[Any], batch: Any) -> Any:
        """The leader reads the data of all clients, but lacks the models of other ranks."""
        hosted, held_out = self.federation.exchange.clients, self.federation.num_clients
        clients = [client for client in clients if client in hosted or client >= held_out]
        return super()._evaluate_clients(clients, step, batch) if clients else None
