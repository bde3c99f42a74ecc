"""The launchers of elastic federations: real processes, of which some are killed."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from elastic_ranks import DEADLINE, wait_until
from ranks import SEARCH_PATH, context

from lightning_fed.cli.launch import Launcher, main, parse

ROOT = Path(__file__).parents[1]

# A rank of few imports. Each writes its process id, waits until the test lets it go on, and leaves a word.
RANK = """
import os, pathlib, socket, sys, time

rank, count = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
host, port = os.environ["LIGHTNING_FED_STORE"].split(":")
pathlib.Path(f"pid-{rank}-{count}.tmp").write_text(str(os.getpid()))
os.rename(f"pid-{rank}-{count}.tmp", f"pid-{rank}-{count}")
while not os.path.exists("go"):
    time.sleep(0.02)
socket.create_connection((host, int(port)), timeout=10).close()
pathlib.Path(f"done-{rank}").write_text(os.environ["LOCAL_RANK"] + " " + os.environ["GROUP_RANK"])
sys.exit(int(os.environ.get("EXIT_CODE", 0)))
"""

# A training script with Lightning's own environment and the elastic launcher in place of the stock one.
SCRIPT = """
import atexit, os, pathlib, sys, time

if "LOCAL_RANK" in os.environ and "idle" in sys.argv:  # a further rank that only has to exist, without slow imports
    rank = os.environ["LOCAL_RANK"]
    pathlib.Path(f"pid-{rank}.tmp").write_text(str(os.getpid()))
    os.rename(f"pid-{rank}.tmp", f"pid-{rank}")
    while not os.path.exists("go"):
        time.sleep(0.02)
    pathlib.Path(f"done-{rank}").touch()
    sys.exit()

from lightning.fabric.plugins.environments import LightningEnvironment
from lightning_fed.features.fault_tolerance.launcher import ElasticScriptLauncher
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork
from lightning_fed.features.sites.store.store import store_address

def train():
    rank = int(os.environ.get("LOCAL_RANK", 0))
    network = PeerNetwork(*store_address(), rank, int(sys.argv[1]))
    pathlib.Path(f"pid-{rank}.tmp").write_text(str(os.getpid()))
    os.rename(f"pid-{rank}.tmp", f"pid-{rank}")
    while not os.path.exists("go") and not (rank == 0 and os.path.exists("go-0")):
        time.sleep(0.02)
    if os.path.exists("go"):
        others = set(range(1, int(sys.argv[1])))
        while not others <= network.ping(others, 1):
            pass
        network.store.add("met", 1)
        while network.store.add("met", 0) < len(others):
            time.sleep(0.02)
    network.close()
    pathlib.Path(f"done-{rank}").touch()

ElasticScriptLauncher(LightningEnvironment(), int(sys.argv[1]), 1).launch(train)
atexit.register(pathlib.Path("exits").touch)  # just before it waits for the others
"""


def run_launcher(arguments, directory, environment, stderr):
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    os.dup2(stderr.fileno(), 2)
    sys.exit(main(arguments))


class ForkedLauncher:
    """The launcher as a child of the fork server, which saves its imports; has the part of ``Popen`` that tests use."""

    def __init__(self, arguments, directory, environment):
        reader, writer = context.Pipe(duplex=False)
        with reader, writer:
            self.process = context.Process(target=run_launcher, args=(arguments, directory, environment, writer))
            self.process.start()
            self.stderr = os.fdopen(os.dup(reader.fileno()))
        self.kill, self.terminate = self.process.kill, self.process.terminate

    def poll(self):
        return self.process.exitcode

    returncode = property(poll)

    def send_signal(self, number):
        os.kill(self.process.pid, number)

    def communicate(self, timeout=None):
        self.process.join(timeout)
        assert self.returncode is not None, f"the launcher did not end within {timeout} s"
        os.set_blocking(self.stderr.fileno(), False)  # an orphaned rank would keep the pipe open
        return None, (self.stderr.buffer.read() or b"").decode()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen]]:
    """Starts a command in tmp_path; it and all that it has started are killed after the test."""
    started: list[subprocess.Popen] = []

    def start(*command: str, fork: bool = True, **environment: str) -> subprocess.Popen:
        inherited = {name: value for name, value in os.environ.items() if name != "LOCAL_RANK"}
        env = {**inherited, "PYTHONPATH": SEARCH_PATH, "TEST_PLACE": str(tmp_path), **environment}
        if fork and list(command[:3]) == launch():
            process = ForkedLauncher(list(command[3:]), tmp_path, env)
        else:
            process = subprocess.Popen(command, cwd=tmp_path, env=env, stderr=subprocess.PIPE, text=True)
        started.append(process)
        return process

    yield start
    for process in [*started, *descendants(tmp_path)]:
        process.kill()
    for process in started:
        process.communicate()
        process.stderr.close()


def descendants(place: Path) -> list[psutil.Process]:
    """All living processes of the test in this place, orphans too."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get("TEST_PLACE") == str(place) and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except psutil.Error:
            continue
    return found


def announced_port(launcher: subprocess.Popen) -> str:
    """Of its store. Without reverse DNS, a warning of torch comes first."""
    return next(line for line in launcher.stderr if "store on port" in line).split()[-1]


def await_pids(place: Path, *names: str) -> list[int]:
    wait_until(lambda: all((place / f"pid-{name}").exists() for name in names))
    return [int((place / f"pid-{name}").read_text()) for name in names]


def done(place: Path) -> dict[str, str]:
    return {file.name.removeprefix("done-"): file.read_text() for file in place.glob("done-*")}


def launch(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "lightning_fed.launch", *arguments]


def ranks(num_ranks: int, *arguments: str) -> list[str]:
    return launch("--ranks", str(num_ranks), *arguments, "--", sys.executable, "-c", RANK)


@pytest.mark.integration
def test_survivors_go_on_after_rank_0_was_killed(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    launcher = start(*ranks(3), fork=False)
    pids = await_pids(tmp_path, "0-0", "1-0", "2-0")
    os.kill(pids[0], signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(pids[0]))  # the launcher has seen it end
    (tmp_path / "go").touch()
    _, log = launcher.communicate(timeout=DEADLINE)
    assert launcher.returncode == 0
    assert done(tmp_path) == {"1": "1 0", "2": "2 0"}
    assert "rank 0 was ended by SIGKILL" in log and "rank 2 succeeded" in log and "2 of 3 ranks succeeded" in log
    assert not descendants(tmp_path)


@pytest.mark.integration
def test_a_crashed_rank_starts_again_as_often_as_allowed(
    start: Callable[..., subprocess.Popen], tmp_path: Path
) -> None:
    launcher = start(*ranks(2, "--restarts", "1"))
    for count in range(2):
        os.kill(await_pids(tmp_path, f"0-{count}")[0], signal.SIGKILL)
    (tmp_path / "go").touch()
    _, log = launcher.communicate(timeout=DEADLINE)
    assert launcher.returncode == 0
    assert done(tmp_path) == {"1": "1 0"} and log.count("rank 0 was ended by SIGKILL") == 2


@pytest.mark.integration
def test_the_launcher_fails_if_no_rank_ended_well(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    (tmp_path / "go").touch()
    launcher = start(*ranks(2), EXIT_CODE="7")
    _, log = launcher.communicate(timeout=DEADLINE)
    assert launcher.returncode == 1 and log.count("failed with exit code 7") == 2


@pytest.mark.integration
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_launcher_leaves_no_orphan(
    start: Callable[..., subprocess.Popen], tmp_path: Path, number: signal.Signals
) -> None:
    launcher = start(*ranks(2, "--restarts", "3"))
    await_pids(tmp_path, "0-0", "1-0")
    launcher.send_signal(number)
    launcher.communicate(timeout=DEADLINE)
    assert launcher.returncode == (130 if number == signal.SIGINT else 1)
    assert not descendants(tmp_path)


@pytest.mark.integration
def test_a_second_interrupt_kills_ranks_that_do_not_end(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    rank = "trap 'touch told-$RANK' TERM; touch ready-$RANK; while :; do sleep 0.1; done"
    launcher = start(*launch("--ranks", "2", "--grace-period", str(10 * DEADLINE), "--", "sh", "-c", rank))
    wait_until(lambda: len([*tmp_path.glob("ready-*")]) == 2)
    launcher.send_signal(signal.SIGTERM)
    wait_until(lambda: len([*tmp_path.glob("told-*")]) == 2)
    time.sleep(0.3)  # a few polls of the launcher, in which it must not kill them
    assert launcher.poll() is None
    launcher.send_signal(signal.SIGTERM)
    launcher.communicate(timeout=DEADLINE)
    assert not descendants(tmp_path)


@pytest.mark.integration
def test_two_machines_and_a_store_of_its_own(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    store = start(*launch("--ranks", "0"))
    assert store.stderr is not None
    port = announced_port(store)
    address = f"127.0.0.1:{port}"
    (tmp_path / "go").touch()
    machines = [start(*ranks(4, "--ranks-of-this-machine", part, "--store", address)) for part in ("0-1", "2-3")]
    for machine in machines:
        machine.communicate(timeout=DEADLINE)
        assert machine.returncode == 0
    assert done(tmp_path) == {"0": "0 0", "1": "1 0", "2": "0 1", "3": "1 1"}
    store.terminate()
    store.communicate(timeout=DEADLINE)
    assert store.returncode == 0


@pytest.mark.integration
def test_the_machine_with_the_store_waits_for_the_other(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    (tmp_path / "go").touch()
    first = start(*ranks(2, "--ranks-of-this-machine", "0-0"))
    assert first.stderr is not None
    port = announced_port(first)
    assert any("hosting the store until" in line for line in first.stderr) and "0" in done(tmp_path)
    time.sleep(0.5)
    assert first.poll() is None
    second = start(*ranks(2, "--ranks-of-this-machine", "1-1", "--store", f"127.0.0.1:{port}"))
    for machine in (second, first):
        machine.communicate(timeout=DEADLINE)
        assert machine.returncode == 0


def site(sizes: str, number: int, *arguments: str) -> list[str]:
    return launch("--sites", sizes, "--site", str(number), *arguments, "--", sys.executable, "-c", RANK)


@pytest.mark.integration
def test_the_ranks_of_a_site_restart_together(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    hub = start(*site("1,2", 0, "--listen", "127.0.0.1", "--restarts", "1"))
    assert hub.stderr is not None
    port = announced_port(hub)
    other = start(*site("1,2", 1, "--store", f"127.0.0.1:{port}", "--restarts", "1"))
    _, victim, neighbor = await_pids(tmp_path, "0-0", "1-0", "2-0")
    os.kill(victim, signal.SIGKILL)
    restarted = await_pids(tmp_path, "1-1", "2-1")
    assert not psutil.pid_exists(neighbor)
    assert all(psutil.Process(pid).environ()["LIGHTNING_FED_SITES"] == "1,2" for pid in restarted)
    (tmp_path / "go").touch()
    for launcher in (other, hub):
        launcher.communicate(timeout=DEADLINE)
        assert launcher.returncode == 0
    assert done(tmp_path) == {"0": "0 0", "1": "0 1", "2": "1 1"} and not (tmp_path / "pid-0-1").exists()


@pytest.mark.integration
def test_a_site_fails_if_one_of_its_ranks_does(start: Callable[..., subprocess.Popen], tmp_path: Path) -> None:
    launcher = start(*launch("--sites", "2", "--site", "0", "--", "sh", "-c", "exit $RANK"))
    _, log = launcher.communicate(timeout=DEADLINE)
    assert launcher.returncode == 1 and "rank 1 failed with exit code 1" in log


@pytest.mark.integration
@pytest.mark.parametrize(("grace_period", "saving", "is_saved"), [("120", "1", True), ("0.5", "15", False)])
def test_ranks_have_the_grace_period_to_save(
    start: Callable[..., subprocess.Popen], tmp_path: Path, grace_period: str, saving: str, is_saved: bool
) -> None:
    rank = f"trap 'sleep {saving}; touch saved; exit' TERM; touch ready; while :; do sleep 0.1; done"
    launcher = start(*launch("--ranks", "1", "--grace-period", grace_period, "--", "sh", "-c", rank))
    wait_until((tmp_path / "ready").exists)
    launcher.terminate()
    _, log = launcher.communicate(timeout=DEADLINE)
    assert (tmp_path / "saved").exists() == is_saved and ("ended by SIGKILL" in log) != is_saved


@pytest.mark.integration
def test_an_unreachable_store_names_the_site(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert main(["--sites", "1,1,2", "--site", "2", "--store", address, "--start-timeout", "1", "--", "true"]) == 1
    assert f"site 2 cannot reach the store at {address} within 1 s" in capsys.readouterr().err


def test_a_port_in_use_names_the_site(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        where = ["--listen", "127.0.0.1", "--port", str(taken.getsockname()[1])]
        assert main(["--sites", "1,1", "--site", "0", *where, "--", "true"]) == 1
    assert "site 0 cannot host the store" in capsys.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize(("listen", "address"), [("127.0.0.2", "127.0.0.2"), ("0.0.0.0", "127.0.0.1")])
def test_ranks_get_the_address_on_which_the_store_listens(
    start: Callable[..., subprocess.Popen], tmp_path: Path, listen: str, address: str
) -> None:
    launcher = start(*launch("--ranks", "1", "--listen", listen, "--", "sh", "-c", "echo $MASTER_ADDR > address"))
    launcher.communicate(timeout=DEADLINE)
    assert (tmp_path / "address").read_text() == f"{address}\n"


@pytest.mark.parametrize(("number", "own"), [(0, [0]), (1, [1, 2, 3]), (2, [4, 5])])
def test_a_site_starts_its_own_ranks(number: int, own: list[int]) -> None:
    settings = parse(["--sites", "1,3,2", "--site", str(number), "--", "true"])
    assert settings.ranks == 6 and [*settings.of_this_machine] == own


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--ranks", "2"], "a command is needed"),
        (["--ranks", "0", "--", "true"], "a command is needed"),
        (["--ranks", "-1", "--", "true"], "must not be negative"),
        (["--ranks", "4", "--ranks-of-this-machine", "1-2", "--", "true"], "the same number of ranks"),
        (["--ranks", "4", "--ranks-of-this-machine", "0-2", "--", "true"], "the same number of ranks"),
        (["--ranks", "4", "--ranks-of-this-machine", "two", "--", "true"], "FIRST-LAST"),
        (["--ranks", "4", "--store", "here", "--", "true"], "--store"),
        (["--ranks", "4", "--store", "127.0.0.1:70000", "--", "true"], "with a port from 1 to 65535"),
        (["--ranks", "4", "--port", "70000", "--", "true"], "must be from 0 to 65535"),
        (["--ranks", "2", "--grace-period", "-1", "--", "true"], "--grace-period must not be negative"),
        (["--ranks", "2", "--start-timeout", "0", "--", "true"], "--start-timeout must be positive"),
        (["--ranks", "2", "--start-timeout", "inf", "--", "true"], "must be finite"),
        (["--ranks", "2", "--store", "127.0.0.1:1", "--listen", "127.0.0.1", "--", "true"], "--listen is for"),
        (["--ranks", "2", "--site", "0", "--", "true"], "either --sites and --site"),
        (["--ranks", "2", "--sites", "1,1", "--site", "0", "--", "true"], "not allowed with"),
        (["--sites", "1,1", "--", "true"], "either --sites and --site"),
        (["--sites", "1,1", "--site", "0", "--ranks-of-this-machine", "0-0", "--", "true"], "either --sites and"),
        (["--sites", "1,1", "--site", "0"], "a command is needed"),
        (["--sites", "1,1", "--site", "2", "--", "true"], "must be from 0 to 1"),
        (["--sites", "1,1", "--site", "-1", "--", "true"], "must be from 0 to 1"),
        (["--sites", "1,0", "--site", "0", "--", "true"], "the number of ranks of each site"),
        (["--sites", "a,b", "--site", "0", "--", "true"], "the number of ranks of each site"),
    ],
)
def test_a_wrong_command_line_is_explained(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(arguments)
    assert message in capsys.readouterr().err


def test_the_command_keeps_its_own_options() -> None:
    settings = parse(["--ranks", "2", "--", "train", "--ranks", "7", "--", "rest"])
    assert settings.ranks == 2 and settings.command == ["train", "--ranks", "7", "--", "rest"]


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


@pytest.mark.integration
def test_script_ranks_outlive_rank_0_and_take_the_store_with_them(
    start: Callable[..., subprocess.Popen], tmp_path: Path, script: Path
) -> None:
    main_process = start(sys.executable, str(script), "3")
    await_pids(tmp_path, "0", "1", "2")
    assert len(descendants(tmp_path)) == 4  # with the host of the store
    main_process.kill()
    main_process.wait()
    (tmp_path / "go").touch()
    wait_until(lambda: not descendants(tmp_path))
    assert sorted(done(tmp_path)) == ["1", "2"]


@pytest.mark.integration
def test_rank_0_of_a_script_waits_for_the_others(
    start: Callable[..., subprocess.Popen], tmp_path: Path, script: Path
) -> None:
    main_process = start(sys.executable, str(script), "2", "idle")
    await_pids(tmp_path, "0", "1")
    (tmp_path / "go-0").touch()
    wait_until((tmp_path / "exits").exists)
    time.sleep(0.5)
    assert main_process.poll() is None
    (tmp_path / "go").touch()
    main_process.communicate(timeout=DEADLINE)
    assert main_process.returncode == 0
    assert sorted(done(tmp_path)) == ["0", "1"]
    wait_until(lambda: not descendants(tmp_path))


@pytest.mark.integration
def test_an_interrupt_ends_the_ranks_for_which_rank_0_waits(
    start: Callable[..., subprocess.Popen], tmp_path: Path, script: Path
) -> None:
    main_process = start(sys.executable, str(script), "2", "idle")
    await_pids(tmp_path, "0", "1")
    (tmp_path / "go-0").touch()
    wait_until((tmp_path / "exits").exists)
    time.sleep(0.5)
    wait_until(lambda: psutil.Process(main_process.pid).status() == psutil.STATUS_SLEEPING)
    main_process.send_signal(signal.SIGINT)
    main_process.communicate(timeout=DEADLINE)
    assert sorted(done(tmp_path)) == ["0"]
    wait_until(lambda: not descendants(tmp_path))


@pytest.mark.integration
def test_a_signal_reaches_a_rank_that_is_just_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    popen, started = subprocess.Popen, []

    def start_and_signal(*args, **kwargs):
        started.append(popen(*args, **kwargs))
        signal.raise_signal(signal.SIGTERM)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", start_and_signal)
    Launcher(["sleep", "60"], range(1), 1, None, 0, grace_period=5).run()
    assert started[0].returncode == -signal.SIGTERM
