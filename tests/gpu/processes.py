"""Run a function in new processes that have CUDA devices: real ones if there are enough, otherwise emulated ones."""

import os

import torch
from gpu.emulation import device, nccl
from ranks import run_ranks


def needs_emulation(num_devices):
    return device.is_installed() or torch.cuda.device_count() < num_devices


def emulate():
    """Replace the GPUs of a new process with emulated ones."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    device.install()


def run_gpu_ranks(world_size, function, *args, emulated=False, timeout=300.0):
    """``run_ranks`` with one device per rank. Emulated runs are also checked against NCCL's rules."""
    if not (emulated or needs_emulation(world_size)):
        return run_ranks(world_size, function, *args, timeout=timeout)
    results, logs = zip(*run_ranks(world_size, _emulated_rank, function, args, timeout=timeout))
    nccl.replay(logs)
    return list(results)


def run_emulated(function, *args):
    """Call a function that needs the emulation's counters, also on a machine with GPUs."""
    return function(*args) if device.is_installed() else run_gpu_ranks(1, function, *args, emulated=True)[0]


def _emulated_rank(function, args):
    emulate()
    nccl.install()
    return function(*args), nccl.log
