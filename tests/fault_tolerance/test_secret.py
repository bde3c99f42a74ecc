"""A stranger reaches the store of a federation, and a rank sends what no rank should: the others go on as if alone."""

from __future__ import annotations

import json
import os
import sys
import traceback
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from elastic_ranks import FIRST_FIT, ElasticRanks
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch import Callback, seed_everything
from ranks import run_ranks

from lightning_fed import GossipStrategy
from lightning_fed.cli import main
from lightning_fed.features.fault_tolerance.network.links import AddressStore, PeerLost
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork, Received
from lightning_fed.features.sites.store.secret import (
    SECRET_FILE_VARIABLE,
    SECRET_VARIABLE,
    Signatures,
    SignedStore,
    flag,
    integer,
    secret_of_run,
)
from lightning_fed.federation.checks.settings import check_transport

SECRET = "correct horse battery staple"
NUM_RANKS, NUM_CLIENTS, EPOCHS = 3, 6, 4


@pytest.fixture
def store() -> dist.TCPStore:
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


@pytest.fixture
def secret(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    return SECRET


def test_a_secret_comes_from_a_variable_or_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert secret_of_run() == b""
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    assert secret_of_run() == SECRET.encode()
    (tmp_path / "secret").write_text(SECRET + "\n")
    monkeypatch.setenv(SECRET_FILE_VARIABLE, str(tmp_path / "secret"))
    with pytest.raises(ValueError, match="leave one out"):
        secret_of_run()
    monkeypatch.delenv(SECRET_VARIABLE)
    assert secret_of_run() == SECRET.encode()
    (tmp_path / "secret").write_text("tiny")
    with pytest.raises(ValueError, match="holds 4 characters, which is too short") as refusal:
        secret_of_run()
    assert "tiny" not in str(refusal.value)
    (tmp_path / "secret").unlink()
    (tmp_path / "secret").write_bytes(b"\x80" * 32)
    with pytest.raises(ValueError, match=f"{SECRET_FILE_VARIABLE} names is not valid text"):
        secret_of_run()
    monkeypatch.setenv(SECRET_FILE_VARIABLE, SECRET)  # by mistake
    with pytest.raises(ValueError, match=f"{SECRET_FILE_VARIABLE} names cannot be read: No such file") as refusal:
        secret_of_run()
    assert SECRET not in "".join(traceback.format_exception(refusal.value))


def test_a_signature_counts_for_one_text_place_and_fit() -> None:
    mine, other = Signatures(b"a" * 16, "run/0"), Signatures(b"a" * 16, "run/1")
    signed = mine.sign(b"text", "here")
    assert mine.open(signed, "here") == b"text"
    assert mine.open(signed, "there") is mine.open(signed + b"s", "here") is mine.open(b"text", "here") is None
    assert other.open(signed, "here") is Signatures(b"b" * 16, "run/0").open(signed, "here") is None
    note = mine.sign_note("note", "here")
    assert mine.open_note(note, "here") == b"note" and mine.open_note(note, "here") is None
    assert mine.refused == 4


def test_what_a_stranger_writes_over_a_value_is_put_back(store: dist.TCPStore) -> None:
    first, second = (
        SignedStore(store.clone(), Signatures(b"a" * 16, "run")).value("leader", integer(0, 1)) for _ in range(2)
    )
    assert first.get() is None and first.compare_set(None, 0) == second.get() == 0
    for forged in ("1", "", "\0" * 100):
        store.set("leader", forged)
        assert second.compare_set(0, 1) == 1 and second.compare_set(1, 0) == 0
    store.delete_key("leader")
    assert second.get() == first.get() == 0
    store.set("over", "true")
    assert SignedStore(store, Signatures(b"a" * 16, "run")).value("over", flag).get() is None
    with pytest.raises(ValueError, match=f"use a different secret than rank or site 1. Set {SECRET_VARIABLE}"):
        for rank, key in enumerate((b"a" * 16, b"b" * 16)):
            SignedStore(store, Signatures(key, "run")).require_equal_secret(rank)


NO_COUNTS = [b"", b"two", b"-1", b"1.5", b"\xff\xfe", b"9" * 30, b"1" * 100_000]


@pytest.mark.parametrize("text", NO_COUNTS, ids=range(len(NO_COUNTS)))
def test_what_is_no_value_is_ignored_and_counted(store: dist.TCPStore, text: bytes) -> None:
    signatures = Signatures(b"", "run")
    signed = SignedStore(store, signatures)
    value = signed.value("leader", integer(0, 1))
    value.set(1)
    assert signed.add("signs", 3) == 3
    for key in ("leader", "signs", "new"):
        store.set(key, text)  # type: ignore[arg-type]
    assert value.get() == 1 and signed.add("signs", 0) == 3 and signed.add("signs", 2) == 5
    assert signed.value("new", flag).get() is None and signed.add("new", 1) == 1
    assert signatures.refused >= 1


@pytest.mark.parametrize("key", [b"", b"a" * 16], ids=["no secret", "secret"])
def test_gloo_gets_no_address_but_those_of_ranks(store: dist.TCPStore, key: bytes) -> None:
    one, other = (AddressStore(store, Signatures(key, "run"), "link") for _ in range(2))
    one.set("0", b"address")
    assert other.get("0") == b"address"
    for forged in (b"", b"\xff" * 170, store.get("0")[:-1], b"1" * 100_000):
        store.set("0", forged)  # type: ignore[arg-type]
        with pytest.raises(ConnectionError, match="the store has no address under 0"):
            other.get("0")


def test_two_ranks_hear_each_other_and_no_stranger(store: dist.TCPStore, secret: str) -> None:
    first, second = (PeerNetwork("127.0.0.1", store.port, rank, 2, "fit") for rank in range(2))
    raw = dist.PrefixStore("fit", store)
    for forged in ('{"kind": "stop"}', '{"kind": "note", "sender": 0, "header": {}}', "\0", "x" * 100_000):
        raw.queue_push("mail/1/1", forged)
    first.note(1, {"number": 1})
    item = second.inbox.get(timeout=10)
    assert isinstance(item, Received) and item.header == {"number": 1} and second.signatures.refused == 4
    row = torch.arange(1000.0)
    first.send(1, {"number": 2}, [row])
    item = second.inbox.get(timeout=30)
    assert isinstance(item, Received) and torch.equal(item.tensors[0], row)
    second.most_bytes = 3999
    first.send(1, {"number": 3}, [row])
    assert not isinstance(second.inbox.get(timeout=30), Received), "refused, and the link with it"
    assert first.inbox.get(timeout=30) == PeerLost(1)
    second.most_bytes = 4000
    first.send(1, {"number": 4}, [row])
    item = second.inbox.get(timeout=30)
    assert isinstance(item, Received) and item.header == {"number": 4}
    first.close()
    second.close()


class Hostile(Callback):
    """Sends the other ranks all kinds of things, rows of the wrong shape and with infinite numbers among them."""

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        network, round = trainer.strategy.peers.network, trainer.strategy.round
        step = [round + 1, 0]
        rows: dict[str, Any] = {"kind": "rows", "clients": [2], "excluded": []}
        for rank in (0, 1):
            for kind in (
                "rows",
                "sum",
                "part",
                "average",
                "want",
                "ask",
                "model",
                "model?",
                "logs",
                "modest",
                [],
                None,
            ):
                network.note(rank, {"kind": kind})
                network.note(rank, {"kind": kind, "step": "no step", "entries": 3, "results": 7})
            network.send(rank, {**rows, "step": step}, [torch.full((1, 276), torch.inf)])
            network.send(rank, {**rows, "step": step}, [torch.ones(3)])
            network.send(rank, {"kind": "model", "results": {}}, [torch.ones(3)])
            network.send(rank, {"kind": "sum", "step": step, "weight": -1, "bytes": "many"}, [torch.ones(3)])


def fit(with_hostile: bool) -> Any:
    os.environ[SECRET_VARIABLE] = SECRET
    seed_everything(3)
    strategy = GossipStrategy(num_clients=NUM_CLIENTS, on_peer_loss="drop", ping_timeout=5.0, timeout=20)
    is_hostile = with_hostile and os.environ["RANK"] == "2"
    callbacks = [Hostile()] if is_hostile else []
    trainer = silent_trainer(strategy, int(os.environ["WORLD_SIZE"]), max_epochs=EPOCHS, callbacks=callbacks)
    module = Classifier(norm=False)
    trainer.fit(module, *loaders(clients(NUM_CLIENTS)))
    return strategy.round, torch.nn.utils.parameters_to_vector(module.parameters()).detach().numpy()


@pytest.mark.integration
def test_ranks_bear_a_hostile_one_and_strangers() -> None:
    with ElasticRanks(NUM_RANKS, fit, True) as ranks:
        ranks.await_key(f"{FIRST_FIT}/told/started/0")
        for rank in range(NUM_RANKS):
            for forged in ('{"kind": "stop"}', '{"kind": "note", "sender": 0, "header": {"kind": "stop"}}', "\0"):
                ranks.store.queue_push(f"{FIRST_FIT}/mail/{rank}/1", forged)
        ranks.store.set(f"{FIRST_FIT}/leader", "[2, false]")
        results = ranks.results()
    for rank in (0, 1):
        assert results[rank][0] == EPOCHS and np.isfinite(results[rank][1]).all()
    np.testing.assert_array_equal(results[0][1], results[1][1])


def words_of_refusal(on_peer_loss: Any) -> str:
    """What a rank says that is asked for encrypted links."""
    os.environ["GLOO_DEVICE_TRANSPORT"] = "TCP_TLS"
    strategy = GossipStrategy(num_clients=NUM_CLIENTS, on_peer_loss=on_peer_loss)
    with pytest.raises(ValueError) as refusal:
        silent_trainer(strategy, 2).fit(Classifier(), *loaders(clients(NUM_CLIENTS)))
    return str(refusal.value)


@pytest.mark.integration
@pytest.mark.parametrize("on_peer_loss", ["drop", "raise"])
def test_links_are_not_in_clear_text_where_encrypted_ones_were_asked_for(on_peer_loss: str) -> None:
    for words in run_ranks(2, words_of_refusal, on_peer_loss):
        assert "GLOO_DEVICE_TRANSPORT='TCP_TLS' does not work with this build of torch" in words


def test_certificates_without_their_transport_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    check_transport()
    monkeypatch.setenv("GLOO_DEVICE_TRANSPORT_TCP_TLS_CERT", "cert.pem")
    with pytest.raises(ValueError, match="TCP_TLS_CERT has no effect without GLOO_DEVICE_TRANSPORT=TCP_TLS"):
        check_transport()


def fit_by_command_line(folder: str, secrets: dict[str, str]) -> None:
    os.environ.update(secrets)
    os.chdir(folder)
    with open(f"printed-{os.environ['RANK']}", "w") as printed:
        os.dup2(printed.fileno(), 1)
        os.dup2(printed.fileno(), 2)
    trainer: dict[str, Any] = {"accelerator": "cpu", "devices": 2, "max_epochs": 1, "default_root_dir": "run"}
    logger = [{"class_path": "CSVLogger", "init_args": {"save_dir": "run"}}]
    logger += [{"class_path": "WandbLogger", "init_args": {"save_dir": "run", "offline": True}}]
    trainer["strategy"] = {"class_path": "GossipStrategy", "init_args": {"num_clients": 4, "on_peer_loss": "drop"}}
    data = {"class_path": "DigitsDataModule", "init_args": {"num_clients": 4}}
    model = {"class_path": "ImageClassifier", "init_args": {"model": "mlp"}}
    settings = {"seed_everything": 1, "trainer": {**trainer, "logger": logger}, "model": model, "data": data}
    Path(f"{os.environ['RANK']}.yaml").write_text(json.dumps(settings))
    sys.argv = ["lightning-fed", "fit", f"--config={os.environ['RANK']}.yaml"]
    main()


@pytest.mark.integration
def test_secrets_are_in_no_file_of_a_run(tmp_path: Path) -> None:
    secrets = {SECRET_VARIABLE: "a secret of this run alone", "WANDB_API_KEY": "0123456789" * 4}
    with ElasticRanks(2, fit_by_command_line, str(tmp_path), secrets) as ranks:
        ranks.results()
    files = {path.relative_to(tmp_path): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert {"config.yaml", "metrics.csv", "printed-0"} <= {path.name for path in files}
    assert {".ckpt", ".pt", ".wandb"} <= {path.suffix for path in files}
    assert not [path for path, content in files.items() if any(text.encode() in content for text in secrets.values())]
