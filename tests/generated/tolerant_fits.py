"""Runs a program in new processes: fault tolerance leaves threads behind, and secure aggregation needs three."""

import multiprocessing
import os
import pickle
import signal
import tempfile
import traceback
from contextlib import ExitStack
from multiprocessing.connection import wait
from pathlib import Path

from lightning.pytorch.utilities import rank_zero_only

import lightning_fed.features.fault_tolerance.plugin  # noqa: F401  # once, instead of in each fork
from lightning_fed.features.sites.store.store_host import host_store, listen
from lightning_fed.federation.launch.environment import STORE_VARIABLE
from tests.generated.fits import fit
from tests.generated.verdicts import Crashed, Outcome

context = multiprocessing.get_context("fork")
DEADLINE = 60  # seconds


def fit_with_fault_tolerance(p):
    return fit_in_new_processes(p | {"devices": 2, "on_peer_loss": "drop"})


def fit_in_new_processes(p):
    """The records of all ranks, none of which fails."""
    folder, records, pipes = Path(tempfile.mkdtemp(dir=".")).resolve(), {}, {}
    with listen("127.0.0.1") as listener, ExitStack() as processes:

        def start(function, *args):
            (process := context.Process(target=function, args=args)).start()
            processes.callback(process.join)
            processes.callback(process.kill)

        start(serve_store, listener)
        for rank in range(p["devices"]):
            ours, theirs = context.Pipe()
            start(fit_as_peer, rank, p, listener.getsockname()[1], folder, theirs)
            theirs.close()
            pipes[processes.enter_context(ours)] = rank
        while pipes:
            if not (ready := wait(pipes, DEADLINE)):
                raise Crashed("ranks hang", f"ranks {[*pipes.values()]}")
            result = records[pipes.pop(ready[0])] = pickle.loads(ready[0].recv_bytes())
            if isinstance(result, Outcome):
                raise result
    return [records[rank] for rank in sorted(records)]


def serve_store(listener):
    store = host_store(listener)
    signal.pause()
    del store


def fit_as_peer(rank, p, port, folder, pipe):
    os.environ.update({"WORLD_SIZE": str(p["devices"]), "LOCAL_RANK": str(rank), STORE_VARIABLE: f"127.0.0.1:{port}"})
    rank_zero_only.rank = rank
    try:
        result = fit(p, records=False, folder=folder)
        del result.callbacks
    except Outcome as outcome:
        traceback.print_exception(outcome)
        result = type(outcome)(*outcome.args)
    pipe.send_bytes(pickle.dumps(result))
    signal.pause()
