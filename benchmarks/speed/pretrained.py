"""CPU time per minibatch and checkpoint size of pretrained models, relative to plain Lightning.

The sides alternate in one process. Each trains one epoch on the same 40 minibatches, which is one round of 4 clients
with 10 local steps. The time includes aggregation and the checks at the epoch's ends, but not the Trainer's setup.
Minibatches are small, which is the worst case for the overhead.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.strategies import Strategy
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from benchmarks.quiet import QUIET, quieten
from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.modules import ImageClassifier

CLIENTS, LOCAL_STEPS = 4, 10
STRATEGIES = {"FedAvg": FedAvgStrategy, "DFedSAM": DFedSAMStrategy}
MODELS = {"lora": "distilbert/distilgpt2", "minilm": "sentence-transformers/all-MiniLM-L6-v2"}


class TextModel(LightningModule):
    """distilgpt2 with LoRA adapters, or a fully trained MiniLM classifier."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.is_lora = kind == "lora"
        loader = AutoModelForCausalLM if self.is_lora else AutoModelForSequenceClassification
        model = loader.from_pretrained(MODELS[kind])
        self.model = get_peft_model(model, LoraConfig(r=8, fan_in_fan_out=True)) if self.is_lora else model
        self.train()

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        (tokens,) = batch
        loss: Tensor = self.model(tokens, labels=tokens if self.is_lora else tokens[:, 0] % 2).loss
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW([parameter for parameter in self.parameters() if parameter.requires_grad], 1e-5)


def cpu_seconds(module: LightningModule, strategy: Strategy | str, tokens: Tensor, batch_size: int) -> float:
    """Per minibatch."""
    times: list[float] = []

    def note(*_: object) -> None:
        times.append(process_time())

    data = DataLoader(TensorDataset(tokens), batch_size)
    timer = LambdaCallback(on_train_start=note, on_train_end=note)
    Trainer(strategy=strategy, accelerator="cpu", max_epochs=1, callbacks=[timer], **QUIET).fit(module, data)
    return (times[1] - times[0]) / len(data)


def compare_times(kind: str, batch_size: int, length: int, repeats: int) -> None:
    module = TextModel(kind)
    tokens = torch.randint(1000, 20_000, (CLIENTS * LOCAL_STEPS * batch_size, length))
    cpu_seconds(module, "auto", tokens[: 2 * batch_size], batch_size)  # warm-up
    times: dict[str, list[float]] = {side: [] for side in ("FedAvg", "plain", "DFedSAM")}
    for repeat in range(repeats):
        for side in reversed(times) if repeat % 2 else times:
            strategy = "auto" if side == "plain" else STRATEGIES[side](num_clients=CLIENTS)
            times[side].append(cpu_seconds(module, strategy, tokens, batch_size))
    for side in STRATEGIES:
        ratios = [ours / plain for ours, plain in zip(times[side], times["plain"])]
        spread = f"{median(ratios):.2f} ({min(ratios):.2f} - {max(ratios):.2f})"
        print(f"| {kind}, {side} | {1000 * median(times['plain']):.0f} ms | {spread} |", flush=True)


def checkpoint_mebibytes(strategy: Strategy | str) -> float:
    """Of a ResNet-18 after one epoch of plain SGD, with the client directory."""
    data = DataLoader(TensorDataset(torch.randn(2 * CLIENTS, 3, 32, 32), torch.arange(2 * CLIENTS)), 2)
    trainer = Trainer(strategy=strategy, accelerator="cpu", max_epochs=1, **QUIET)
    trainer.fit(ImageClassifier("resnet18.a1_in1k", in_channels=3, pretrained=True), data)
    with TemporaryDirectory() as folder:
        trainer.save_checkpoint(f"{folder}/last.ckpt")
        return sum(file.stat().st_size for file in Path(folder).rglob("*") if file.is_file()) / 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="*", choices=list(MODELS), default=list(MODELS))
    parser.add_argument("--batch-size", type=int, default=2)
    parser.add_argument("--length", type=int, default=16, help="tokens per text")
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    quieten()
    torch.manual_seed(0)
    print("| what | plain Lightning | ratio |\n| --- | --- | --- |")
    plain = checkpoint_mebibytes("auto")
    for save in (True, False):
        ours = checkpoint_mebibytes(FedAvgStrategy(num_clients=CLIENTS, save_client_models=save))
        print(f"| ResNet-18 checkpoint, FedAvg, save_client_models={save} | {plain:.1f} MiB | {ours / plain:.3f} |")
    for kind in args.models:
        compare_times(kind, args.batch_size, args.length, args.repeats)


if __name__ == "__main__":
    main()
