"""Takes a resumed fit through a change of its sites."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule
from lightning_fed.features.sites.changes.matching import (
    SITES_KEY,
    Origins,
    local_origins,
    renumber,
    require_known_sites,
)
from lightning_fed.features.sites.changes.newcomers import load_callback_states, shared_checkpoint
from lightning_fed.features.sites.changes.resizing import require_repeatable_round, start_of_pass
from lightning_fed.features.sites.changes.shared_state import (
    load_state_of_others,
    obstacle,
    recompute_means,
    state_for_others,
)
from lightning_fed.features.sites.report_history import HISTORY_KEY
from lightning_fed.federation.checkpoints.optimizer_states import guard
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.clients.parameters import names_like
from lightning_fed.federation.exchange.ranks import Ranks, decode, encode
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.module.initial_model import common_tensors


class SiteChanges:
    """Serves one Trainer call, which calls the methods in this order.

    A new site sets up like a fresh fit, and then receives the shared state from the first site that has a checkpoint.
    With fault tolerance, it catches up like a site that has missed rounds instead.

    Attributes:
        has_changed: sites have joined, left or changed places.
        is_new: this site has no state in the checkpoint.
    """

    def __init__(self, federation: Federation, is_partial: bool = False) -> None:
        self.federation, self._is_partial = federation, is_partial  # whether only some sites have a checkpoint
        self._origins: Origins = []
        self._report: dict[str, Any] | None = None
        self._sender: int | None = None  # the rank that serves new sites
        self.has_changed = self._was_resized = self.is_new = self._is_written = False

    @property
    def readers(self) -> Ranks:
        """The ranks that open a checkpoint together."""
        return self.federation.ranks.site if self._is_partial else self.federation.ranks.lockstep

    def identify(self, saved: FederationCheckpoint, checkpoint: dict[str, Any]) -> int | None:
        """This rank's first client as the checkpoint numbers it; None for a new site."""
        federation, header = self.federation, saved.header
        origin: int | None = federation.exchange.clients.start
        entry, count = checkpoint.get(SITES_KEY, {}), len(header["turns"])
        self._was_resized = entry.get("is_resized", False)
        if may_change_sites(federation) and header.get("sources") and all(b - a == 1 for a, b in header["blocks"]):
            self._origins = local_origins(saved, entry.get("names"), federation)
            origin = self._origins[federation.exchange.host]
            if self._origins != [*range(count)]:
                checkpoint.pop(HISTORY_KEY, None)
        self._report = {"origin": origin, "names": entry.get("names"), "count": count, "round": header["round"]}
        sizes = [] if self._was_resized else (header.get("sources") or {}).get("sizes", [])
        longest = max((max(size["batches"]) for size in sizes), default=None)
        checkpoint[SITES_KEY] = {**self._report, "longest": longest}  # for extensions
        return origin

    def match(self, saved: FederationCheckpoint | None) -> FederationCheckpoint | None:
        """Renumber the checkpoint for the present sites; a new site gets None. A collective call."""
        federation, ranks = self.federation, self.federation.ranks
        if not may_change_sites(federation):
            return saved
        site, origins, known = federation.exchange.host, self._origins, self._report
        if not ranks.is_elastic:
            reports = ranks.gather_sites("checkpoint", self._report)
            if known := next(filter(None, reports.values()), None):
                require_known_sites(federation, reports)
            origins = [report and report["origin"] for report in reports.values()]
        if known is None or origins == [*range(known["count"])] or (saved is not None and not self._origins):
            return saved
        if not (kept := [index for index, origin in enumerate(origins) if origin is not None]):
            raise ValueError(f"The checkpoint is of other sites, {known['names']}. Fit without ckpt_path.")
        self.has_changed, self.is_new = True, origins[site] is None
        if None in origins and not ranks.is_elastic:
            self._sender = ranks.site_of.index(kept[0])
        if saved is None or self.is_new:
            return None
        renumber(saved, origins, site)
        return saved

    def admit(self, saved: FederationCheckpoint | None, module: LightningModule) -> FederationCheckpoint | None:
        """Give new sites the global model and the position in the run, before clients exist; a collective call.

        Raises:
            ValueError: if the strategy cannot change its clients.
        """
        federation = self.federation
        if not self.has_changed:
            return saved
        if what := obstacle(federation):
            raise ValueError(
                f"Sites have joined or left, but {what} depends on the set of clients. Resume with the original sites, "
                "or load the weights with `load_from_checkpoint` and fit without ckpt_path."
            )
        if saved is not None:
            saved.header["clock"] = None
            if saved.header["joint_index"]:
                require_repeatable_round(saved, federation)
                saved.header.update(joint_index=0, applied_rates=None)
        if self._sender is not None:
            common, content = shared_tensors(module, federation), b""
            if saved is not None and federation.ranks.global_rank == self._sender:
                content = encode(shared_checkpoint(saved, module, federation, common))
            content = federation.ranks.broadcast_bytes(content, self._sender)
            saved = saved or self._load(decode(content), module, common)
        return saved

    @torch.no_grad()
    def _load(self, shared: dict[str, Any], module: LightningModule, common: dict[str, Any]) -> FederationCheckpoint:
        site, self._is_written = self.federation.exchange.host, shared["is_written"]
        for name, tensor in shared["weights"].items():
            common[name].copy_(tensor)
        load_callback_states(module.trainer, shared["callbacks"])
        guard(shared["trainer"])
        # Only now, since the user's `on_load_checkpoint` hooks would look for entries that this site never saved.
        module.trainer._checkpoint_connector._loaded_checkpoint = shared["trainer"]
        header = {
            **shared["header"],
            "blocks": [],
            "written": [],
            "layers": {"rows": [], "buffers": [], "counters": []},
        }
        del header["settings"]["parameters"]  # personalized ones may differ in shape
        saved = FederationCheckpoint(header, Path("of the other sites"), None, {}, restarts_clients=True)
        saved.states, saved.positions = [({site: 0}, state) for state in shared["optimizers"]], {site: start_of_pass(0)}
        saved.has_other_sites = True
        return saved

    def describe_clients(self, saved: FederationCheckpoint) -> None:
        """Complete a new site's header from the clients that it has created."""
        if self.is_new:
            bank = self.federation.bank
            kinds = {"rows": bank.whole_layers, "buffers": bank.buffer_layers, "counters": bank.counter_layers}
            saved.header["layers"] = {kind: [(each.name, each.shape) for each in kinds[kind]] for kind in kinds}
            saved.header["written"] = [vector.clone() for vector in bank.consensus] if self._is_written else []

    def share_state(self) -> None:
        """Give new sites the algorithm's restored state, and update its means over clients; a collective call."""
        federation, ranks = self.federation, self.federation.ranks
        federation.position.is_resized = self._was_resized
        if self._sender is not None:
            content = encode(state_for_others(federation)) if ranks.global_rank == self._sender else b""
            content = ranks.broadcast_bytes(content, self._sender)
            if self.is_new:
                load_state_of_others(federation, decode(content))
        if self.has_changed:
            recompute_means(federation)


def may_change_sites(federation: Federation) -> bool:
    """Whether each client is a site."""
    return federation.ranks.are_sites and federation.num_clients == federation.layout.num_hosts


def shared_tensors(module: nn.Module, federation: Federation) -> dict[str, Tensor]:
    """The parameters and buffers that all sites must have: not the personalized and local ones."""
    personal = names_like(federation.policy.own_parameters, [*dict(module.named_parameters())], "own_parameters")
    common = common_tensors(module, [True] if federation.policy.float_buffers == "mix" else [])
    return {name: tensor for name, tensor in common.items() if name not in personal}
