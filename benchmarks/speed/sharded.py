"""Sharded against replicated clients on 2 x 2 ranks: the difference of the models, and memory and time per rank.

A residual MLP of 530,000 parameters trains with AdamW, in rounds of two steps. Memory is that of all live tensors on
rank 0 after the first step of the last round, with and without the gradients.
"""

from __future__ import annotations

import argparse
import gc
import os
import socket
from functools import partial
from time import process_time
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import LambdaCallback
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET, quieten
from lightning_fed import DFedSAMStrategy, DiLoCoStrategy, FedAvgStrategy, GossipStrategy
from lightning_fed.module_state.tensor_subclasses import local_part

RANKS, WIDTH = 4, 128
STRATEGIES = {"FedAvg": FedAvgStrategy, "DiLoCo": DiLoCoStrategy, "gossip": GossipStrategy, "DFedSAM": DFedSAMStrategy}


class ResidualMLP(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        layers = ((nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 512), nn.GELU(), nn.Linear(512, WIDTH)) for _ in range(4))
        self.blocks = nn.ModuleList(nn.Sequential(*block) for block in layers)
        self.head = nn.Linear(WIDTH, 10)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        x, labels = batch
        for block in self.blocks:
            x = x + block(x)
        return nn.functional.cross_entropy(self.head(x), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 1e-3)


def live_bytes(module: nn.Module) -> tuple[int, int]:
    """Of all tensors, with and without the module's gradients."""
    gradients = [local_part(parameter.grad) for parameter in module.parameters() if parameter.grad is not None]
    gc.collect()
    tensors = [local_part(value) for value in gc.get_objects() if issubclass(type(value), Tensor)]
    storages = [
        [each.untyped_storage() for each in some if each.is_cpu and each.layout == torch.strided]
        for some in (tensors, gradients)
    ]
    total, of_gradients = (sum({each.data_ptr(): each.nbytes() for each in some}.values()) for some in storages)
    return total, total - of_gradients


def fit(name: str, shard: bool, rounds: int) -> tuple[Any, float, tuple[int, int]]:
    """The final weights as a list, the CPU seconds, and the memory."""
    seed_everything(0, verbose=False)
    module, x, memory = ResidualMLP(), torch.randn(64, WIDTH), []
    strategy = STRATEGIES[name](local_steps=2, optimizer_state="keep", ranks_per_client=2, shard_client=shard)

    def look(*_: Any) -> None:
        if (strategy.round, strategy.joint_index) == (rounds - 1, 1):
            memory.append(live_bytes(module))

    callbacks: list[Any] = [LambdaCallback(on_train_batch_end=look)]
    trainer = Trainer(
        strategy=strategy, accelerator="cpu", devices=RANKS, max_epochs=rounds, callbacks=callbacks, **QUIET
    )
    start = process_time()
    trainer.fit(module, DataLoader(TensorDataset(x, x[:, :10].argmax(1)), 4, shuffle=True))
    return nn.utils.parameters_to_vector(module.parameters()).tolist(), process_time() - start, memory[0]


def run_rank(rank: int, port: int, rounds: int) -> None:
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), LOCAL_RANK=str(rank))
    for name in STRATEGIES:
        (whole, seconds, memory), (sharded, sharded_seconds, sharded_memory) = map(
            partial(fit, name, rounds=rounds), (False, True)
        )
        difference = max(abs(one - other) for one, other in zip(whole, sharded))
        ratios = " | ".join(f"{one / other:.3f}" for one, other in zip(sharded_memory, memory))
        if rank == 0:
            print(f"| {name} | {difference:.1e} | {ratios} | {sharded_seconds / seconds:.1f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    args = parser.parse_args()
    quieten()
    import torch.distributed.fsdp  # once for all ranks, and not in the measured time

    gc.collect()
    gc.freeze()  # the libraries' objects need not be searched
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    print("| strategy | largest difference | memory | without gradients | CPU time |\n" + "|---" * 5 + "|", flush=True)
    torch.multiprocessing.start_processes(run_rank, (port, args.rounds), RANKS, start_method="fork")


if __name__ == "__main__":
    main()
