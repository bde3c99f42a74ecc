"""Resolves ``--ckpt_path last`` to the latest checkpoint of the latest run of the same experiment."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from lightning_fed._lightning import ModelCheckpoint, Trainer, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.choosing import is_last
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checkpoints.manifest import peek

EXPERIMENT = "lightning_fed_experiment"  # in a checkpoint: the JSON of `experiment_of`
LOADER_OPTIONS = ("num_workers", "pin_memory", "persistent_workers", "prefetch_factor")


class Candidate(NamedTuple):
    """A checkpoint, and how its experiment differs: empty if it does not, None if that is unknown."""

    path: Path
    step: int
    difference: str | None


def experiment_of(config: dict[str, Any]) -> dict[str, str]:
    """The settings that identify an experiment, by dotted name. Limits, hardware and logging are not among them."""
    parts = {name: config.get(name) for name in ("seed_everything", "model", "data", "optimizer", "lr_scheduler")}
    settings = dict(_flattened({"trainer.strategy": config.get("trainer", {}).get("strategy"), **parts}))
    if settings.get("trainer.strategy.num_clients") == "null":  # only `fit` copies it from the data
        del settings["trainer.strategy.num_clients"]
    return settings


def resolve_last(trainer: Trainer, experiment: dict[str, str], versions: str) -> str:
    """The checkpoint's path, or ``"last"`` where Lightning's own search applies.

    Args:
        trainer: before it runs.
        experiment: see :func:`experiment_of`.
        versions: glob pattern of the logger's versions to search.
    """
    free = [name for kind in type(trainer.strategy).__mro__ for name in vars(kind).get("free_settings", ())]
    ignored = (
        *(f"trainer.strategy.{name}." for name in free if name != "seed"),
        *(f"data.{n}." for n in LOADER_OPTIONS),
    )
    wanted = {name: value for name, value in experiment.items() if not f"{name}.".startswith(ignored)}
    fixed, of_runs = _folders(trainer, versions)
    files = _newest_first(fixed)
    if last := next(filter(is_last, files), None):  # the strategy handles damaged files and separate disks
        if difference := _difference(last, peek(last), wanted):
            rank_zero_warn(f"{last} was saved with other settings: {difference}.")
        return "last"
    others: list[Candidate] = []
    # A fixed folder may hold several runs, so time decides there. Within one run, progress does.
    for group in [*(_newest_first([folder]) for folder in of_runs), *([file] for file in files)]:
        found = [*_candidates(group, wanted)]
        if same := [each for each in found if each.difference == ""]:
            path = max(same, key=lambda each: (each.step, is_last(each.path))).path
            skipped = f" Skipped {_described(others[0])}." if others else ""
            rank_zero_info(f"--ckpt_path last is {path}.{skipped}")
            return str(path)
        others += found
    if others:
        rank_zero_warn(
            f"--ckpt_path last found no run with these settings. The latest checkpoint is {_described(others[0])}; "
            "pass its path to load it anyway."
        )
    return "last"


def keep_last_current(trainer: Trainer, patches: Patches) -> None:
    """Let ``save_last=True`` save even if the monitored metric has not improved."""

    def save_top_k(callback: ModelCheckpoint, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        save(*args, **kwargs)
        callback._last_global_step_saved = trainer.global_step  # Lightning's condition for writing last.ckpt

    for callback in saving_callbacks(trainer):
        if callback.save_last is True:
            patches.wrap(callback, "_save_topk_checkpoint", partial(save_top_k, callback))


def _flattened(settings: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in settings.items():
        if isinstance(value, dict) and "class_path" in value:
            yield f"{prefix}{name}", value["class_path"].rpartition(".")[2]
            yield from _flattened((value.get("init_args") or {}) | (value.get("dict_kwargs") or {}), f"{prefix}{name}.")
        elif not ("privacy" in prefix and "seed" in name):  # which is a secret
            yield f"{prefix}{name}", json.dumps(value, default=str)


def _folders(trainer: Trainer, versions: str) -> tuple[list[Path], list[Path]]:
    """The checkpoint folders that every start uses, and those of single runs, the latest first."""
    callbacks, logger = saving_callbacks(trainer), trainer.logger
    fixed = [Path(callback.dirpath) for callback in callbacks if callback.dirpath]
    if len(fixed) == len(callbacks):
        return fixed, []
    if logger is None:
        return [*fixed, Path(trainer.default_root_dir, "checkpoints")], []

    def age(folder: Path) -> tuple[int, float]:
        number = folder.parent.name.partition("version_")[2]
        return int(number) if number.isdecimal() else -1, folder.stat().st_mtime

    root = Path(logger.save_dir or trainer.default_root_dir, str(logger.name))
    folders = sorted(root.glob(f"{versions}/checkpoints"), key=age, reverse=True)
    return (fixed, folders) if versions == "*" else ([*fixed, *folders], [])


def _newest_first(folders: list[Path]) -> list[Path]:
    times = {}
    for file in (file for folder in folders for file in folder.glob("*.ckpt")):
        with suppress(FileNotFoundError):  # a running fit has replaced it
            times[file] = file.stat().st_mtime
    return sorted(times, key=times.__getitem__, reverse=True)


def _candidates(files: list[Path], wanted: dict[str, str]) -> Iterator[Candidate]:
    for path in files:
        if "optimizer_states" in (content := peek(path)):
            yield Candidate(path, content["global_step"], _difference(path, content, wanted))
        else:
            rank_zero_warn(
                f"--ckpt_path last skips {path}, which {'has only weights' if content else 'is unreadable'}."
            )


def _difference(path: Path, content: dict[str, Any], wanted: dict[str, str]) -> str | None:
    config = path.parent.parent / "config.yaml"
    if EXPERIMENT in content:
        stored = json.loads(content[EXPERIMENT])
    elif config.parent.name.startswith("version_") and config.is_file():  # a run of an earlier release
        stored = experiment_of(yaml.safe_load(config.read_text(encoding="utf-8")) or {})
    else:
        return None
    changed = (name for name, value in wanted.items() if stored.get(name, value) != value)
    return next((f"{name} was {stored[name]}, and is now {wanted[name]}" for name in changed), "")


def _described(other: Candidate) -> str:
    return f"{other.path} ({other.difference or 'its settings are unknown'})"
