"""A script may start another program after its training, and that program trains with ranks of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from federations import Classifier, clients, loaders, silent_trainer

from lightning_fed import GossipStrategy
from lightning_fed.federation.launch.parent_script import PARENT_VARIABLE

RANK_0 = {"LOCAL_RANK": "0", "NODE_RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}

# Each program trains on two ranks; rank 0 of the first starts the second.
SCRIPT = """
import subprocess, sys
import lightning.pytorch as pl
from federations import Classifier, clients, loaders, silent_trainer
from lightning_fed import GossipStrategy

pl.seed_everything(1)
strategy = GossipStrategy(num_clients=4, on_peer_loss="drop")
trainer = silent_trainer(strategy, devices=2, max_epochs=1)
trainer.fit(Classifier(), *loaders(clients(4)))
exchange = strategy.exchange
told = f"{sys.argv[1]} trained {len(exchange.clients)} clients of {exchange.layout.num_hosts} ranks\\n"
print(told, end="")  # in one piece, for both ranks write into one pipe
if trainer.is_global_zero and sys.argv[1] == "first":
    subprocess.run([sys.executable, sys.argv[0], "second"], check=True)
"""


@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_one_rank_leaves_nothing_in_the_environment(on_peer_loss: str) -> None:
    before = dict(os.environ)
    strategy = GossipStrategy(num_clients=2, on_peer_loss=on_peer_loss)  # type: ignore[arg-type]
    silent_trainer(strategy, max_epochs=1).fit(Classifier(), *loaders(clients(2)))
    assert dict(os.environ) == before


@pytest.mark.parametrize(
    ("inherited", "starts_ranks"),
    [
        ({}, True),
        ({**RANK_0, PARENT_VARIABLE: "1"}, True),  # rank 0 of the script that started this one
        ({**RANK_0, PARENT_VARIABLE: str(os.getpid())}, False),  # a later Trainer of one script: its ranks live
        ({**RANK_0, "LOCAL_RANK": "1", PARENT_VARIABLE: "1"}, False),  # a rank that Lightning has started
        (RANK_0, False),  # a rank that the user has started
    ],
)
def test_who_starts_ranks(inherited: dict[str, str], starts_ranks: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in inherited.items():
        monkeypatch.setenv(name, value)
    environment = silent_trainer(GossipStrategy(), devices=2).strategy.cluster_environment
    assert environment.creates_processes_externally != starts_ranks
    assert (environment.main_port == 1) != starts_ranks


@pytest.mark.integration
def test_a_script_on_two_ranks_starts_another(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, str(script), "first"]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600)
    assert run.returncode == 0, run.stderr[-4000:]
    for program in ("first", "second"):
        assert run.stdout.count(f"{program} trained 2 clients of 2 ranks") == 2
