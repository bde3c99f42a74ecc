"""Adapters of `peft` in a denoiser's network: trained alone, kept, merged and saved."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import peft
import pytest
import torch
from diffusers.utils import set_weights_and_activate_adapters
from federations import silent_trainer
from safetensors.torch import load_file
from small_denoisers import batches, unet_config
from small_distillations import fit, teacher, weights

from lightning_fed.modules.diffusion import DiffusionTraining, FDistill, load_denoiser
from lightning_fed.modules.diffusion.denoisers.adapters import adapter_layers, merged_copy

pytestmark = pytest.mark.integration

LAYERS = ["conv1", "conv2", "time_emb_proj"]


def adapted(**settings: Any) -> Any:
    """A U-Net with an adapter, which is not yet zero."""
    torch.manual_seed(0)
    config = peft.LoraConfig(r=2, lora_alpha=4, target_modules=LAYERS, init_lora_weights=False, **settings)
    return peft.inject_adapter_in_model(config, load_denoiser(unet_config()).network)


def trained(network: Any) -> DiffusionTraining:
    module = DiffusionTraining(network, sampler="euler", sampling_steps=4, lr=3e-3, ema_decay=0.5)
    silent_trainer("auto", max_epochs=1).fit(module, batches())
    return module


def test_a_fit_changes_the_adapter_alone_and_the_export_has_plain_weights(tmp_path: Path) -> None:
    network = adapted()
    before = weights(network)
    module = trained(network)
    changed = {name for name, value in weights(network).items() if not torch.equal(value, before[name])}
    assert changed == {name for name in before if "lora" in name}

    module.save_pretrained(tmp_path)
    pipeline: Any = diffusers.DiffusionPipeline.from_pretrained(str(tmp_path))
    assert pipeline.unet.state_dict().keys() == load_denoiser(unet_config()).network.state_dict().keys()
    pipeline.set_progress_bar_config(disable=True)
    source = torch.Generator().manual_seed(1)
    images = pipeline(batch_size=4, generator=source, output_type="pt", num_inference_steps=4).images
    assert (images - (module.sample(4, seed=1) / 2 + 0.5).clamp(0, 1)).abs().max() <= 1e-5
    assert any("lora" in name for name in module.denoiser.state_dict())  # the module goes on as it was


def test_layers_that_are_trained_as_a_whole_beside_it(tmp_path: Path) -> None:
    module = trained(adapted(modules_to_save=["conv_out"]))
    module.save_pretrained(tmp_path)
    pipeline: Any = diffusers.DiffusionPipeline.from_pretrained(str(tmp_path))
    of_module = module.generator.network.get_submodule("conv_out.modules_to_save.default")
    assert torch.equal(pipeline.unet.conv_out.weight, of_module.weight)  # type: ignore[arg-type]


def test_an_adapter_that_is_switched_off() -> None:
    network = adapted()
    for layer in adapter_layers(network):
        layer.enable_adapters(False)
    plain = load_denoiser(unet_config()).network
    plain.load_state_dict(merged_copy(network).state_dict())
    x, time = torch.randn(2, 1, 8, 8), torch.ones(2)
    torch.testing.assert_close(plain(x, time)[0], network(x, time)[0])
    with pytest.raises(ValueError, match=r"adapter 'default' is switched off\. Call enable_adapters"):
        DiffusionTraining(network)


def test_a_checkpoint_knows_the_adapter(tmp_path: Path) -> None:
    module = trained(adapted(use_rslora=True))
    module.trainer.save_checkpoint(tmp_path / "adapted.ckpt")
    again = DiffusionTraining.load_from_checkpoint(tmp_path / "adapted.ckpt", weights_only=True)
    assert torch.equal(again.sample(4, seed=1), module.sample(4, seed=1))
    trainable = {name for name, parameter in again.denoiser.named_parameters() if parameter.requires_grad}
    assert trainable == {name for name, _ in module.denoiser.named_parameters() if "lora" in name}
    # What starts from it has plain weights, all of which can be trained.
    start = load_denoiser(str(tmp_path / "adapted.ckpt"))
    assert start.network.state_dict().keys() == load_denoiser(unet_config()).network.state_dict().keys()
    x = torch.randn(2, 1, 8, 8)
    torch.testing.assert_close(start(x, 1.0), module(x, 1.0), rtol=0, atol=1e-5)


def test_weights_of_another_adapter_are_refused(tmp_path: Path) -> None:
    trainer = silent_trainer("auto", max_epochs=1)
    trainer.fit(trained(adapted()), batches())
    trainer.save_checkpoint(tmp_path / "it.ckpt")
    other = peft.inject_adapter_in_model(
        peft.LoraConfig(r=2, lora_alpha=64, target_modules=LAYERS), load_denoiser(unet_config()).network
    )
    for network in (other, load_denoiser(unet_config()).network):
        with pytest.raises(ValueError, match=r"the checkpoint's network has adapter={.*'lora_alpha': 4"):
            DiffusionTraining.load_from_checkpoint(tmp_path / "it.ckpt", network=network)
    with pytest.raises(
        ValueError, match="the checkpoint's network has parametrisation='edm', but this network has 'flow'"
    ):
        DiffusionTraining.load_from_checkpoint(tmp_path / "it.ckpt", network=adapted(), parametrisation="flow")
    with pytest.raises(ValueError, match=r"network has sigma_data=0\.5, but this network has 0\.25"):
        DiffusionTraining.load_from_checkpoint(tmp_path / "it.ckpt", network=adapted(), sigma_data=0.25)


def test_a_student_with_an_adapter(tmp_path: Path) -> None:
    """The fake score has none: it must follow the student wherever that goes."""
    taught = teacher(parametrisation="consistency")
    student = taught.copy(boundary=True)
    wrapped = peft.get_peft_model(student.network, peft.LoraConfig(r=2, target_modules=LAYERS))
    module = FDistill(taught, student=wrapped)
    before = weights(module)
    fit(module).save_checkpoint(tmp_path / "student.ckpt")
    changed = {name for name, value in weights(module).items() if not torch.equal(value, before[name])}
    assert {"lora" in name for name in changed if name.startswith("denoiser")} == {True}
    assert any(name.startswith("fake_score") for name in changed)
    again = FDistill.load_from_checkpoint(tmp_path / "student.ckpt")
    assert torch.equal(again.sample(4, seed=1), module.sample(4, seed=1))


def test_an_adapter_is_saved_alone(tmp_path: Path) -> None:
    module = trained(adapted())
    module.save_lora_adapter(tmp_path)
    (file,) = tmp_path.iterdir()
    saved, network = load_file(file), module.generator.network
    assert sum(value.numel() for value in saved.values()) == sum(
        value.numel() for name, value in network.state_dict().items() if "lora" in name
    )
    other = adapted()
    peft.set_peft_model_state_dict(other, saved)
    assert all(torch.equal(value, other.state_dict()[name]) for name, value in network.state_dict().items())


def test_what_cannot_be_kept_or_saved_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="the network, UNet2DModel, has no adapter: use save_pretrained"):
        DiffusionTraining(unet_config()).save_lora_adapter(tmp_path)
    low_rank = peft.inject_adapter_in_model(
        peft.LoHaConfig(target_modules=LAYERS), DiffusionTraining(unet_config()).denoiser.network
    )
    with pytest.raises(ValueError, match=r"peft type LOHA, which diffusers cannot load\. Use save_pretrained"):
        DiffusionTraining(low_rank).save_lora_adapter(tmp_path)
    several = peft.inject_adapter_in_model(peft.LoraConfig(target_modules=LAYERS), adapted(), "second")
    with pytest.raises(ValueError, match=r"has the adapters \['default', 'second'\], but only one can be trained"):
        DiffusionTraining(several)


def test_a_checkpoint_keeps_the_weight_of_an_adapter(tmp_path: Path) -> None:
    network = load_denoiser(unet_config()).network
    peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=["conv1"], init_lora_weights=False), network)
    set_weights_and_activate_adapters(network, ["default"], [0.5])
    module = DiffusionTraining(network, sampling_steps=1)
    (trainer := silent_trainer("auto", max_steps=1)).fit(module, batches())
    trainer.save_checkpoint(path := tmp_path / "last.ckpt")
    for loaded in (DiffusionTraining.load_from_checkpoint(path), DiffusionTraining(str(path), sampling_steps=1)):
        torch.testing.assert_close(loaded.sample(2, seed=0), module.sample(2, seed=0))


@pytest.mark.filterwarnings("error:Weights outside")
def test_trained_weights_that_an_adapters_file_lacks_are_named(tmp_path: Path) -> None:
    network = load_denoiser(unet_config()).network
    peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=["conv1"]), network)
    DiffusionTraining(network).save_lora_adapter(tmp_path)
    network.conv_out.requires_grad_(True)
    with pytest.warns(UserWarning, match="such as conv_out"):
        DiffusionTraining(network).save_lora_adapter(tmp_path)
