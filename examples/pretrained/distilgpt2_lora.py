"""Federated LoRA fine-tuning of a language model, with one streamed text file per client.

python examples/pretrained/distilgpt2_lora.py --config examples/pretrained/distilgpt2_lora.yaml
"""

from pathlib import Path

import torch
from datasets import load_dataset
from lightning.pytorch import LightningDataModule, LightningModule
from lightning.pytorch.cli import LightningCLI
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

from lightning_fed.data import ClientLoaders


class LoRALanguageModel(LightningModule):
    """A frozen GPT-2 with trainable adapters on its attention layers."""

    def __init__(self, name: str, rank: int = 8, lr: float = 5e-4, warmup_steps: int = 20, max_length: int = 128):
        super().__init__()
        self.save_hyperparameters()
        self.tokenizer = AutoTokenizer.from_pretrained(name)
        self.tokenizer.pad_token = self.tokenizer.eos_token
        adapters = LoraConfig(task_type="CAUSAL_LM", r=rank, fan_in_fan_out=True)
        self.model = get_peft_model(AutoModelForCausalLM.from_pretrained(name), adapters).train()

    def training_step(self, batch, batch_idx):
        texts = [text + self.tokenizer.eos_token for text in batch["text"]]
        tokens = self.tokenizer(
            texts, padding=True, truncation=True, max_length=self.hparams.max_length, return_tensors="pt"
        ).to(self.device)
        loss = self.model(**tokens, labels=tokens.input_ids.masked_fill(tokens.attention_mask == 0, -100)).loss
        self.log("train/loss", loss, prog_bar=True, batch_size=len(texts))
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], self.hparams.lr)
        schedule = get_linear_schedule_with_warmup(optimizer, self.hparams.warmup_steps, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class TextStreams(LightningDataModule):
    """Each ``*.txt`` file of a folder belongs to one client, and each nonempty line is a sample."""

    def __init__(self, root: str, batch_size: int = 8):
        super().__init__()
        self.files, self.batch_size = sorted(Path(root).glob("*.txt")), batch_size
        if not self.files:
            raise ValueError(f"{root!r} has no *.txt files. Set --data.root to a folder with one per client.")

    def train_dataloader(self):
        streams = [load_dataset("text", data_files=str(file), split="train", streaming=True) for file in self.files]
        return ClientLoaders([stream.filter(has_text) for stream in streams], batch_size=self.batch_size)


def has_text(sample):
    return bool(sample["text"].strip())


if __name__ == "__main__":
    cli = LightningCLI(LoRALanguageModel, TextStreams, run=False)
    cli.trainer.fit(cli.model, cli.datamodule)
    if cli.trainer.is_global_zero:
        cli.model.model.save_pretrained(f"{cli.trainer.default_root_dir}/adapter")
