"""Sites behind a real hub, each with its real launcher, whose ranks are forked to save their imports."""

import atexit
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import psutil
from elastic_ranks import DEADLINE, wait_until
from ranks import context, leave_fork_server

import lightning_fed.hub.connection  # noqa: F401  once per launcher, instead of at each restart
from lightning_fed.cli import launch


class HubSites:
    """Each rank calls ``function(site, *args)`` in its site's own folder; use as a context manager."""

    def __init__(self, hub, folder, function, *args, restarts=0, roster=None, absent=()):
        self.hub, self.folder, self.call, self.absent = hub, Path(folder), (function, args), absent
        self.options = ["--roster", str(roster or hub.roster_path), "--restarts", str(restarts)]
        self.launchers = {}

    def __enter__(self):
        for name in self.hub.sites:
            if name not in self.absent:
                self.start(name)
        return self

    def __exit__(self, *_):
        for name in self.launchers:
            self.kill(name)

    def start(self, name):
        (self.folder / name).mkdir(parents=True, exist_ok=True)
        (self.folder / name / "output").touch()
        arguments = [*self.options, "--identity", str(self.hub.identity(name)), "--", "forked"]
        self.launchers[name] = context.Process(target=_launch, args=(arguments, self.folder / name, *self.call))
        self.launchers[name].start()

    def ranks(self, name):
        launcher = self.launchers[name]
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(launcher.pid).children() if launcher.is_alive() else []
        return []

    def kill(self, name):
        """Kill a site's launcher and ranks, as a power failure does."""
        if (launcher := self.launchers[name]).is_alive():
            with suppress(ProcessLookupError):
                os.kill(launcher.pid, signal.SIGSTOP)  # so that it starts no more
            for process in [*self.ranks(name), launcher]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        launcher.join()

    def output(self, name):
        return (self.folder / name / "output").read_text()

    def exit_codes(self, timeout=DEADLINE):
        with suppress(AssertionError):
            wait_until(lambda: not any(launcher.is_alive() for launcher in self.launchers.values()), timeout)
        return [launcher.exitcode for launcher in self.launchers.values()]

    def results(self, timeout=DEADLINE):
        """The result of each rank, in order, once all launchers have succeeded."""
        assert set(self.exit_codes(timeout)) == {0}, "\n".join(self.output(name)[-3000:] for name in self.launchers)
        files = sorted(self.folder.glob("*/*.result"), key=lambda file: int(file.stem))
        return [pickle.loads(file.read_bytes()) for file in files]


def run_hub_sites(hub, folder, function, *args, **options):
    with HubSites(hub, folder, function, *args, **options) as sites:
        return sites.results()


class ForkedRank:
    """The part of ``Popen`` that the launcher uses."""

    threads = None  # of the launcher, at its first fork

    def __init__(self, function, args, command, env, start_new_session):
        # A joined thread may still be exiting, and hold a lock of OpenSSL that the child would wait for forever.
        ForkedRank.threads = self.threads or psutil.Process().num_threads()
        wait_until(lambda: psutil.Process().num_threads() <= self.threads)
        self.process = multiprocessing.get_context("fork").Process(target=_run_rank, args=(function, args, env))
        self.process.start()
        self.pid, self.wait = self.process.pid, self.process.join
        self.send_signal = partial(os.kill, self.pid)

    def poll(self):
        return self.process.exitcode


def _launch(arguments, folder, function, args):
    leave_fork_server()
    os.chdir(folder)
    output = os.open("output", os.O_WRONLY | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    launch.subprocess = SimpleNamespace(**{**vars(subprocess), "Popen": partial(ForkedRank, function, args)})
    sys.exit(launch.main(arguments))


def _run_rank(function, args, environment):
    os.setsid()
    atexit._clear()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.environ.update(environment)
    try:
        result = function(int(os.environ["GROUP_RANK"]), *args)
        Path(f"{os.environ['RANK']}.result").write_bytes(pickle.dumps(result))
    except Exception as error:
        sys.last_value = error  # as the interpreter does
        traceback.print_exc()
        sys.exit(1)
    finally:
        atexit._run_exitfuncs()
