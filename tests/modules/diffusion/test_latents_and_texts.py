"""Networks of latents, classes and texts: read from pipelines, trained, written, and drawn with by plain diffusers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import pytest
import small_pipelines
import torch
from federations import silent_trainer
from small_pipelines import CHANNELS, SIDE, TOKENS, WIDTH
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from lightning_fed.callbacks import GenerativeMetrics, SampleGrid
from lightning_fed.cli.sample import pipeline_images
from lightning_fed.modules.diffusion import (
    DiffusionTraining,
    FDistill,
    LatentDataset,
    decode_latents,
    encode_images,
)
from lightning_fed.modules.diffusion.pipelines import saved_calls

pytestmark = pytest.mark.integration

NUM, SEED = 3, 7


def text(num: int = NUM, pooled: bool = False) -> dict[str, Tensor]:
    """Embeddings, as if of so many texts."""
    source = torch.Generator().manual_seed(num)
    embeddings = {"encoder_hidden_states": torch.randn(num, TOKENS, WIDTH, generator=source)}
    return embeddings | ({"pooled_projections": torch.randn(num, 6, generator=source)} if pooled else {})


def text_and_sizes(num: int = NUM) -> dict[str, Tensor]:
    """What SDXL is told: with the sizes that its pipeline tells by itself, of images of 16 x 16."""
    known = text(num, pooled=True)
    sizes = torch.tensor([16, 16, 0, 0, 16, 16]).expand(num, -1)
    return {**text(num), "text_embeds": known["pooled_projections"], "time_ids": sizes}


class Samples(Dataset[Any]):
    """Eight latents, and what the network is told of each."""

    def __init__(self, told: Any, width: int = SIDE, scale: float = 1.0) -> None:
        source = torch.Generator().manual_seed(0)
        self.told, self.latents = told, scale * torch.randn(8, CHANNELS, SIDE, width, generator=source)

    def __len__(self) -> int:
        return 8

    def __getitem__(self, i: int) -> Any:
        if isinstance(self.told, dict):
            return self.latents[i], {name: embeddings[i] for name, embeddings in self.told.items()}
        return self.latents[i], self.told[i]


def trained(module: Any, data: Dataset[Any], steps: int = 2) -> Any:
    silent_trainer("auto", max_steps=steps).fit(module, DataLoader(data, 4))
    return module


def drawn(pipeline: Any, **call: Any) -> Tensor:
    pipeline.set_progress_bar_config(disable=True)
    source = torch.manual_seed(SEED)  # as the model card says
    return pipeline_images(pipeline, generator=source, **{"guidance_scale": 1.0, **call})


def shown(pipeline: Any, latents: Tensor) -> Tensor:
    images = (decode_latents(pipeline.vae, latents) / 2 + 0.5).clamp(0, 1)
    assert images.std() > 0.02 and ((images == 0) | (images == 1)).float().mean() < 0.5
    return images


def exported(module: Any, pipeline: Any, folder: Path) -> Any:
    """The module's folder as plain diffusers loads it; it wants to hear of parts that are left out."""
    absent = {name: None for name, part in pipeline.components.items() if part is None}
    module.save_pretrained(folder / "trained", base=pipeline if absent else folder)
    loaded = diffusers.DiffusionPipeline.from_pretrained(str(folder / "trained"), **absent)
    assert type(loaded) is type(pipeline)
    return loaded


LABELS = {"class_labels": [0, 2, 1]}
PROMPT = {"prompt_embeds": text()["encoder_hidden_states"]}
POOLED_PROMPT = {
    "prompt_embeds": text(pooled=True)["encoder_hidden_states"],
    "pooled_prompt_embeds": text(pooled=True)["pooled_projections"],
}
FLUX = {"text": text(pooled=True), "shape": (CHANNELS, SIDE, SIDE)}
SIZE_OF_FLUX = {"height": 2 * SIDE, "width": 2 * SIDE, "guidance_scale": 3.5}


@pytest.mark.parametrize(
    ("make", "data", "asked", "called"),
    [
        (small_pipelines.dit, Samples(torch.arange(8) % 3), LABELS, LABELS),
        (small_pipelines.stable_diffusion, Samples(text(8)), {"text": text()}, PROMPT),
        (
            lambda: small_pipelines.stable_diffusion((SIDE, SIDE // 2), prediction_type="epsilon"),
            Samples(text(8)["encoder_hidden_states"], SIDE // 2),
            {"text": text()["encoder_hidden_states"]},
            PROMPT,
        ),
        (small_pipelines.stable_diffusion_xl, Samples(text_and_sizes(8)), {"text": text_and_sizes()}, POOLED_PROMPT),
        (small_pipelines.sd3, Samples(text(8, pooled=True)), {"text": text(pooled=True)}, POOLED_PROMPT),
        (
            small_pipelines.flux,
            Samples(text(8, pooled=True), SIDE // 2),
            {"text": text(pooled=True), "shape": (CHANNELS, SIDE, SIDE // 2)},
            {**POOLED_PROMPT, "height": 2 * SIDE, "width": SIDE, "guidance_scale": 3.5},
        ),
    ],
    ids=["dit", "stable_diffusion", "rectangles", "sdxl", "sd3", "flux"],
)
def test_a_teachers_folder_is_trained_and_drawn_with_by_its_own_pipeline(
    make: Any, data: Any, asked: Any, called: Any, tmp_path: Path
) -> None:
    made = make()
    made.save_pretrained(tmp_path)
    module = DiffusionTraining(str(tmp_path), sampler="euler", sampling_steps=3, ema_decay=None, lr=1e-2)
    loaded = exported(trained(module, data), made, tmp_path)
    for steps in (1, 3):
        expected = shown(made, module.sample(NUM, steps=steps, seed=SEED, **asked))
        found = drawn(loaded, num_inference_steps=steps, **called)
        assert (found - expected).abs().max() <= 1e-5
    assert (found - drawn(made, num_inference_steps=3, **called)).abs().max() > 1e-3


@pytest.mark.parametrize(
    ("make", "data", "layer", "asked", "called"),
    [
        (small_pipelines.dit, Samples(torch.arange(8) % 3), "proj_out_2", LABELS, LABELS),
        (small_pipelines.stable_diffusion, Samples(text(8)), "mid_block", {"text": text()}, PROMPT),
        (
            small_pipelines.stable_diffusion_xl,
            Samples(text_and_sizes(8)),
            "mid_block",
            {"text": text_and_sizes()},
            POOLED_PROMPT,
        ),
        (small_pipelines.sd3, Samples(text(8, pooled=True)), "norm_out", {"text": text(pooled=True)}, POOLED_PROMPT),
        (small_pipelines.flux, Samples(text(8, pooled=True)), "norm_out", FLUX, {**POOLED_PROMPT, **SIZE_OF_FLUX}),
    ],
    ids=["dit", "stable_diffusion", "sdxl", "sd3", "flux"],
)
@pytest.mark.parametrize("steps", [1, 4])
def test_a_student_is_drawn_with_by_its_teachers_pipeline(
    steps: int, make: Any, data: Any, layer: str, asked: Any, called: Any, tmp_path: Path
) -> None:
    made = make()
    made.save_pretrained(tmp_path)
    discriminator = {"layers": [layer], "shape": (CHANNELS, SIDE, SIDE)}
    student = FDistill(
        str(tmp_path), student_every=2, optimizers={"lr": 1e-2}, discriminator=discriminator, sampling_steps=steps
    )
    loaded = exported(trained(student, data, steps=4), made, tmp_path)
    calls = saved_calls(tmp_path / "trained")
    assert next(iter(calls)) == steps
    for taken, call in calls.items():
        expected = shown(made, student.sample(NUM, steps=taken, seed=SEED, **asked))
        assert (drawn(loaded, **call, **called) - expected).abs().max() <= 1e-5
    assert (drawn(made, num_inference_steps=taken, **called) - expected).abs().max() > 1e-3


def test_texts_are_guided_as_in_their_pipeline(tmp_path: Path) -> None:
    made = small_pipelines.stable_diffusion()
    made.save_pretrained(tmp_path)
    torch.save(text(1), tmp_path / "none.pt")
    guidance = {"name": "cfg", "scale": 2.5, "no_text": str(tmp_path / "none.pt")}
    module = DiffusionTraining(str(tmp_path), sampler="euler", sampling_steps=3, ema_decay=None, guidance=guidance)
    guided = shown(made, module.sample(NUM, seed=SEED, text=text()))
    module.guidance = None
    none = {"negative_prompt_embeds": text(1)["encoder_hidden_states"].expand(NUM, -1, -1)}
    found = drawn(module.to_pipeline(base=made), num_inference_steps=3, guidance_scale=2.5, **PROMPT, **none)
    assert (found - guided).abs().max() <= 1e-5
    assert (shown(made, module.sample(NUM, seed=SEED, text=text())) - guided).abs().max() > 1e-3


def test_a_guided_network_that_is_told_sizes_keeps_them(tmp_path: Path) -> None:
    made, none = small_pipelines.stable_diffusion_xl(), text_and_sizes(1)
    del none["time_ids"]
    torch.save(none, tmp_path / "none.pt")
    guidance = {"name": "cfg", "scale": 2.5, "no_text": str(tmp_path / "none.pt")}
    settings = {"parametrisation": "epsilon", "sampler": "euler", "sampling_steps": 3, "ema_decay": None}
    made.unet.register_to_config(_betas=["scaled_linear", 0.00085, 0.012])
    module = DiffusionTraining(made.unet, guidance=guidance, **settings)  # type: ignore[arg-type]
    guided = shown(made, module.sample(NUM, seed=SEED, text=text_and_sizes()))
    module.guidance = None
    negative = {
        "negative_prompt_embeds": none["encoder_hidden_states"].expand(NUM, -1, -1),
        "negative_pooled_prompt_embeds": none["text_embeds"].expand(NUM, -1),
    }
    pipeline = module.to_pipeline(base=made)
    found = drawn(pipeline, num_inference_steps=3, guidance_scale=2.5, **POOLED_PROMPT, **negative)
    assert (found - guided).abs().max() <= 1e-5


def test_a_guided_teacher_for_text_without_its_file(tmp_path: Path) -> None:
    network, discriminator = small_pipelines.stable_diffusion().unet, {"layers": ["mid_block"]}
    with pytest.raises(ValueError, match=r"needs the embeddings of the empty prompt\. Pass no_text=\.\.\."):
        FDistill(network, guidance={"name": "cfg", "scale": 2.0}, discriminator=discriminator)
    guidance = {"name": "cfg", "scale": 2.0, "no_text": str(tmp_path / "none.pt")}
    student = FDistill(network, guidance=guidance, discriminator=discriminator)
    student.sample(1, text=text(1))
    with pytest.raises(ValueError, match=r"no_text='.*none.pt' cannot be read as a file of embeddings"):
        trained(student, Samples(text(8)))
    torch.save(torch.zeros(1, TOKENS, 3), tmp_path / "none.pt")
    with pytest.raises(ValueError, match=r"the embeddings in no_text=.* have encoder_hidden_states \[1, 5, 3\]"):
        trained(student, Samples(text(8)))


def test_a_module_of_ones_own_reads_text() -> None:
    class Adapter(nn.Module):
        """Any network behind the call that a denoiser makes."""

        text_shapes = {"prompt": (None, WIDTH)}

        def __init__(self) -> None:
            super().__init__()
            self.colour = nn.Linear(WIDTH, CHANNELS)

        def forward(self, x: Tensor, time: Tensor, prompt: Tensor) -> Tensor:
            return x + self.colour(prompt.mean(dim=1))[:, :, None, None]

    told = text(8)["encoder_hidden_states"]
    module = trained(DiffusionTraining(Adapter(), ema_decay=None), Samples(told))
    first, other = (module.sample(2, seed=0, shape=(CHANNELS, 2, 2), text=told[i : i + 2]) for i in (0, 2))
    assert first.isfinite().all() and (first - other).abs().max() > 1e-3


# ----------------------------------------------------------------------------------------------------------- latents


def test_latents_are_scaled_and_come_back() -> None:
    vae, images = small_pipelines.autoencoder(shift_factor=0.1), torch.rand(4, 3, 16, 16) * 2 - 1
    torch.manual_seed(0)
    latents = encode_images(vae, images)
    torch.manual_seed(0)
    torch.testing.assert_close(latents, (vae.encode(images).latent_dist.sample() - 0.1) * 0.7)
    torch.testing.assert_close(decode_latents(vae, latents), vae.decode(latents / 0.7 + 0.1).sample)


def test_an_autoencoder_may_tell_the_moments_of_its_latents() -> None:
    pipeline = small_pipelines.stable_diffusion_xl()
    pipeline.vae.register_to_config(latents_mean=[0.5, -0.5, 1.0, 0.0], latents_std=[2.0, 1.0, 3.0, 0.5])
    call = {**text(2), "pooled_prompt_embeds": torch.zeros(2, 6), "guidance_scale": 1.0, "height": 16, "width": 16}
    call["prompt_embeds"] = call.pop("encoder_hidden_states")
    pipeline.set_progress_bar_config(disable=True)
    latents, images = (
        pipeline(**call, num_inference_steps=2, generator=torch.Generator().manual_seed(0), output_type=kind).images
        for kind in ("latent", "pt")
    )
    decoded = decode_latents(pipeline.vae, latents)
    torch.testing.assert_close((decoded / 2 + 0.5).clamp(0, 1), images, rtol=0, atol=1e-5)
    torch.manual_seed(0)
    encoded = encode_images(pipeline.vae, decoded)
    torch.manual_seed(0)
    z = pipeline.vae.encode(decoded).latent_dist.sample()
    scale = pipeline.vae.config.scaling_factor
    torch.testing.assert_close(encoded[:, 2], (z[:, 2] - 1.0) * scale / 3.0)


def test_images_in_another_range_are_not_encoded_in_silence() -> None:
    images = torch.rand(4, 3, 16, 16)
    with pytest.warns(UserWarning, match=r"images lie in \[0.*in \[-1, 1\]"):
        LatentDataset(TensorDataset(images), small_pipelines.autoencoder())[0]
    with pytest.raises(ValueError, match=r"images are torch\.uint8"):
        LatentDataset(TensorDataset((255 * images).byte()), small_pipelines.autoencoder())[0]


def test_a_data_set_is_encoded_on_the_fly_or_once() -> None:
    samples = TensorDataset(torch.rand(5, 3, 16, 16), torch.arange(5))
    latents = LatentDataset(samples, small_pipelines.autoencoder())
    assert len(latents) == 5 and latents[1][0].shape == (CHANNELS, SIDE, SIDE) and latents[1][1] == 1
    assert not torch.equal(latents[1][0], latents[1][0])
    cached = latents.cached(batch_size=2)
    assert torch.equal(cached[1][0], cached[1][0]) and cached.labels.tolist() == [0, 1, 2, 3, 4]
    batch, labels = next(iter(DataLoader(latents, 4)))
    assert batch.shape == (4, CHANNELS, SIDE, SIDE) and labels.tolist() == [0, 1, 2, 3]


# --------------------------------------------------------------------------------------------------------- bad input


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (Samples(text(8), scale=5.0), "standard deviation of .*multiplied by the scaling_factor"),
        (
            TensorDataset(torch.randn(8, CHANNELS, SIDE, SIDE)),
            r"encoder_hidden_states \[B, T, 8\], .* have none",
        ),
        (Samples(torch.randn(8, TOKENS, 3)), r"batches have encoder_hidden_states \[4, 5, 3\] for 4 images"),
        (Samples(torch.arange(8)), r"batches have encoder_hidden_states \[4\] for 4 images"),
        (Samples({"text": torch.randn(8, TOKENS, WIDTH)}), r"batches have \['text'\]\. Use the text encoders"),
    ],
)
def test_batches_that_do_not_fit(data: Any, says: str) -> None:
    module = DiffusionTraining(small_pipelines.stable_diffusion().unet, ema_decay=None)
    with pytest.raises(ValueError, match=says):
        trained(module, data)
    with pytest.raises(ValueError, match=r"the arguments of sample\(\) have none"):
        module.sample(2)


@pytest.mark.parametrize("callback", [SampleGrid, GenerativeMetrics])
def test_callbacks_without_texts(callback: Any) -> None:
    module = DiffusionTraining(small_pipelines.stable_diffusion().unet, ema_decay=None)
    with pytest.raises(ValueError, match=f"{callback.__name__} does not support text-conditional networks"):
        silent_trainer("auto", callbacks=[callback()]).fit(module, DataLoader(Samples(text(8)), 4))


def test_an_autoencoder_that_does_not_tell_its_scale() -> None:
    vae = small_pipelines.autoencoder(scaling_factor=None)
    for use in (lambda: LatentDataset(TensorDataset(), vae), lambda: decode_latents(vae, torch.zeros(1, 4, 8, 8))):
        with pytest.raises(ValueError, match="has scaling_factor=None: it must be 1 over the standard deviation"):
            use()


def test_latents_are_kept_with_one_thing_that_is_known() -> None:
    samples = TensorDataset(torch.rand(3, 3, 16, 16), torch.arange(3), torch.rand(3))
    with pytest.raises(ValueError, match="samples have 2 entries besides the image, but only one can be cached"):
        LatentDataset(samples, small_pipelines.autoencoder()).cached()


def test_a_network_that_wants_a_scale_of_guidance() -> None:
    with pytest.raises(ValueError, match="time_cond_proj_dim=8: guidance scale embeddings"):
        DiffusionTraining(small_pipelines.text_unet(time_cond_proj_dim=8))


def test_pipelines_that_could_not_draw_the_same(tmp_path: Path) -> None:
    network = small_pipelines.dit().transformer
    flow = DiffusionTraining(network, parametrisation="flow")
    with pytest.raises(
        ValueError, match=r"with a DiT.* of parametrisation='flow' cannot be exported.* 'epsilon', 'v_pred"
    ):
        flow.to_pipeline(base=small_pipelines.dit())
    module = DiffusionTraining(network, parametrisation="epsilon")
    with pytest.raises(ValueError, match=r"Name a pipeline that has its autoencoder, base=\.\.\."):
        module.to_pipeline()
    with pytest.raises(ValueError, match="is a StableDiffusionPipeline, which has no DiTTransformer2DModel"):
        module.to_pipeline(base=small_pipelines.stable_diffusion())
    with pytest.raises(ValueError, match=r"base='.*' cannot be loaded as a pipeline"):
        module.to_pipeline(base=tmp_path)


def test_an_autoencoder_that_overflows_in_float16_runs_in_float32() -> None:
    torch.manual_seed(0)
    model = diffusers.AutoencoderKL(block_out_channels=(8,), norm_num_groups=4).half()
    for part in (model.encoder, model.decoder):
        part.conv_in.weight.data.sign_().mul_(60_000)
    model.__deepcopy__ = lambda _: pytest.fail("the autoencoder was copied")
    encoded = encode_images(model, torch.rand(2, 3, 8, 8))
    decoded = decode_latents(model, encoded)
    assert model.dtype == torch.float16
    torch.testing.assert_close(decoded, decode_latents(model.float(), encoded))
