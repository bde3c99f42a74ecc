"""Checkpoints under a URL are written there, all of them, and resumed from there; a plugin may write them too."""

from __future__ import annotations

import warnings
from argparse import Namespace
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import fsspec  # type: ignore[import-untyped]
import pytest
import torch
from federations import Classifier, samples, silent_trainer
from lightning.fabric.plugins import CheckpointIO
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from torch.utils.data import DataLoader

from lightning_fed import GossipStrategy, client_models, newest_complete_checkpoint


def test_a_federation_saves_to_a_url_and_resumes_from_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    data = DataLoader(samples(24), 4)

    def fit(epochs: int, folder: str, **resume: str) -> torch.Tensor:
        torch.manual_seed(0)
        module, callback = Classifier(), ModelCheckpoint(folder, filename="{epoch}", save_last=True)
        strategy = GossipStrategy(num_clients=3, seed=1)
        trainer = silent_trainer(strategy, max_epochs=epochs, callbacks=[callback], enable_checkpointing=True)
        trainer.fit(module, data, **resume)
        return torch.cat([value.double().flatten() for value in module.state_dict().values()])

    fit(1, "memory://runs/short")
    files = [Path(file).name for file in fsspec.filesystem("memory").ls("/runs/short", detail=False)]
    assert sorted(file.split("-")[0] for file in files) == [
        "epoch=0.ckpt",
        "epoch=0.federation",
        "last.ckpt",
        "last.federation",
    ]
    assert len(client_models("memory://runs/short/last.ckpt")[2]) == len(Classifier().state_dict())
    resumed = fit(2, "memory://runs/resumed", ckpt_path="memory://runs/short/last.ckpt")
    torch.testing.assert_close(resumed, fit(2, "memory://runs/whole"), rtol=0, atol=0)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["run*", "what?", "lr=[1,2]"])
def test_a_folders_name_is_no_pattern(name: str) -> None:
    def fit(folder: str, epochs: int, **resume: str) -> None:
        strategy, callback = GossipStrategy(num_clients=3), ModelCheckpoint(folder, "e[{epoch}]", save_last=True)
        trainer = silent_trainer(strategy, max_epochs=epochs, callbacks=[callback], enable_checkpointing=True)
        trainer.fit(Classifier(), DataLoader(samples(24), 4), **resume)

    fit("memory://odd/run1", 1)
    fit(f"memory://odd/{name}", 1)
    fit(f"memory://odd/{name}", 2, ckpt_path=f"memory://odd/{name}/last.ckpt")
    for folder, newest in (("run1", 0), (name, 1)):
        found = {
            Path(file).name.split("-")[0] for file in fsspec.filesystem("memory").ls(f"/odd/{folder}", detail=False)
        }
        assert found == {f"{kind}.{part}" for kind in (f"e[epoch={newest}]", "last") for part in ("ckpt", "federation")}
    fsspec.filesystem("memory").store.clear()


def test_a_plain_trainer_says_what_it_leaves_out(tmp_path: Path) -> None:
    data = DataLoader(samples(24), 4)
    trainer = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1)
    trainer.fit(Classifier(), data)
    trainer.save_checkpoint(tmp_path / "it.ckpt")
    with pytest.warns(UserWarning, match="the federated strategy that saved this: without it the clients' models"):
        silent_trainer("auto", max_epochs=2).fit(Classifier(), data, ckpt_path=tmp_path / "it.ckpt")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*federated strategy that saved this")
        silent_trainer(GossipStrategy(num_clients=3), max_epochs=2).fit(
            Classifier(), data, ckpt_path=tmp_path / "it.ckpt"
        )


@pytest.mark.parametrize("extra", [1, Namespace(lr=1)], ids=["plain values", "other objects"])
def test_a_plain_trainers_file_in_the_place_of_a_federated_one_is_not_damaged(extra, tmp_path):
    class Saves(Classifier):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["extra"] = extra

    data, path = DataLoader(samples(24), 4), tmp_path / "it.ckpt"
    for strategy in (GossipStrategy(num_clients=3), "auto"):
        trainer = silent_trainer(strategy, max_epochs=1)
        trainer.fit(Saves(), data)
        trainer.save_checkpoint(path)
    expected = trainer.validate(trainer.lightning_module, data)
    evaluation = silent_trainer(GossipStrategy(num_clients=3))
    assert evaluation.validate(Saves(), data, path, weights_only=False) == expected
    path.write_bytes(path.read_bytes()[:-100])
    with pytest.raises(ValueError, match="is damaged"):
        silent_trainer(GossipStrategy(num_clients=3)).validate(Saves(), data, path, weights_only=False)


def test_a_trainer_that_has_trained_nothing_saves_weights_only(tmp_path: Path) -> None:
    data = DataLoader(samples(24), 4)
    trained = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1)
    trained.fit(Classifier(), data)
    trained.save_checkpoint(tmp_path / "trained.ckpt")
    trainer = silent_trainer(GossipStrategy(num_clients=3, evaluate="clients"))
    trainer.validate(Classifier(), data, ckpt_path=tmp_path / "trained.ckpt")
    with pytest.raises(ValueError, match=r"has trained nothing.*save_checkpoint\(path, weights_only=True\)"):
        trainer.save_checkpoint(tmp_path / "it.ckpt")
    trainer.save_checkpoint(tmp_path / "it.ckpt", weights_only=True)
    assert Classifier.load_from_checkpoint(tmp_path / "it.ckpt")


def test_options_that_nobody_reads_are_refused(tmp_path: Path) -> None:
    trainer = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1)
    trainer.fit(Classifier(), DataLoader(samples(24), 4))
    with pytest.raises(TypeError, match="storage_options="):
        trainer.save_checkpoint(tmp_path / "it.ckpt", storage_options={"acl": "private"})
    assert not list(tmp_path.iterdir())


class OwnFiles(CheckpointIO):
    """As small as a plugin may be: it makes no folders, and deletes files alone."""

    def save_checkpoint(self, checkpoint: dict[str, Any], path: str, storage_options: Any = None) -> None:
        torch.save(checkpoint, path + ".new")
        Path(path + ".new").rename(path)

    def load_checkpoint(self, path: str, map_location: Any = None, weights_only: bool | None = None) -> Any:
        return torch.load(path, map_location, weights_only=True)

    def remove_checkpoint(self, path: str) -> None:
        Path(path).unlink()


class Sealed(AsyncCheckpointIO):
    """Writes in the background, and nobody else can read it."""

    def save_checkpoint(self, checkpoint: dict[str, Any], path: str, storage_options: Any = None) -> None:
        torch.save(checkpoint, content := BytesIO())
        sealed = torch.frombuffer(bytearray(content.getvalue()), dtype=torch.uint8) ^ 85
        super().save_checkpoint({"sealed": sealed}, path, storage_options)

    def load_checkpoint(self, path: str, *args: Any, **kwargs: Any) -> Any:
        sealed = super().load_checkpoint(path, weights_only=True)["sealed"]
        return torch.load(BytesIO((sealed ^ 85).numpy().tobytes()), weights_only=True)


@pytest.mark.parametrize("plugin", [OwnFiles, Sealed, AsyncCheckpointIO, lambda: AsyncCheckpointIO(OwnFiles())])
@pytest.mark.filterwarnings("ignore:AsyncCheckpointIO does not write")
def test_a_plugin_may_write_the_files(plugin: Callable[[], CheckpointIO], tmp_path: Path) -> None:
    def fit(epochs: int, folder: Path, resume: Path | None = None) -> torch.Tensor:
        torch.manual_seed(0)
        module, strategy = Classifier(momentum=0.9), GossipStrategy(num_clients=3, seed=1, optimizer_state="keep")
        saving = ModelCheckpoint(folder, "{epoch}", save_last=True)
        settings: dict[str, Any] = {"callbacks": [saving], "enable_checkpointing": True, "plugins": [plugin()]}
        trainer = silent_trainer(strategy, max_epochs=epochs, **settings)
        trainer.fit(module, DataLoader(samples(24), 4), ckpt_path=resume)
        return torch.cat([value.double().flatten() for value in module.state_dict().values()])

    whole = fit(3, tmp_path / "whole")
    fit(2, tmp_path / "run")
    # What a plugin of one's own does to a file is done to all that is kept, and a copy of the file is a whole one.
    kinds = {"ckpt", "federation"} if plugin is AsyncCheckpointIO else {"ckpt"}
    found = {path.name.split("-")[0] for path in (tmp_path / "run").iterdir()}
    assert found == {f"{name}.{kind}" for name in ("epoch=1", "last") for kind in kinds}
    if plugin is Sealed:
        assert [*torch.load(tmp_path / "run/last.ckpt")] == ["sealed"]
    torch.testing.assert_close(fit(3, tmp_path / "run", tmp_path / "run/last.ckpt"), whole, rtol=0, atol=0)
    if plugin is OwnFiles:
        # What was written without it is replaced as a whole.
        plain = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1)
        plain.fit(Classifier(), DataLoader(samples(24), 4))
        plain.save_checkpoint(tmp_path / "run/last.ckpt")
        assert len([*(tmp_path / "run").glob("last.federation-*")]) == 1
        fit(4, tmp_path / "run", tmp_path / "run/epoch=2.ckpt")
        assert {path.suffix for path in (tmp_path / "run").iterdir()} == {".ckpt"}
        assert len(client_models(tmp_path / "run/last.ckpt")) == 3
        with pytest.raises(ValueError, match="has no manifest, so it cannot be verified"):
            newest_complete_checkpoint(tmp_path / "run")
