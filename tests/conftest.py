"""Settings of every test: one thread, nothing sent over a network, GPU tests only where there is a GPU."""

from __future__ import annotations

import gc
import inspect
import multiprocessing
import os
import random
import runpy
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from ranks import end_idle_ranks

pytest_plugins = ["class_caches", "tiers"]

# Before any library reads them, and for the processes that tests start.
os.environ["WANDB_MODE"] = "offline"
os.environ["OMP_NUM_THREADS"] = "1"
# No DNS queries. A TCPStore looks up the name of each peer, also on loopback, and one lost answer blocks it for 5 s.
os.environ["RES_OPTIONS"] = "attempts:0"
STARTUP = str(Path(__file__).parent / "startup")
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), STARTUP]))
ENVIRONMENT = dict(os.environ)
torch.set_num_threads(1)
runpy.run_path(f"{STARTUP}/sitecustomize.py")  # this interpreter may have started without it

# A shell's background jobs ignore Ctrl-C, and so would the programs that tests start and interrupt.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The same examples in every run, and as much time for each as a busy machine needs.
settings.register_profile("tests", deadline=None, derandomize=True, max_examples=40)
settings.load_profile("tests")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fuzz", type=int, help="so many examples of each property test, made of random bytes")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """With ``--fuzz``: hypothesis alone takes more time for each further example."""
    num_inputs, test = pyfuncitem.config.getoption("fuzz"), getattr(pyfuncitem.obj, "hypothesis", None)
    if num_inputs is None or test is None:
        return None
    fixtures = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}

    @given(**test._given_kwargs)
    def fuzzed(**drawn: Any) -> None:
        test.inner_test(**fixtures, **drawn)

    draw, valid = random.Random(0), 0
    while valid < num_inputs:
        valid += fuzzed.hypothesis.fuzz_one_input(draw.randbytes(2 ** draw.randrange(4, 12))) is not None
    return True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("gpu") and not torch.cuda.is_available():
            item.add_marker(pytest.mark.skip(reason="needs a CUDA GPU"))


def pytest_collection_finish() -> None:
    from lightning_fed.isolation.sandbox import keep_autograd_forkable  # only after the environment is set

    # Ranks fork from a server that has done the slow imports. Set after collection: benchmarks set a list on import.
    multiprocessing.set_forkserver_preload(["fork_server"])
    # A pytest-xdist worker runs from this file name, for which inspect.stack() would search all modules at each call.
    inspect.modulesbyfile["<string>"] = "__main__"
    keep_autograd_forkable()  # a worker's first test may compile
    freeze_live_objects()


def freeze_live_objects() -> None:
    """A garbage collection that scans all imported libraries takes longer than a typical test."""
    gc.collect()
    gc.freeze()


def seed_generators() -> None:
    random.seed(0)
    np.random.seed(0)
    # torch.manual_seed formats a stack trace for each kind of device that is not in use, which takes milliseconds.
    torch.default_generator.manual_seed(0)
    if torch.cuda.is_available():
        torch.cuda.manual_seed_all(0)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    seed_generators()  # for fixtures of a wider scope, which are set up before the one below


@pytest.fixture(autouse=True)
def leave_the_process_as_it_was() -> Iterator[None]:
    """Whatever ran before, in whichever worker, a test finds the same environment, generators and default dtype.

    Above all LOCAL_RANK, which Lightning's launcher sets for good: a script that a later test starts would take itself
    for a rank, and wait for the others.
    """
    dtype = torch.get_default_dtype()
    seed_generators()
    yield
    if (wandb := sys.modules.get("wandb")) is not None:
        wandb.teardown()  # a session ignores the environment variables of later tests
    # As it was before all tests: fixtures of a module come before this one, and may have left PL_GLOBAL_SEED.
    for name in os.environ.keys() - ENVIRONMENT.keys() - {"PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    os.environ.update(ENVIRONMENT.items() - os.environ.items())
    torch.set_default_dtype(dtype)


@pytest.fixture(autouse=True, scope="module")
def clean_up_after_each_file() -> Iterator[None]:
    yield
    end_idle_ranks()
    freeze_live_objects()


@pytest.fixture
def in_tmp_path(tmp_path, monkeypatch):
    """The test's working directory is its tmp_path, which is returned: loggers and checkpoints write there."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture(
    params=[
        pytest.param("one mode", marks=pytest.mark.essential),
        pytest.param("all modes", marks=pytest.mark.integration),
    ]
)
def check_algorithm(request):
    """``check_algorithm``, in its first mode for ``make test`` and in all modes for the integration tier."""
    from lightning_fed.testing import check  # only after the environment is set

    def check_modes(make_strategy, equations, bytes_per_round=None, leave_out=(), **options):
        later = [mode for mode in check.MODES if mode not in leave_out][1:] if request.param == "one mode" else []
        return check.check_algorithm(make_strategy, equations, bytes_per_round, [*leave_out, *later], **options)

    return check_modes
