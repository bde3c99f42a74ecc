"""Runs a function in a forked process that cannot change its parent's memory, connections or files. Linux only."""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import mmap
import multiprocessing
import multiprocessing.util
import os
import random
import shutil
import signal
import stat
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from threading import Semaphore
from typing import Any, NoReturn

import torch

from lightning_fed.isolation.journal import Journal

MAP_FIXED, MAP_NORESERVE, PR_SET_PDEATHSIG, OMP_PAUSE_SOFT = 0x10, 0x4000, 1, 1
KEPT_FLAGS = os.O_RDWR | os.O_APPEND
STACK_SECONDS = 0.5  # for a stalled process to write it
Send = Callable[[Any], None]
journals: list[Journal] = []  # in a forked process, its own


class Finished(BaseException):
    """Ends the work of a forked process; ``except Exception`` in user code does not catch it."""


@dataclass
class Result:
    """What a forked process has reported.

    Attributes:
        messages: those that it has sent, in order.
        failure: why it did not finish, as a predicate such as ``"raised ..."``; None if it did.
        has_stalled: it has reached the timeout.
    """

    messages: list[Any] = field(default_factory=list)
    failure: str | None = None
    has_stalled: bool = False


@torch.inference_mode(False)
@torch.enable_grad()
def keep_autograd_forkable() -> None:
    """Call before anything is compiled.

    The first backward pass starts a thread for each device, after which forked processes cannot differentiate. Without
    a GPU, ``torch.compile`` in a CUDA build registers a placeholder device, which would get such a thread too.
    """
    if not torch.accelerator.is_available():
        torch.zeros((), device="cpu", requires_grad=True).backward()


def run_forked(work: Callable[[Send], None], timeout: float) -> Result:
    """Call ``work(send)`` in a forked process, wait for it, and restore the files that it has changed.

    Args:
        work: may end early by raising :class:`Finished`.
        timeout: seconds without a message after which the process is killed.
    """
    with tempfile.TemporaryDirectory(prefix="isolation-") as folder:
        (Path(folder) / "journal").mkdir()
        journal, generator = Journal(Path(folder) / "journal"), random.getstate()
        reader, writer = multiprocessing.Pipe(duplex=False)
        # GNU OpenMP would wait in the child for threads that were not forked. It starts new ones when it needs them.
        if (pause_threads := getattr(ctypes.CDLL(None), "omp_pause_resource_all", None)) is not None:
            pause_threads(OMP_PAUSE_SOFT)
        with reader:
            with writer:
                with warnings.catch_warnings():
                    warnings.filterwarnings("ignore", ".*multi-threaded, use of fork")
                    pid = os.fork()
                if pid == 0:
                    random.setstate(generator)  # Python reseeds it in a child
                    run_child(work, writer, journal, folder)
            try:
                os.setpgid(pid, pid)
                return collect(reader, timeout, partial(stack_of, pid, folder))
            finally:
                os.killpg(pid, signal.SIGKILL)  # with its loader workers
                os.waitpid(pid, 0)
                journal.roll_back()


def collect(reader: Connection, timeout: float, stack: Callable[[], str]) -> Result:
    """Receive messages until the process has finished, died or stalled."""
    messages: list[Any] = []
    while reader.poll(timeout):
        try:
            message = reader.recv()
        except EOFError:
            return Result(messages, "crashed")
        if isinstance(message, Result):
            return Result(messages, message.failure)
        messages.append(message)
    return Result(messages, f"made no progress for timeout={timeout} seconds\n\n{stack()}", has_stalled=True)


def stack_of(pid: int, folder: str) -> str:
    """Where the threads of a stalled process are waiting."""
    os.kill(pid, signal.SIGUSR2)
    time.sleep(STACK_SECONDS)
    file = Path(folder) / "stack"
    return file.read_text(errors="replace") if file.exists() else ""


def run_child(work: Callable[[Send], None], writer: Connection, journal: Journal, folder: str) -> NoReturn:
    """Never returns into the caller, and runs no exit handlers."""
    try:
        failure = None
        try:
            gc.freeze()  # inherited garbage, such as an old process group, would join threads that were not forked
            os.setpgid(0, 0)
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            unshare_memory()
            # As a multiprocessing.Process does; otherwise loader workers would fetch shared tensors from the fit.
            multiprocessing.util._run_after_forkers()  # type: ignore[attr-defined]
            unshare_descriptors(writer.fileno(), folder)
            faulthandler.register(signal.SIGUSR2, os.open(Path(folder) / "stack", os.O_WRONLY | os.O_CREAT))
            watch_files(journal, folder)
            restart_thread_pools()
            work(writer.send)
        except Finished:
            pass
        except BaseException as error:
            failure = f"raised {error!r}\n\n{traceback.format_exc()}"
        writer.send(Result([], failure))
        signal.pause()
    finally:
        os._exit(1)


def open_descriptors() -> dict[int, os.stat_result]:
    """The status of each open file descriptor."""
    found = {}
    for number in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the listing's own
            found[number] = os.fstat(number)
    return found


def unshare_memory() -> None:
    """Make writable shared mappings private: shared tensors, memory-mapped files and the locks of loader workers."""
    remap = ctypes.CDLL(None, use_errno=True).mmap
    remap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    remap.restype = ctypes.c_ssize_t
    open_files = {
        (f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}", str(status.st_ino)): f"/proc/self/fd/{number}"
        for number, status in open_descriptors().items()
    }
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
        span, permissions, offset, device, inode, *name = line.split(maxsplit=5)
        if permissions != "rw-s" or not name:
            continue
        start, stop = (int(address, 16) for address in span.split("-"))
        path, content = open_files.get((device, inode), name[0]), b""
        if os.path.isfile(path):  # copied on write, so it may be larger than the memory
            source, flags, position = os.open(path, os.O_RDONLY), 0, int(offset, 16)
        elif name[0].endswith("(deleted)"):
            source, flags, position, content = -1, mmap.MAP_ANONYMOUS, 0, ctypes.string_at(start, stop - start)
        else:
            continue  # a device
        flags |= mmap.MAP_PRIVATE | MAP_FIXED | MAP_NORESERVE
        if remap(start, stop - start, mmap.PROT_READ | mmap.PROT_WRITE, flags, source, position) == -1:
            raise OSError(ctypes.get_errno(), f"cannot make a private copy of the shared memory {name[0]}")
        ctypes.memmove(start, content, len(content))
        if source >= 0:
            os.close(source)


def unshare_descriptors(kept: int, folder: str) -> None:
    """Give inherited files their own offset, and disconnect outputs, sockets and pipes."""
    import fcntl  # not on all platforms

    for number, status in open_descriptors().items():
        is_file, link = stat.S_ISREG(status.st_mode), f"/proc/self/fd/{number}"
        is_channel = stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode) or os.isatty(number)
        if number == kept or not (is_file or is_channel):
            continue
        flags, path = fcntl.fcntl(number, fcntl.F_GETFL), os.readlink(link)
        if is_channel or number <= 2 or flags & os.O_WRONLY:
            own = os.open(os.devnull, os.O_RDWR)
        else:
            # Shared tensors keep a descriptor that is only ever mapped.
            if flags & os.O_RDWR and not path.startswith("/dev/shm/torch_"):
                copy = os.path.join(folder, f"{status.st_dev}-{status.st_ino}")
                own = os.open(copy if os.path.exists(copy) else shutil.copyfile(link, copy), flags & KEPT_FLAGS)
            else:
                own = os.open(link, os.O_RDONLY)
            os.lseek(own, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(own, number, inheritable=os.get_inheritable(number))
        os.close(own)
    sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115  # a notebook's streams need its threads


def watch_files(journal: Journal, folder: str) -> None:
    """Back up every file before this process, or one of its loader workers, changes it."""
    sys.dont_write_bytecode = True
    multiprocessing.set_start_method("fork", force=True)
    vars(multiprocessing.current_process())["_config"]["tempdir"] = folder
    open_archive = torch.serialization._open_zipfile_writer

    def open_backed_up(file: Any) -> Any:  # torch.save opens its file in C++, which raises no audit event
        if isinstance(file, (str, os.PathLike)):
            journal.back_up(os.path.realpath(file))
        return open_archive(file)

    vars(torch.serialization)["_open_zipfile_writer"] = open_backed_up
    sys.addaudithook(journal.audit)
    journals.append(journal)


def is_forked() -> bool:
    """Whether this is one of the forked processes."""
    return bool(journals)


def written_files() -> list[str]:
    """The paths that this forked process has changed."""
    return [path for journal in journals for path in journal.written]


def restart_thread_pools() -> None:
    """Let each inherited ``ThreadPoolExecutor`` start new threads when it is first used."""
    submit = ThreadPoolExecutor.submit

    def restarting(pool: ThreadPoolExecutor, /, *args: Any, **kwargs: Any) -> Any:
        if pool._threads and not any(thread.is_alive() for thread in pool._threads):
            vars(pool).update(_threads=set(), _idle_semaphore=Semaphore(0), _work_queue=SimpleQueue())
        return submit(pool, *args, **kwargs)

    ThreadPoolExecutor.submit = restarting  # type: ignore[method-assign, assignment]
