"""The ordinary file has whole weights, and each rank writes its shards of the other files."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule
from lightning_fed.features.sharding.files import write_shards
from lightning_fed.features.sharding.module import sharded_state, whole_state
from lightning_fed.features.sharding.shards import Sharding, sharding_of
from lightning_fed.federation.checkpoints.disks import Disk
from lightning_fed.federation.checkpoints.durable_files import Digest, UrlPath
from lightning_fed.federation.checkpoints.manifest import KEY
from lightning_fed.federation.checkpoints.saving import ALGORITHM, CheckpointWriter, Files, contents_of
from lightning_fed.federation.rounds.consensus import Consensus
from lightning_fed.federation.trainer.checkpointing import Checkpointing
from lightning_fed.module_state.tensor_subclasses import whole_of


class ShardedCheckpointing(Checkpointing):
    @property
    def _is_sharded(self) -> bool:
        """False in a process whose ranks have not connected."""
        return isinstance(self.federation.sharding, Sharding)

    def state_dict(self, module: LightningModule) -> dict[str, Any]:
        state = super().state_dict(module)
        return whole_state(state, sharding_of(self.federation), module.global_rank == 0) if self._is_sharded else state

    def _is_cast(self, module: LightningModule) -> bool:
        return False

    def loadable(self, checkpoint: Mapping[str, Any], module: LightningModule) -> Mapping[str, Any]:
        if not self._is_sharded:
            return checkpoint
        return {"state_dict": sharded_state(checkpoint["state_dict"], module, sharding_of(self.federation))}

    def _find_disk(self, path: Path) -> Disk:
        disk = super()._find_disk(path)
        if self._is_sharded and (disk.count > 1 or isinstance(path, UrlPath)):
            raise ValueError(
                f"With shard_client=True all ranks write into one folder, but {str(path.parent)!r} is a URL, or is not "
                "shared by all nodes. Set the `dirpath` of ModelCheckpoint to a folder on a shared file system."
            )
        return disk


class ShardedWriter(CheckpointWriter):
    def _contents(self, checkpoint: dict[str, Any]) -> Files:
        checkpoint[KEY]["sharded"] = True
        as_client = replace(self.disk, writes_clients=True, is_writer=False)  # every rank has a part of each file
        return contents_of(self.federation, self.running, {}, as_client) | {ALGORITHM: self.federation.state.of_all()}

    def _write_files(self, contents: Files, directory: Path) -> dict[str, Digest]:
        federation, disk = self.federation, self.disk
        shapes = [layer.shape for layer in federation.bank.whole_layers]
        contents, digests = write_shards(contents, directory, sharding_of(federation), shapes, len(federation.layers))
        mine = [name for name in contents if (disk.is_writer if name == ALGORITHM else disk.writes_clients)]
        return digests | super()._write_files({name: contents[name] for name in mine}, directory)


class ShardedConsensus(Consensus):
    def written(self) -> list[Tensor]:
        bank = self.federation.bank
        bank.absorb()
        if not (self.is_shown and any(self.federation.ranks.gather_plain(bank.is_written()))):
            return []
        layers = sharding_of(self.federation).layers_of(bank.consensus[0], [each.shape for each in bank.whole_layers])
        row = torch.cat([whole_of(layer).flatten().cpu() for layer in layers])
        return [row, *(vector.to("cpu", copy=True) for vector in bank.consensus[1:])]
