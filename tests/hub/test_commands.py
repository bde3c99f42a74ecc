"""The commands identity, hub and status."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from hubs import eventually, require_server

from lightning_fed.cli import hub as hub_command
from lightning_fed.cli import identity, status
from lightning_fed.hub.errors import HubRefused

pytestmark = pytest.mark.integration


@contextmanager
def running(*command):
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    with subprocess.Popen(command, env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


def run_hub(hub):
    require_server()
    return running(sys.executable, "-c", "from lightning_fed_command import main; main()", "hub", hub.roster_path)


def assert_delivers(sender, receiver):
    sender.send(receiver.site, "models", "update", data := os.urandom(8))
    assert receiver.receive("models", 60).payload == data


def test_a_key_is_private_and_never_overwritten(tmp_path, capsys):
    assert identity.main([str(tmp_path / "north")]) == 0
    key = (tmp_path / "north.key").read_bytes()
    assert (tmp_path / "north.key").stat().st_mode & 0o077 == 0
    assert identity.main([str(tmp_path / "north")]) == 1
    assert "exists already" in capsys.readouterr().err and (tmp_path / "north.key").read_bytes() == key


def test_the_hub_returns_after_a_kill_of_the_server_or_the_command(stopped_hub):
    with run_hub(stopped_hub) as command:
        north, south = stopped_hub.connect("north"), stopped_hub.connect("south")
        north.store.set("key", b"kept")
        eventually(lambda: "The hub listens on 127.0.0.1" in stopped_hub.log())
        (server,) = psutil.Process(command.pid).children()
        server.kill()
        assert_delivers(north, south)
    with run_hub(stopped_hub) as command:
        assert_delivers(north, south)
        assert south.store.get("key") == b"kept"
        (server,) = psutil.Process(command.pid).children()
        north.close()
        south.close()
        command.terminate()
        assert command.wait(60) == 0 and not server.is_running()


def test_removing_an_entry_revokes_a_connected_site(stopped_hub):
    hub = stopped_hub
    with run_hub(hub):
        north, south, west = map(hub.connect, hub.sites)
        hub.roster_path.write_text("sites: [")
        eventually(lambda: "The previous roster stays in force" in hub.log())
        assert_delivers(south, west)
        hub.write_roster("roster.yaml", {"north": 1, "west": 2})
        with pytest.raises(HubRefused, match="refused the certificate of south"):
            south.receive("models", 60)
        eventually(lambda: "Revoked: south" in hub.log() and "unknown authority" in hub.log())
        assert_delivers(north, west)
        north.close()
        west.close()


def test_an_operator_runs_the_written_configuration(stopped_hub, tmp_path):
    directory = tmp_path / 'a $folder "é"'
    arguments = [str(stopped_hub.roster_path), "--directory", str(directory)]
    assert hub_command.main([*arguments, "--write-config"]) == 0
    with running(require_server(), "--config", directory / "nats.conf"):
        assert hub_command.main([*arguments, "--create-streams"]) == 0
        north, south = stopped_hub.connect("north"), stopped_hub.connect("south")
        assert_delivers(north, south)
        north.close()
        south.close()


def test_a_hub_that_cannot_start_says_why(hub, tmp_path, capsys, monkeypatch):
    def error(*arguments):
        assert hub_command.main([str(hub.roster_path), *map(str, arguments)]) == 1
        return capsys.readouterr().err

    assert "Another hub uses" in error()
    assert "address already in use" in error("--directory", tmp_path / "other")
    assert "is not the hub's certificate" in error("--identity", hub.identity("north"))
    monkeypatch.setattr(shutil, "which", lambda *arguments, **options: None)
    assert "apt install nats-server" in error()
    monkeypatch.setitem(sys.modules, "nats", None)
    assert "lightning_fed[hub]" in error()


@pytest.mark.parametrize("asker", ["north", "hub"])
def test_status_shows_the_sites_and_disturbs_none(hub, capsys, asker):
    def table(timeout):
        arguments = ["--roster", str(hub.roster_path), "--identity", str(hub.identity(asker)), "--timeout", timeout]
        assert status.main(arguments) == 0
        return [re.split(r"\s{2,}", line)[:5] for line in capsys.readouterr().out.splitlines()[1:]]

    north, south = hub.connect("north"), hub.connect("south")
    north.report(round=3, waiting_for=["west"])
    south.report(round=2, state="training\x1b")
    expected = [
        ["north", "yes", "3", "now", "waiting for west"],
        ["south", "yes", "2", "now", "training"],
        ["west", "no", "-", "never", "-"],
    ]
    eventually(lambda: table("60") == expected)
    assert_delivers(south, north)
    south.close()
    assert re.fullmatch(r"south no 2 \d+ s ago finished", " ".join(table("60")[1]))
    north._link.close()
    assert re.fullmatch(r"north no 3 \d+ s ago lost", " ".join(table("3")[0]))
    assert "[ERR]" not in hub.log()
