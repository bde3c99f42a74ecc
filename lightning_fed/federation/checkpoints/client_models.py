"""Clients' models from a checkpoint, without a Trainer."""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch._utils import _unflatten_dense_tensors
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import get_filesystem, rank_zero_warn
from lightning_fed.compat.storage import federation_migrations, upgrade_checkpoint
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO, followed, path_of, read_mapped
from lightning_fed.federation.checkpoints.earlier_formats import migrated_files
from lightning_fed.federation.checkpoints.manifest import directories_for, examine, peek
from lightning_fed.federation.checkpoints.references import resolved
from lightning_fed.federation.checkpoints.saving import KEY, block_name
from lightning_fed.federation.clients.stacked_states import parts_of
from lightning_fed.federation.selection import load

CHECKPOINT_WRAPPER = "_checkpoint_wrapped_module."  # of activation checkpointing; in names, but in no state dict


class SavedModel(dict[str, Tensor]):
    """A state dictionary that knows its checkpoint.

    Attributes:
        checkpoint: what else is in that, which a module's ``on_load_checkpoint`` may want to see; no states of
            optimizers, which may be larger than the model.
    """

    def __init__(self, weights: Mapping[str, Tensor], checkpoint: Mapping[str, Any] | None = None) -> None:
        super().__init__(weights)
        if metadata := getattr(weights, "_metadata", None):  # the layers' versions; loading writes into it
            self._metadata = copy.deepcopy(metadata)
        left_out = ("state_dict", "optimizer_states", KEY)
        self.checkpoint = {key: value for key, value in (checkpoint or {}).items() if key not in left_out}

    def __reduce__(self) -> tuple[Any, ...]:
        """As a class that ``torch.load`` accepts, also without this package."""
        return OrderedDict, (), vars(self), None, iter(self.items())


class ClientModels(Mapping[int, SavedModel]):
    """The state dictionary of each client that has a row, for ``module.load_state_dict``.

    On a local disk a client's numbers are read when it is asked for. What no client's training has changed is the
    consensus model's.

    Args:
        checkpoint: path of the ordinary file.
        module: see :func:`client_models`.
        personal: whether to prefer the models that the algorithm exports to those that it aggregates.
        weights_only: see :func:`client_models`.

    Raises:
        ValueError: if it was not saved by a federation, or is damaged.
    """

    def __init__(
        self,
        checkpoint: str | Path,
        *,
        module: nn.Module | None = None,
        personal: bool = True,
        weights_only: bool = True,
    ) -> None:
        self._personal, self._read = personal, partial(read_mapped, weights_only=weights_only)
        path = followed(path_of(checkpoint))
        content = upgrade_checkpoint(self._read(path), path)
        if KEY not in content:
            raise ValueError(
                f"{str(path)!r} was not saved by a federated strategy, or only with its weights, so it contains no "
                "client models. Save during the fit with ModelCheckpoint(save_weights_only=False)."
            )
        self._header, self._consensus = content[KEY], SavedModel(content["state_dict"], content)
        if self._header["settings"].get("privacy") is not None:
            rank_zero_warn(
                f"The client models in {str(path)!r} have no privacy noise, and neither has their average. Release "
                "only the global model."
            )
        # A plugin of the user's has written one file.
        load = self._header["files"].__getitem__ if "files" in self._header else self._reader_beside(path)
        if federation_migrations(self._header, path):
            load = migrated_files(content, path, load, module).__getitem__
        blocks = {start: load(block_name(start, stop)) for start, stop in self._header["blocks"]}
        blocks = resolved(blocks, self._consensus)
        self._clients = {
            client: (block, start, slot)
            for start, block in blocks.items()
            for slot, client in enumerate(block["present"])
        }
        if not self._clients:
            raise ValueError(
                f"{str(path)!r} has no client models: it was saved between rounds, and all clients start the next one "
                "from the global model. Load that with load_from_checkpoint, or train with save_client_models=True."
            )
        self._own = {
            client: (state["own"], row)
            for block in blocks.values()
            for clients, state in block["clients"]
            for row, client in enumerate(clients)
        }
        self._initial = {name: value for block in blocks.values() for name, value in block.get("initial", {}).items()}
        self._keys = self._renamed_keys()

    def _renamed_keys(self) -> dict[str, str]:
        """The file's keys by the module's names, where hooks have removed a wrapper's name or a common prefix."""
        layers, weights = self._header["layers"], self._consensus
        rows = [name for name, _ in layers["rows"] if not name.startswith(f"{AUXILIARY}.")]
        names = {name for each in layers.values() for name, _ in each} | {*self._header["tied"]}
        names.update(*(own for own, _ in self._own.values()))
        prefixes = [name[: end + 1] for name in rows[:1] for end, letter in enumerate(name) if letter == "."]
        for prefix in ["", *(each for each in prefixes if all(name.startswith(each) for name in rows))]:
            keys = {}
            for name in sorted(names - weights.keys()):
                short = name.removeprefix(prefix).replace(CHECKPOINT_WRAPPER, "")
                key = short if short in weights else short.replace("_orig_mod.", "")
                if key in weights and key not in names:
                    keys[name] = key
            if not rows or any(name in weights or name in keys for name in rows):
                return keys
        if weights:
            rank_zero_warn(
                f"The checkpoint's state_dict has other keys than the module, such as {next(iter(weights))!r}, and "
                f"these hold the global model. Load a client's weights by the module's names, such as {rows[0]!r}."
            )
        return {}

    def _reader_beside(self, path: Path) -> Callable[[str], dict[str, Any]]:
        directory, wrong = examine(path)
        if wrong or directory is None:
            what = "; ".join(wrong) or f"its client directory {self._header['directory']} was not found beside it"
            raise ValueError(
                f"The checkpoint {str(path)!r} is damaged ({what}). Restore the file and its client directory from a "
                "backup, or use another checkpoint."
            )
        self._directory = directory
        return lambda name: self._read(directory / name)

    def __getitem__(self, client: int) -> SavedModel:
        content, start, slot = self._clients[client]
        content = content | (content.get("personal", {}) if self._personal else {})
        if self._personal and client >= self._header.get("export_warning", [math.inf])[0]:
            rank_zero_warn(self._header.pop("export_warning")[1])
        model = SavedModel(self._consensus, self._consensus.checkpoint)
        model.update({name: model[key] for name, key in self._keys.items()})
        for kind, layers in self._header["layers"].items():
            templates = [torch.empty(shape, device="meta") for _, shape in layers]
            place = client - start if kind == "counters" else slot  # which clients have without a row, too
            if kind == "rows" and self._header.get("sharded"):
                files, shapes = load("sharding.files"), [shape for _, shape in layers]
                row = files.read_shards(files.row_of(content[kind], place), self._directory, shapes, None)
            else:
                row = content[kind][place].clone()
            tensors = _unflatten_dense_tensors(row, templates)
            for (name, _), tensor in zip(layers, tensors):
                is_resized = kind != "rows" and model.get(name, tensor).shape != tensor.shape  # by a hook, for all
                if not (is_resized or name.startswith(f"{AUXILIARY}.")):
                    model[name] = tensor
        own, place = self._own.get(client, ({}, 0))
        # Of what only other clients have changed, the consensus model has their mean.
        model.update({name: self._initial[name].clone() for name in (self._initial.keys() & model.keys()) - own.keys()})
        model.update(parts_of({name: values for name, values in own.items() if name in model}, [place])[0])
        warn_of_extra_state(model, own)
        # Buffers that are not saved are in no state dictionary.
        model.update(
            {name: model[first] for name, first in self._header["tied"].items() if {name, first} <= set(model)}
        )
        for name, key in self._keys.items():
            model[key] = model[name]
            if CHECKPOINT_WRAPPER in name:  # which cannot load its own names
                model[name.replace(CHECKPOINT_WRAPPER, "")] = model.pop(name)
        return model

    def __iter__(self) -> Iterator[int]:
        return iter(self._clients)

    def __len__(self) -> int:
        return len(self._clients)


def warn_of_extra_state(model: SavedModel, own: Iterable[str]) -> None:
    """``get_extra_state`` was called for the global model only, but may return values that each client has."""
    for name in sorted({*own} - model.keys()):
        if (key := f"{name.rpartition('.')[0]}._extra_state".lstrip(".")) in model:
            rank_zero_warn(
                f"A client's {key!r} is that of the global model, although it has its own {name!r}. If predictions "
                "depend on that value, keep it in a buffer and train with float_buffers='local'."
            )
            return


def warn_of_added_weights(model: SavedModel, entries: Mapping[str, Any]) -> None:
    """``on_save_checkpoint`` was called for the global model only, but may save an average that each client has."""
    shapes = {each.shape for each in model.values() if torch.is_tensor(each) and each.dim()}
    for key in sorted(entries.keys() - {"hyper_parameters", "datamodule_hyper_parameters", "loops"}, key=str):
        if any(torch.is_tensor(each) and each.shape in shapes for each in tree_leaves(entries[key])):
            rank_zero_warn(
                f"The exported checkpoint's {key!r} is that of the global model. If the module swaps it in, as with a "
                "moving average, all exported clients predict alike. Keep it in buffers, with float_buffers='local'."
            )


def export_client(checkpoint: str | Path, client: int | str, path: str | Path, *, weights_only: bool = True) -> None:
    """Save one client's model as an ordinary Lightning checkpoint, for ``load_from_checkpoint``.

    Args:
        checkpoint: path of a federated checkpoint, with its client directory beside it.
        client: the client's index, or its id as a string.
        path: the file to write. It has no optimizer state and no other client's personal model.
        weights_only: see :func:`client_models`.

    Raises:
        ValueError: if the checkpoint has no model of this client, or ``path`` is a federated checkpoint.
    """
    models = ClientModels(checkpoint, weights_only=weights_only)
    ids = models._header.get("client_ids")
    named = {ids[index]: index for index in models} if ids else {}
    index = named.get(client) if isinstance(client, str) else client
    if index is None or index not in [*models]:
        choices = [*named] if named and isinstance(client, str) else [*models]
        raise ValueError(f"{str(checkpoint)!r} has no model of client {client!r}. Choose one of {choices[:20]}.")
    if named.get(str(client), index) != index:
        rank_zero_warn(f"Client {index} has the id {ids[index]!r}. For the id {client}, pass the string '{client}'.")
    replaced = peek(path_of(path))  # a checkpoint of a newer format is never replaced
    is_unreadable = not replaced and get_filesystem(path).exists(str(path))
    if (KEY in replaced or is_unreadable) and directories_for(path_of(path)):
        raise ValueError(f"path={str(path)!r} is a federated checkpoint, which would be lost. Choose another file.")
    model = models[index]
    kept = {key: value for key, value in model.checkpoint.items() if key not in ("callbacks", "lr_schedulers")}
    if models._own.get(index, ({}, 0))[0].keys() - model.keys():
        warn_of_added_weights(model, kept)
    renamed = {name.replace(CHECKPOINT_WRAPPER, "") for name in models._keys} - {*models._keys.values()}
    weights = OrderedDict((key, value) for key, value in model.items() if key not in renamed)
    vars(weights).update({key: value for key, value in vars(model).items() if key == "_metadata"})
    DurableCheckpointIO().save_checkpoint({**kept, "state_dict": weights}, str(path))


def client_models(
    checkpoint: str | Path, *, module: nn.Module | None = None, weights_only: bool = True
) -> ClientModels:
    """Load the client models of a checkpoint: ``module.load_state_dict(client_models("last.ckpt")[3])``.

    Args:
        checkpoint: path of the checkpoint file, with its client directory beside it.
        module: needed only for a format 1 checkpoint of a module with frozen or tied parameters or custom buffers.
        weights_only: False also unpickles objects, such as hyperparameters; use it only for a file that you trust.

    Returns:
        A mapping from client index to state dict. Personalized strategies give the models that they evaluate. Other
        server strategies omit idle clients unless ``evaluate="clients"``.

    Raises:
        ValueError: if the checkpoint has no client models, or is damaged.
    """
    return ClientModels(checkpoint, module=module, weights_only=weights_only)
