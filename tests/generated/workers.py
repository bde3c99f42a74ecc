"""Processes that check programs. They are reused, since a new process costs more than most programs."""

import gc
import logging
import multiprocessing
import os
import signal
import socket
import sys
import tempfile
import traceback
import warnings
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock
from unittest import mock

import torch
from lightning.pytorch.trainer.connectors import callback_connector
from lightning.pytorch.trainer.connectors.logger_connector.result import _ResultCollection
from lightning.pytorch.utilities import rank_zero_only

from lightning_fed.isolation.sandbox import keep_autograd_forkable
from tests.generated.checks import RESUMED_IN_MODE, Trial
from tests.generated.fits import fit
from tests.generated.verdicts import FAILURES, Outcome, Verdict

DEADLINE = 180  # seconds for one program
ON_TWO_RANKS = "ranks", "replicas", "moved", "sharded", "sites", *RESUMED_IN_MODE
STARTING = Lock()  # filelock refuses a fork while another thread forks
IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # checkpoints wait for the disk


class Worker:
    """Checks one program at a time in another process, which is replaced if it hangs or dies."""

    def __init__(self, start_method="fork", verbose=False):
        self.context, self.verbose, self.process = multiprocessing.get_context(start_method), verbose, None

    def check(self, p, names):
        """The verdicts of the named checks."""
        if self.process is None:
            with STARTING:
                self.pipe, theirs = self.context.Pipe()
                self.process = self.context.Process(target=serve, args=(theirs, self.verbose), daemon=True)
                self.process.start()
                theirs.close()
        with tempfile.TemporaryDirectory(dir=IN_MEMORY, ignore_cleanup_errors=True) as folder:
            self.pipe.send((p, names, folder))
            with suppress(EOFError, ConnectionError):
                if self.pipe.poll(DEADLINE):
                    verdicts = {name: Verdict(*verdict) for name, verdict in self.pipe.recv().items()}
                    if any(verdicts[name].outcome == "crashed" for name in verdicts.keys() & ON_TWO_RANKS):
                        self.close()  # the second rank may have died
                    return verdicts
            self.close()
        if len(names) == 1:
            return {names[0]: Verdict("crashed", "hangs or dies")}
        verdicts = self.check(p, names[:1])  # find the check that caused it
        verdicts |= {} if self.process is None else self.check(p, names[1:])
        if not any(verdict.outcome in FAILURES for verdict in verdicts.values()):
            warnings.warn(f"A worker hung or died once, and not when it repeated {names} of {p}.", stacklevel=1)
        return verdicts

    def close(self):
        if self.process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)  # with its second rank
            self.process.kill()
            self.process.join()
            self.pipe.close()
            self.process = None

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()


def serve(pipe, verbose):
    os.setpgid(0, 0)
    multiprocessing.current_process().daemon = False  # IsolationCheck starts processes
    prepare_process(verbose)
    second_rank = SecondRank(pipe)
    while multiprocessing.parent_process().is_alive():
        if not pipe.poll(1):
            continue
        p, names, folder = pipe.recv()
        os.chdir(folder)
        report = traceback.print_exception if verbose else lambda error: None
        trial = Trial(p, names, second_rank.fit)
        try:
            verdicts = trial.verdicts(report)
        except Exception as error:
            verdicts = {names[-1]: Verdict("crashed", f"{error!r} in the checks", traceback.format_exc())}
        pipe.send({name: tuple(verdict) for name, verdict in verdicts.items()})


def prepare_process(verbose):
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    torch.set_num_threads(1)
    keep_autograd_forkable()
    gc.freeze()  # a collection would copy every inherited page
    gc.set_threshold(200_000)
    callback_connector._load_external_callbacks = lambda group: []  # scans all installed packages
    _ResultCollection.to = lambda results, *args, **kwargs: results  # does nothing on a CPU, in a tenth of the time
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")  # a fit records its own
    if not verbose:
        sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115
        os.dup2(sys.stderr.fileno(), 2)


@contextmanager
def as_rank(rank, port):
    """The environment that a launcher gives one of two ranks."""
    environment = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2", "LOCAL_RANK": str(rank)}
    with mock.patch.dict(os.environ, environment), mock.patch.object(rank_zero_only, "rank", rank):
        try:
            yield
        finally:
            if torch.distributed.is_initialized():
                torch.distributed.destroy_process_group()


class SecondRank:
    """A fork of the worker, which joins it for fits on two ranks."""

    def __init__(self, inherited_pipe):
        self.pipe, theirs = multiprocessing.Pipe()
        if os.fork() == 0:
            try:
                self.pipe.close()
                inherited_pipe.close()
                self.serve(theirs)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        theirs.close()

    @staticmethod
    def serve(pipe):
        while True:
            p, port, folder, options = pipe.recv()
            os.chdir(folder)
            run, error = fit_as_rank(1, p, port, folder, options)
            pipe.send((run.warnings if run and "sites" in p else [], error))  # each site gets its own warnings

    def fit(self, p, **options):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        folder = Path(tempfile.mkdtemp(dir=".")).resolve()
        self.pipe.send((p, port, folder, options))
        run, error = fit_as_rank(0, p, port, folder, options)
        warnings_of_site, other_error = self.pipe.recv()
        errors = [each for each in (error, other_error) if each is not None]
        if errors:  # if one rank fails, the other only loses its connection
            raise min(errors, key=lambda each: "gloo" in str(each))
        run.warnings += warnings_of_site
        return run


def fit_as_rank(rank, p, port, folder, options):
    """The record and the error, one of which is None."""
    run = error = None
    with as_rank(rank, port):
        try:
            run = fit(p, records=False, folder=folder, **options)
        except Outcome as outcome:
            traceback.print_exception(outcome)
            error = type(outcome)(*outcome.args)
    gc.collect()  # closes the connections: the other rank may wait on them, and a forked loader would hang on them
    return run, error
