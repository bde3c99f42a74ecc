"""``lightning-fed launch``: start fault-tolerant ranks, which continue when others fail.

Unlike torchrun, it does not stop the other ranks when one fails. Unlike Lightning's launcher, it also tolerates a
failure of rank 0. The launcher hosts the rendezvous store.

One machine::

    lightning-fed launch --ranks 4 -- lightning-fed fit --config experiment.yaml --trainer.devices 4

A site with its own data (``data="own"``) that connects to a hub::

    lightning-fed launch --roster roster.yaml --identity north -- python train.py

Sites that connect to each other directly, here of 1, 1 and 2 ranks; each site runs one of these::

    lightning-fed launch --sites 1,1,2 --site 0 --port 29400 -- python train.py
    lightning-fed launch --sites 1,1,2 --site 1 --store hub:29400 -- python train.py
    lightning-fed launch --sites 1,1,2 --site 2 --store hub:29400 -- python train.py

Several machines with shared data, and the same number of ranks on each. Lightning demands
``devices * num_nodes == ranks``::

    first:   lightning-fed launch --ranks 8 --ranks-of-this-machine 0-3 --port 29400 -- \\
                 lightning-fed fit --config experiment.yaml --trainer.devices 4 --trainer.num_nodes 2
    second:  lightning-fed launch --ranks 8 --ranks-of-this-machine 4-7 --store first:29400 -- \\
                 lightning-fed fit --config experiment.yaml --trainer.devices 4 --trainer.num_nodes 2

The launcher that hosts the store stays until the ranks of all machines have ended. With ``--ranks 0`` it does nothing
but host one until it is told to end; under SLURM, whose ``srun`` starts the ranks::

    lightning-fed launch --ranks 0 --port 29400 &
    LIGHTNING_FED_STORE=$(hostname):29400 srun --no-kill --kill-on-bad-exit=0 \\
        lightning-fed fit --config experiment.yaml ...
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

from lightning_fed._interrupts import STATUS, interruptible
from lightning_fed.cli.launch_arguments import SECONDS_TO_END, parse
from lightning_fed.features.sites.store.addresses import INTERFACE_VARIABLE, interface_with
from lightning_fed.federation.launch.environment import SITES_VARIABLE, STORE_VARIABLE
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.membership import RUN_FILE_VARIABLE

# The store's modules import torch, so they are imported on use: a site of one rank behind a hub needs none of them.
if TYPE_CHECKING:
    from lightning_fed.features.sites.store.secret import SignedStore

SECONDS_BETWEEN_LOOKS = 0.1
# Without a sign of life for so long, the launchers of other machines count as gone.
SECONDS_OF_SILENCE = 15.0
SECONDS_TO_PUBLISH = 5.0
SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Launcher:
    """Starts ranks, tells how they end, and restarts those that crash.

    Args:
        command: what each rank runs.
        ranks: the ranks of this machine.
        num_ranks: ranks on all machines.
        address: host and port of the store; None if the ranks need none.
        restarts: how often a rank is started again after a crash.
        grace_period: seconds between a signal that asks ranks to end and their kill.
        sites: the number of ranks of each site, if the ranks of this machine are one; they fail and restart together.
        variables: further environment variables of the ranks.
    """

    def __init__(
        self,
        command: list[str],
        ranks: range,
        num_ranks: int,
        address: tuple[str, int] | None,
        restarts: int,
        *,
        grace_period: float = SECONDS_TO_END,
        sites: tuple[int, ...] = (),
        variables: Mapping[str, str] | None = None,
    ) -> None:
        self.command, self.ranks, self.num_ranks, self.address = command, ranks, num_ranks, address
        self.restarts_left = dict.fromkeys(ranks, restarts)
        self.run_id = uuid.uuid4().hex
        self.restarts, self.grace_period, self.sites = restarts, grace_period, sites
        self.variables = dict(variables or {})
        if len(ranks) == num_ranks:
            from lightning_fed.features.sites.store.secret import drawn_secret

            self.variables = drawn_secret() | self.variables
        self.running: dict[int, subprocess.Popen] = {}
        self.succeeded: list[int] = []
        self.failure_code = 1  # of the launcher, if too few ranks succeed
        self._patience = float("inf")  # when ranks that have been asked to end are killed
        self._last_signal: tuple[int, list[subprocess.Popen]] | None = None  # and the ranks that have got it

    def run(self) -> int:
        """Run the ranks to their end; returns how many ended well."""
        before = {number: signal.signal(number, self._pass_on) for number in SIGNALS}
        try:
            for rank in self.ranks:
                self._start(rank)
            while self.running:
                time.sleep(SECONDS_BETWEEN_LOOKS)
                self._look()
        finally:
            self._kill()
            for number, handler in before.items():
                signal.signal(number, handler)
        return len(self.succeeded)

    def run_again(self) -> None:
        """Use a restart although all ranks have succeeded."""
        self.restarts_left, self.succeeded = {rank: left - 1 for rank, left in self.restarts_left.items()}, []
        self.run()

    @property
    def interrupted(self) -> bool:
        """Whether a signal has told the launcher to end."""
        return self._patience != float("inf")

    def _look(self) -> None:
        """See which ranks have ended."""
        if time.monotonic() > self._patience:
            self._kill()
        for rank, process in list(self.running.items()):
            if process is not self.running.get(rank) or (code := process.poll()) is None:
                continue
            del self.running[rank]
            _say(f"rank {rank} {_ending(code)}")
            if code == 0:
                self.succeeded.append(rank)
            elif not self.interrupted:
                self._recover(rank)

    def _recover(self, failed: int) -> None:
        """Restart a rank that has crashed, if it may be; the other ranks of a site cannot go on without it."""
        if self.sites:
            self._kill(patience=5.0)  # in which they may report the cause
            self.running, self.succeeded = {}, []
        for rank in self.ranks if self.sites else [failed]:
            if self.restarts_left[rank]:
                self.restarts_left[rank] -= 1
                _say(f"rank {rank} starts again ({self.restarts_left[rank]} restarts left)")
                self._start(rank)

    def _start(self, rank: int) -> None:
        if self.interrupted:
            return
        # A session of its own: an interrupt from the keyboard reaches it once, through the launcher.
        process = subprocess.Popen(self.command, env=self._environment(rank), start_new_session=True)
        self.running[rank] = process
        if self._last_signal is not None and process not in self._last_signal[1]:  # it came while the rank started
            process.send_signal(self._last_signal[0])

    def _environment(self, rank: int) -> dict[str, str]:
        """What torchrun sets, as far as Lightning and torch read it, and where the store is."""
        site_of = [site for site, size in enumerate(self.sites) for _ in range(size)]
        return {
            "OMP_NUM_THREADS": "1",
            **os.environ,
            **self.variables,
            **({SITES_VARIABLE: ",".join(map(str, self.sites))} if self.sites else {}),
            **(_store_variables(*self.address) if self.address else {}),
            "RANK": str(rank),
            "LOCAL_RANK": str(rank - self.ranks.start),
            "GROUP_RANK": str(site_of[rank] if site_of else rank // len(self.ranks)),
            "WORLD_SIZE": str(self.num_ranks),
            "LOCAL_WORLD_SIZE": str(len(self.ranks)),
            "TORCHELASTIC_RUN_ID": self.run_id,
            "TORCHELASTIC_MAX_RESTARTS": str(self.restarts),
            "TORCHELASTIC_RESTART_COUNT": str(self.restarts - self.restarts_left[rank]),
        }

    def _pass_on(self, number: int, frame: FrameType | None) -> None:
        """Tell the ranks of a signal; the second time they are killed."""
        self._patience = 0.0 if self.interrupted else time.monotonic() + self.grace_period
        self.failure_code = STATUS if number == signal.SIGINT else 1
        self._last_signal = number, [*self.running.values()]
        for process in self.running.values():
            process.send_signal(number)

    def _kill(self, patience: float = 0.0) -> None:
        deadline = time.monotonic() + patience
        for process in self.running.values():
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(deadline - time.monotonic(), 0))
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)  # with its data loader workers
                process.wait()


def _store_variables(host: str, port: int) -> dict[str, str]:
    return {
        STORE_VARIABLE: f"{host}:{port}",
        "MASTER_ADDR": host,
        "MASTER_PORT": str(port),
        # A default process group, should there be one, is made through the launcher's store as well.
        "TORCHELASTIC_USE_AGENT_STORE": "True",
    }


def main(argv: list[str] | None = None) -> int:
    """Run the launcher.

    Args:
        argv: what follows the program's name; by default that of this process.

    Returns:
        the exit code: 0 if at least one rank of this machine succeeded, or all ranks of this site.
    """
    settings = parse(sys.argv[1:] if argv is None else argv)
    if settings.roster is not None:
        return _launch_with_hub(settings)
    from lightning_fed.features.sites.store.secret import Signatures, SignedStore
    from lightning_fed.features.sites.store.store import connect_store
    from lightning_fed.features.sites.store.store_host import host_store, listen

    who = f"site {settings.site}" if settings.sites else "this machine"
    store = None
    if settings.store is None:
        is_alone = len(settings.of_this_machine) == settings.ranks > 0
        try:
            listener = listen(settings.listen or ("127.0.0.1" if is_alone else ""), settings.port)
        except OSError as error:
            _say(
                f"{who} cannot host the store: {error}. --port must be free, and --listen must be an IPv4 address of "
                "this machine; start the VPN first."
            )
            return 1
        address, port = listener.getsockname()[:2]
        # Ranks listen on the interface that leads to the store, which a wildcard address does not identify.
        settings.store = "127.0.0.1" if address in ("0.0.0.0", "::") else address, port
        store = host_store(listener)
        _say(f"store on port {settings.store[1]}")
    if settings.ranks == 0:
        _sleep_until_told_to_end()
        return 0
    mine, (host, port) = settings.of_this_machine, settings.store
    try:
        with interruptible():
            client = store or connect_store(host, port, settings.start_timeout)
    except ConnectionError:
        _say(
            f"{who} cannot reach the store at {host}:{port} within {settings.start_timeout:g} "
            "s. Check the address, the firewall or VPN, and that its launcher is running; or raise --start-timeout."
        )
        return 1
    counts = SignedStore(client, Signatures(b"", "launch"))
    launcher = Launcher(
        settings.command,
        mine,
        settings.ranks,
        settings.store,
        settings.restarts,
        grace_period=settings.grace_period,
        sites=settings.sites,
    )
    with _giving_signs(counts) if store is None else nullcontext():
        succeeded = launcher.run()
    _say(f"{succeeded} of {len(mine)} ranks succeeded")
    if store is not None and len(mine) < settings.ranks and not launcher.interrupted:
        _await_other_machines(counts, settings.ranks - len(mine))
    elif store is None and succeeded and not launcher.interrupted:  # else it may return
        with suppress(RuntimeError):  # the store may be gone
            counts.add("launch/ended", len(mine))
    return 0 if succeeded >= (len(mine) if settings.sites else 1) else launcher.failure_code


def _launch_with_hub(settings: argparse.Namespace) -> int:
    """Run one site of a roster. Several ranks meet on the loopback interface; a single one listens nowhere."""
    mine, membership = settings.of_this_machine, settings.membership
    store = None
    if len(mine) > 1:
        from lightning_fed.features.sites.store.store_host import host_store, listen

        store = host_store(listen("127.0.0.1"))
    variables = membership.environment()
    if loopback := interface_with("127.0.0.1"):
        variables |= dict.fromkeys([INTERFACE_VARIABLE, "NCCL_SOCKET_IFNAME"], loopback)
    launcher = Launcher(
        settings.command,
        mine,
        settings.ranks,
        None if store is None else ("127.0.0.1", store.port),
        settings.restarts,
        grace_period=settings.grace_period,
        sites=settings.sites,
        variables=variables,
    )
    with tempfile.TemporaryDirectory() as directory:
        launcher.variables[RUN_FILE_VARIABLE] = str(run_file := Path(directory, "run"))
        launcher.run()
        while _is_needed_again(launcher, settings, run_file):
            launcher.run_again()
    _say(f"{len(launcher.succeeded)} of {len(mine)} ranks succeeded")
    return 0 if len(launcher.succeeded) == len(mine) else launcher.failure_code


def _is_needed_again(launcher: Launcher, settings: argparse.Namespace, run_file: Path) -> bool:
    """Publish how the program has ended. With restarts left, wait whether another site has to resume."""
    from lightning_fed.hub.completion import Completion  # needs the extra

    try:
        run, sessions = json.loads(run_file.read_bytes())
    except (FileNotFoundError, ValueError):  # the program has joined no run, or only fault-tolerant ones
        return False
    has_succeeded = len(launcher.succeeded) == len(launcher.ranks)
    stays = has_succeeded and not launcher.interrupted and all(launcher.restarts_left.values())
    timeout = settings.start_timeout if stays else SECONDS_TO_PUBLISH
    try:
        with (
            suppress(KeyboardInterrupt),
            closing(Completion(settings.membership, run, sessions, timeout)) as completion,
        ):
            return completion.publish(has_succeeded) and stays and completion.await_restart(_say)
    except HubError as error:
        _say(f"cannot confirm the end of the run with the other sites: {error}")
    return False


@contextmanager
def _giving_signs(store: SignedStore) -> Iterator[None]:
    """Inside, the launcher that hosts the store can see that this one is running."""
    is_over = threading.Event()

    def give_signs() -> None:
        with suppress(RuntimeError):  # the store is gone
            while not is_over.wait(1.0):
                store.add("launch/signs", 1)

    thread = threading.Thread(target=give_signs, name="signs", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(5.0)


def _await_other_machines(store: SignedStore, num_ranks: int) -> None:
    """Wait until their ranks have succeeded, or no launcher of theirs is running."""
    signs, last_sign = -1, 0.0
    try:
        if store.add("launch/ended", 0) < num_ranks:
            _say("hosting the store until the ranks on other machines finish")
        while store.add("launch/ended", 0) < num_ranks:
            if signs != (signs := store.add("launch/signs", 0)):
                last_sign = time.monotonic()
            elif time.monotonic() - last_sign > SECONDS_OF_SILENCE:
                return
            time.sleep(0.2)
    except KeyboardInterrupt:
        _say("interrupted")


def _sleep_until_told_to_end() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    signal.sigwait(SIGNALS)


def _ending(code: int) -> str:
    """How a process ended, in words."""
    if code < 0:
        return f"was ended by {signal.Signals(-code).name}"
    return "succeeded" if code == 0 else f"failed with exit code {code}"


def _say(text: str) -> None:
    print(f"lightning-fed launch: {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
