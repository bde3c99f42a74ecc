"""The models of the sites after a personalized fit, and which of them predicts a row."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.checkpoints.client_models import ClientModels
from lightning_fed.federation.checkpoints.manifest import KEY
from lightning_fed.federation.strategy import FederatedStrategy

if TYPE_CHECKING:
    from lightning_fed.files.table import Table

SITE_MODELS = "table_site_models"  # in a checkpoint: see `description`
Weights = dict[str, Tensor]


@dataclass
class SiteModels:
    """Weights by site id.

    Attributes:
        column: names each row's site.
        has_global: the module's own weights are a trained model.
        weights: empty if they could not be read.
    """

    column: str | None
    has_global: bool
    weights: dict[str, Weights] = field(default_factory=dict)

    def assign(self, table: Table) -> Iterator[tuple[np.ndarray, list[Weights]]]:
        """Groups of rows, and the models whose mean predicts them. Empty weights are the module's own."""
        from lightning_fed.files.columns import factorize

        is_left, models = np.ones(len(table), dtype=bool), [*self.weights.values()]
        if self.column is None and len(models) == 1:  # a site's own program
            yield np.arange(len(table)), models
            return
        if not models:
            problem = "The sites' models were not loaded from a full checkpoint with its client directory"
        elif self.column is None or table.find(self.column) is None:
            problem = f"{table.where} has no column {repr(self.column) if self.column else 'known to name the site'}"
        else:
            codes, sites = factorize(table.text(self.column))
            for code, site in enumerate(sites):
                if weights := self.weights.get(site) or self.weights.get(re.sub(r"^(-?\d+)[.,]00?$", r"\1", site)):
                    is_left[rows := np.flatnonzero(codes == code)] = False
                    yield rows, [weights]
            if not is_left.any():
                return
            problem = f"{table.locate(self.column, is_left)} names no site that has a model"
        is_mean = bool(models) and not self.has_global
        used = "the mean of the sites' models" if is_mean else "the global model"
        rank_zero_warn(
            f"{problem}, so {used} predicts{'' if is_mean or self.has_global else ', which may be untrained'}. The fit "
            "was personalized: name each row's site, or choose a model from a full checkpoint with export_client."
        )
        yield np.flatnonzero(is_left), models if is_mean else [{}]


def description(trainer: Trainer) -> dict[str, Any]:
    """The arguments of :class:`SiteModels`; empty unless the fit is personalized."""
    strategy = trainer.strategy
    if not isinstance(strategy, FederatedStrategy) or strategy.hides_clients or not strategy.federation.has_bank:
        return {}
    is_averaged = strategy.has_consensus and getattr(strategy, "sends_model", True)
    has_global = is_averaged and not strategy.federation.policy.own_parameters
    if strategy.evaluate != "personal" and (is_averaged if strategy.evaluate == "consensus" else has_global):
        return {}
    # Clients without ids hold several sites each, so a site's name must not be taken for a client's number.
    column = getattr(vars(trainer)["datamodule"], "client_column", None) if strategy.federation.data.ids else None
    return {"column": column, "has_global": bool(has_global)}


def after_fit(trainer: Trainer) -> SiteModels | None:
    """The models of the clients of this site's ranks; a collective call."""
    if not (described := description(trainer)):
        return None
    strategy: Any = trainer.strategy
    ids, ranks = strategy.federation.client_ids, strategy.federation.ranks
    rows = [(k, (strategy.personal_model(k) or strategy.model_of(k)).parameters) for k in strategy.bank.present]
    if ranks.site.world_size > 1 and not ranks.is_elastic:
        gathered = ranks.site.gather_plain([(int(k), row.tolist()) for k, row in rows])
        rows = [(k, torch.tensor(row)) for of_rank in gathered for k, row in of_rank]
    weights = {str(ids[k] if ids else k): strategy.parameters_in(row.detach().cpu().clone()) for k, row in rows}
    return SiteModels(**described, weights=weights)


def unavailable(trainer: Trainer | None) -> SiteModels | None:
    """Warns on use if a personalized fit has left no models in the module, as after forked ranks."""
    strategy = trainer and trainer.strategy
    is_personal = isinstance(strategy, FederatedStrategy) and strategy.evaluate == "personal"
    return SiteModels(None, has_global=False) if is_personal else None


def saved_description(checkpoint: Mapping[str, Any]) -> dict[str, Any]:
    """What a checkpoint says of its sites' models; empty if it has a single model, as an exported one does."""
    if SITE_MODELS in checkpoint:
        saved = checkpoint[SITE_MODELS]
        return dict(saved) if KEY in checkpoint or saved.get("weights_only") else {}
    if KEY not in checkpoint:
        return {}
    column = json.loads(json.loads(checkpoint.get("lightning_fed_experiment", "{}")).get("data.client_column", "null"))
    return {"column": column, "has_global": bool(checkpoint[KEY].get("server_bytes")), "is_of_earlier_release": True}


def from_checkpoint(path: Any, saved: Mapping[str, Any]) -> SiteModels | None:
    """The models in a checkpoint's client directory; ``saved`` is from :func:`saved_description`."""
    if not saved:
        return None
    found, is_earlier = SiteModels(saved["column"], saved["has_global"]), saved.get("is_of_earlier_release")
    try:
        models = ClientModels(path) if isinstance(path, (str, os.PathLike)) else None  # type: ignore[arg-type]
    except (ValueError, OSError):  # `assign` warns when they are needed
        models = None
    if is_earlier and not (models and any("personal" in block for block, *_ in models._clients.values())):
        return None
    if models is not None:
        ids = models._header.get("client_ids")
        for client, model in models.items():
            tensors = {name: value for name, value in model.items() if isinstance(value, Tensor)}
            found.weights[str(ids[client] if ids else client)] = tensors
    return found
