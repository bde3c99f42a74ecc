"""Turns the ``train``, ``val`` and ``test`` arguments of a data module into datasets."""

from __future__ import annotations

import os
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.data.federated_dataset import check_samples
from lightning_fed.data.labels import is_own_table
from lightning_fed.files.values import is_path_list


def check_sources(**sources: Any) -> None:
    """Raise a ValueError for a value that cannot become a dataset. A file may still be made by ``prepare_data``."""
    for name, source in sources.items():
        if isinstance(source, (str, os.PathLike)):
            if not source or not (Path(source).suffix or "*" in str(source) or Path(source).expanduser().exists()):
                raise ValueError(f"{name}={source!r} must be a map-style dataset, a table or the path of one.")
        elif not _is_call(source) and not _is_frame(source):
            check_samples(**{name: source})


def open_source(source: Any, name: str, client_column: str | None = None, *, lists_files: bool = False) -> Any:
    """The dataset for a path, a DataFrame, an Arrow table or a config's ``class_path``; other values pass through.

    A list of strings is a dataset of its own, unless ``lists_files`` is set.
    """
    if _is_call(source):
        source = _call(source, name)
        check_sources(**{name: source})
        if hasattr(source, "with_format") and source.format["type"] is None:
            source = source.with_format("torch")
    if isinstance(source, (str, os.PathLike)) or _is_frame(source) or (lists_files and is_path_list(source)):
        from lightning_fed.files.table_formats import as_table

        return as_table(source, name, client_column=client_column)
    return source


def drop_missing_rows(dataset: Any, name: str, columns: Sequence[str]) -> Any:
    """A table without the rows that lack a value in one of the columns. Evaluation sets need not have them all."""
    if dataset is None or not columns:
        return dataset
    from lightning_fed.files.table import Table

    if not isinstance(dataset, Table):
        raise ValueError(f"drop_missing needs a file or a DataFrame, but {name} is a dataset. Filter it yourself.")
    return dataset.drop_missing([column for column in columns if name == "train" or dataset.find(column)])


def table_in(dataset: Any) -> Any:
    """The raw rows of a dataset that was read as a table; None for any other dataset."""
    if not is_own_table(dataset):
        return None
    from lightning_fed.files.table import Table

    return table if isinstance(table := getattr(dataset, "table", dataset), Table) else None


def drop_totals(dataset: Any, client_column: str | None, may_shrink_to: Callable[[Any], bool] | None = None) -> Any:
    """A table without its rows of totals, with a warning. They stay if ``may_shrink_to`` rejects the result."""
    if dataset is None or table_in(dataset) is not dataset:
        return dataset
    from lightning_fed.files.totals import find_totals

    if not (totals := find_totals(dataset, client_column)).any():
        return dataset
    problem = f"{dataset.place(totals)}: this is a total or an average of other rows"
    rest = dataset.filter(~totals)
    if may_shrink_to is not None and not may_shrink_to(rest):
        rank_zero_warn(f"{problem}, but num_clients, labels or the partitioner counts on it. Remove the row.")
        return dataset
    rank_zero_warn(f"{problem}, and is skipped. To use it, or to resume a run that did, set keep_totals=True.")
    return rest


def _is_call(source: Any) -> bool:
    return isinstance(source, Mapping) and "class_path" in source


def _is_frame(source: Any) -> bool:
    return hasattr(type(source), "__arrow_c_stream__") and hasattr(type(source), "columns")


def _call(config: Mapping[str, Any], name: str) -> Any:
    if unknown := sorted(config.keys() - {"class_path", "init_args", "dict_kwargs"}):
        raise ValueError(f"{name} has the keys {unknown} beside class_path. Move them under init_args.")
    try:
        function = pkgutil.resolve_name(config["class_path"])
    except (ImportError, AttributeError, ValueError) as error:
        raise ValueError(f"{name}: class_path={config['class_path']!r} cannot be imported ({error}).") from None
    arguments = {**(config.get("init_args") or {}), **(config.get("dict_kwargs") or {})}
    return function(**{key: _call(value, key) if _is_call(value) else value for key, value in arguments.items()})
