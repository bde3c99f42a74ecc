"""The examples in examples/pretrained/ run with their real models, on a few samples."""

import runpy
import sys

import pytest
import torch
import yaml
from documentation import ROOT
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import LocalEntryNotFoundError
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from torchvision.transforms.functional import to_pil_image

from lightning_fed.cli import FederatedCLI

pytestmark = pytest.mark.integration
EXAMPLES = ROOT / "examples" / "pretrained"


def download(model, file="model.safetensors"):
    try:
        return hf_hub_download(model, file)
    except LocalEntryNotFoundError as error:
        pytest.skip(f"{model} is not cached and the Hugging Face Hub cannot be reached: {error}")


def arguments(config, overrides):
    return [f"--config={config}", "--trainer.accelerator=cpu", *(f"--{each}" for each in overrides.split())]


@pytest.fixture
def images(in_tmp_path):
    for number, image in enumerate(load_digits().images[:16]):
        folder = in_tmp_path / "data" / "images" / ("train" if number < 12 else "val") / str(number % 2)
        folder.mkdir(parents=True, exist_ok=True)
        to_pil_image((image * 15).astype("uint8")).save(folder / f"{number}.png")


def test_lora_on_streamed_text_saves_an_adapter_that_lowers_the_loss(in_tmp_path, monkeypatch):
    from peft import AutoPeftModelForCausalLM

    download("distilbert/distilgpt2")
    (folder := in_tmp_path / "data" / "texts").mkdir(parents=True)
    text = "Clients average their adapters."
    for client in range(2):
        (folder / f"{client}.txt").write_text(f"{text}\n\n" * (3 + client))
    small = """trainer.max_steps=4 trainer.enable_checkpointing=false trainer.strategy.num_clients=2
        trainer.strategy.local_steps=2 model.warmup_steps=1 model.lr=0.005 data.batch_size=1"""
    monkeypatch.setattr(sys, "argv", ["example", *arguments(EXAMPLES / "distilgpt2_lora.yaml", small)])
    cli = runpy.run_path(str(EXAMPLES / "distilgpt2_lora.py"), run_name="__main__")["cli"]
    assert cli.trainer.strategy.round == 2
    assert cli.trainer.lr_scheduler_configs[0].scheduler.last_epoch == 4

    model = AutoPeftModelForCausalLM.from_pretrained("runs/distilgpt2_lora/adapter")
    tokens = cli.model.tokenizer(text, return_tensors="pt").input_ids
    tuned = model(tokens, labels=tokens).loss
    with model.disable_adapter():
        assert tuned < model(tokens, labels=tokens).loss - 0.1


def test_dfedsam_fine_tunes_the_pretrained_resnet(images):
    pretrained = load_file(download("timm/resnet18.a1_in1k"))["conv1.weight"]
    small = """trainer.max_epochs=1 trainer.enable_checkpointing=false
        data.num_clients=3 data.batch_size=4 data.image_size=64"""
    cli = FederatedCLI(["fit", *arguments(EXAMPLES / "resnet18_dfedsam.yaml", small)])
    assert 0 < (cli.model.model.conv1.weight - pretrained).norm() < 0.1 * pretrained.norm()
    assert cli.trainer.callback_metrics["val/loss"].isfinite()


def test_f_distill_trains_a_student_of_the_pretrained_ddpm(images, in_tmp_path):
    download("google/ddpm-cifar10-32", "diffusion_pytorch_model.safetensors")
    config = yaml.safe_load((EXAMPLES / "ddpm_f_distill.yaml").read_text())
    folder = {"root": "data/images", "image_size": 32, "batch_size": 2}  # instead of downloading CIFAR-10
    config["data"] = {"class_path": "lightning_fed.data.ImageFolderDataModule", "init_args": folder}
    config["trainer"]["callbacks"][0]["init_args"]["save_top_k"] = 0
    (in_tmp_path / "small.yaml").write_text(yaml.safe_dump(config))
    small = "trainer.max_epochs=1 trainer.limit_train_batches=2 trainer.limit_val_batches=0 model.student_every=2"
    module = FederatedCLI(["fit", *arguments("small.yaml", small)]).model
    assert module.student_step == 1
    pairs = zip(module.denoiser.parameters(), module.teacher.parameters(), strict=True)
    assert 0 < max((student - teacher).abs().max() for student, teacher in pairs) < 1e-3
    image = module.sample(1)
    assert image.shape == (1, 3, 32, 32) and torch.isfinite(image).all()
