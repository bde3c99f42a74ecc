"""Speed, peak memory and host-to-device traffic on one device. Times are reported, and never fail a check."""

from __future__ import annotations

import gc
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from lightning_fed import EControlStrategy, SampleLevelPrivacy
from lightning_fed.cli.doctor.cluster import Cluster
from lightning_fed.cli.doctor.device_checks import Recurrent
from lightning_fed.cli.doctor.workload import History, Workload, flat_weights, mlp, require, verify
from lightning_fed.compression import RandK, TopK
from lightning_fed.federation.exchange.mixing import GPU_BLOCK_BYTES
from lightning_fed.modules.networks import resnet18_cifar


def resnet_workload(cluster: Cluster) -> Workload:
    small = Workload(cluster, resnet18_cifar, shape=(3, 32, 32), clients=2, lr=1e-3)
    return small if cluster.accelerator == "cpu" else replace(small, clients=4, batch_size=32, rounds=3, steps=10)


def compare_times(workload: Workload, history: History, control: History) -> str:
    ours, plain = (1e3 * each.round_seconds / (workload.clients * workload.steps) for each in (history, control))
    size = f"{workload.clients} clients, batch size {workload.batch_size}"
    return f"{ours:.1f} ms per local step, {ours / plain:.2f} times the plain loop's {plain:.1f} ms ({size})"


def check_speed(cluster: Cluster, vectorized: bool = False) -> str:
    """Compares only the losses, because a deep ReLU network amplifies rounding errors in its gradients."""
    workload = resnet_workload(cluster)
    control, history = workload.plain(), workload.federated(clients_per_step=workload.clients if vectorized else 1)
    return f"{compare_times(workload, history, control)}; {history.verify_losses(control, 0.02)}"


def time_rnn_dropout(cluster: Cluster) -> str:
    """cuDNN rebuilds its dropout state whenever the generator is reseeded."""
    workload = Workload(cluster, partial(Recurrent, dropout=0.5), shape=(4, 6), rounds=3)
    control = replace(workload, network=Recurrent)
    found = [compare_times(each, each.federated(), each.plain()) for each in (workload, control)]
    return "; without dropout: ".join(found)


def peak_bytes(run: Callable[[], object]) -> int:
    """The most memory that a call adds on the current GPU."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    run()
    return torch.cuda.max_memory_allocated() - before


def check_memory(cluster: Cluster) -> str:
    """FedAvg's peak above plain Lightning's, against the memory guide. Small batches keep activations out of it."""
    workload = replace(resnet_workload(cluster), batch_size=2, rounds=2, steps=2)

    def plain_lightning() -> None:
        module, data = workload.build()
        workload.trainer(None).fit(module, DataLoader(data, workload.batch_size))

    plain_lightning()  # allocates the libraries' workspaces
    plain, peak = peak_bytes(plain_lightning), peak_bytes(workload.federated)
    size = flat_weights(workload.network()).nbytes
    copies, documented, buffer = (peak - plain) / size, 2 * (workload.clients - 1) + 3, min(GPU_BLOCK_BYTES / size, 2)
    return verify(
        copies <= 1.05 * (documented + buffer),  # the allocator rounds sizes up
        f"{peak / 2**20:.0f} MiB, {copies:.1f} model copies above plain Lightning's {plain / 2**20:.0f} MiB; "
        f"documented: {documented} and {buffer:.1f} for averaging",
    )


class UploadCounter(TorchDispatchMode):
    """Counts the bytes copied from the host to a GPU."""

    total = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        source = {torch.ops.aten._to_copy.default: 0, torch.ops.aten.copy_.default: 1}.get(func)
        if source is not None and result.is_cuda and torch.is_tensor(args[source]) and args[source].is_cpu:
            self.total += result.nbytes
        return result


def compare_uploads(cluster: Cluster, options: dict[str, Any], control: dict[str, Any]) -> str:
    """Random numbers that are drawn on the host show as additional uploads."""
    workload, copies = Workload(cluster, partial(mlp, 512), clients=2, rounds=1), []
    for each in (options, control):
        with UploadCounter() as counter:
            size = workload.federated(**each).update.nbytes
        copies.append(counter.total / size)
    return verify(copies[0] < copies[1] + 1, f"{copies[0]:.1f} model copies uploaded; control: {copies[1]:.1f}")


def check_private_noise(cluster: Cluster) -> str:
    require(find_spec("opacus"), "needs Opacus: pip install opacus")
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)
    return compare_uploads(cluster, {"sample_privacy": privacy}, {})


def check_random_indices(cluster: Cluster) -> str:
    common = {"kind": lambda local_steps, **options: EControlStrategy(**options)}
    return compare_uploads(cluster, {**common, "compressor": RandK(0.5)}, {**common, "compressor": TopK(0.5)})
