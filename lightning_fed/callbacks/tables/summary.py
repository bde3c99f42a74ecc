"""What the report says about a table's model. It holds no value of a single row."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import numpy as np

from lightning_fed.callbacks.tables.baselines import Baselines
from lightning_fed.callbacks.tables.held_out import HeldOut
from lightning_fed.callbacks.tables.scores import binned, compare, confusion
from lightning_fed.data import ClientDataModule
from lightning_fed.data.preprocessing import why_unused
from lightning_fed.modules.tabular_model import TabularModel

MAX_SITES = 200  # the largest ones are listed


def columns_of(model: TabularModel, data: ClientDataModule) -> dict[str, Any]:
    """The target, the inputs, and the other columns with the reason."""
    table: Any = data.datasets.train
    used = [*json.loads(model.get_extra_state())["inputs"]]
    reasons = {table.find(name): "listed in ignore" for name in model.ignore}
    otherwise = "not declared" if "*" in model.ignore else "unknown to the model"
    reasons[table.find(data.client_column or "")] = "names the site"
    taken = {*map(table.find, [*used, model.target])}
    others = [name for name in table.column_names if name not in taken]
    rows = np.sort(np.concatenate(data.train_dataset.client_indices))
    for name in {*others} - reasons.keys():
        with suppress(ValueError):  # a loaded model ignores further columns, whatever they hold
            reasons[name] = why_unused(table.table, name, rows, is_id=name in data.identifiers.columns)
    left_out = {name: reasons.get(name) or otherwise for name in others}
    person = data.identifiers.person if data.persons is not None and data.datasets.val is None else None
    columns = {"used": used, "left_out": left_out, "person": person, "problems": table.problems}
    return {"target": model.target, "classes": model.classes, **columns}


def scores_of(
    model: TabularModel, data: ClientDataModule, rows: HeldOut, predictions: dict[str, np.ndarray], is_site: bool
) -> dict[str, Any]:
    """Compare ``predictions["federated"]`` and any others with baselines, overall and at each site."""
    predictions = predictions | _baselines(model, data, rows, is_site)
    targets, persons = rows.targets, rows.persons(data)
    if model.classes:
        metrics, of_site = ["auroc", "average_precision", "balanced_acc"], ["auroc"]
        detail = {"confusion": confusion(predictions["federated"], targets).tolist()}
    else:
        metrics, of_site = ["r2", "mae"], ["mae"]
        targets = targets.astype(float) * model._scale + model._center
        predictions = {name: each.astype(float) * model._scale + model._center for name, each in predictions.items()}
        detail = {"binned": binned(predictions["federated"][:, 0], targets)}
    names, sizes = np.unique(rows.sites[rows.sites != ""], return_counts=True)
    sites = {}
    for site in names[np.argsort(-sizes, kind="stable")[:MAX_SITES]].tolist():
        own = rows.sites == site
        shown = {name: each[own] for name, each in predictions.items() if name != "kept"}
        sites[site] = compare(shown, targets[own], persons[own], of_site) if own.sum() > 1 else {"rows": 1}
    if sites and not is_site:
        sites |= {site: {"rows": 0} for site in _shards(data) if site not in names}
    return {**compare(predictions, targets, persons, metrics), **detail, "sites": sites}


def _shards(data: ClientDataModule) -> dict[str, np.ndarray]:
    train = data.train_dataset
    return dict(zip(map(str, train.client_ids or range(len(train.client_indices))), train.client_indices))


def _baselines(model: TabularModel, data: ClientDataModule, rows: HeldOut, is_site: bool) -> dict[str, np.ndarray]:
    baselines, shards = Baselines(data.datasets.train, model._weights or [1.0] * len(model.classes)), _shards(data)
    training = np.concatenate([*shards.values()])
    found = {"constant": baselines.constant(training, len(rows.targets))}
    if not is_site and (sites := {*rows.sites.tolist()}) <= shards.keys():
        found["alone"] = found["constant"].copy()
        for site in sites:
            found["alone"][rows.sites == site] = baselines.linear(shards[site], rows.inputs[rows.sites == site])
    return found | {"alone" if is_site else "pooled": baselines.linear(training, rows.inputs)}
