"""Mean flows: the identity that defines them, training against NumPy, samples of any number of steps, and export."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from small_denoisers import CLASSES, batches, unet_config
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed.modules.diffusion import DiffusionTraining, MeanFlow
from lightning_fed.modules.diffusion.generators.mean_flow import FlowMap

DEVIATION = 0.5


def variance(t: Any) -> Any:
    """Of x_t, for data with this deviation."""
    return (1 - t) ** 2 * DEVIATION**2 + t**2


class Exact(nn.Module):
    """The average velocity of ``N(0, 0.5^2)``, whose flow scales x with the deviation."""

    def forward(self, x: Tensor, time: Tensor, class_labels: Tensor) -> Tensor:
        t, duration = (value.view(-1, *[1] * (x.ndim - 1)) for value in (time, class_labels))
        return x * (1 - (variance(t - duration) / variance(t)).sqrt()) / duration


def exact() -> MeanFlow:
    return MeanFlow(Exact(), ema_decay=None)


def test_the_average_velocity_of_a_normal_distribution_is_its_own_target() -> None:
    x, t, r = torch.ones(1, 1).double(), *(torch.tensor([value]).double() for value in (0.8, 0.3))
    assert float(exact().denoiser.average_velocity(x, t, r)) == pytest.approx(0.856456, abs=5e-7)
    # The velocity at x = 1 is that of an image and a noise on its line.
    v = (t - (1 - t) * DEVIATION**2) / variance(t)
    error = exact().error(x - t * v, t, r, x + (1 - t) * v)
    assert float(error) < 1e-28
    assert float(exact().error(x, t, r, x)) > 0.1  # with another velocity, 0


@pytest.mark.parametrize("steps", [None, 1, 2, 5])
def test_any_number_of_steps_takes_noise_to_the_data(steps: int | None) -> None:
    z = torch.randn(6, 1, 2, 2, generator=torch.Generator().manual_seed(3))
    images = exact().sample(6, steps=steps, seed=3, shape=(1, 2, 2))
    torch.testing.assert_close(images, DEVIATION * z, rtol=1e-5, atol=1e-6)


def test_as_a_denoiser_it_goes_to_the_end_of_the_flow() -> None:
    x, sigma = torch.randn(3, 1, 2, 2).double(), torch.tensor([0.1, 2.0, 50.0]).double()
    scale = DEVIATION / (sigma**2 + DEVIATION**2).sqrt()
    torch.testing.assert_close(exact()(x, sigma), scale.view(3, 1, 1, 1) * x, rtol=1e-6, atol=0)


# ------------------------------------------------------------------------------------------------- against plain NumPy

NUMBERS, BATCH, STEPS = 3, 5, 6


class Linear(nn.Module):
    """``u = W x + time b + duration a``: its derivative along the path is ``W v + b + a``."""

    def __init__(self) -> None:
        super().__init__()
        source = torch.Generator().manual_seed(1)
        shapes = {"W": (NUMBERS, NUMBERS), "b": (NUMBERS,), "a": (NUMBERS,)}
        for name, shape in shapes.items():
            setattr(self, name, nn.Parameter(torch.randn(shape, generator=source, dtype=torch.float64)))

    def forward(self, x: Tensor, time: Tensor, class_labels: Tensor) -> Tensor:
        return x @ self.W.T + time[:, None] * self.b + class_labels[:, None] * self.a


class Seeds(pl.Callback):
    def on_train_batch_start(self, trainer: pl.Trainer, *args: Any) -> None:
        torch.manual_seed(trainer.global_step)


def drawn(step: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """t, r and noise of a step, in the order in which the module draws them."""
    torch.manual_seed(step)
    one, other = (torch.randn(BATCH, dtype=torch.float64).numpy() for _ in range(2))
    one, other = (1 / (1 + np.exp(-(std * z + mean))) for z, mean, std in ((one, -0.6, 1.6), (other, -4.0, 1.6)))
    t, r = np.maximum(one, other), np.minimum(one, other)
    r = np.where(torch.rand(BATCH, dtype=torch.float64).numpy() < 0.25, t, r)
    return t, r, torch.randn(BATCH, NUMBERS, dtype=torch.float64).numpy()


@pytest.mark.filterwarnings("ignore:images lie in")
def test_the_trajectory_is_that_of_the_transcription() -> None:
    images = torch.randn(STEPS * BATCH, NUMBERS, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    module = MeanFlow(Linear(), lr=0.05, ema_decay=None)
    weights = [weight.detach().numpy().copy() for weight in module.denoiser.parameters()]
    start = weights[0].copy()
    trainer = silent_trainer("auto", callbacks=[Seeds()], precision="64-true", max_epochs=1)
    trainer.fit(module, DataLoader(images, BATCH))  # type: ignore[arg-type]

    moments = [(np.zeros_like(weight), np.zeros_like(weight)) for weight in weights]
    for step in range(STEPS):
        (W, b, a), (t, r, noise) = weights, drawn(step)
        x = images[step * BATCH : (step + 1) * BATCH].numpy()
        x_t, v, duration = (1 - t)[:, None] * x + t[:, None] * noise, noise - x, (t - r)[:, None]
        u = x_t @ W.T + t[:, None] * b + duration * a
        difference = u - (v - duration * (v @ W.T + b + a))
        e = (difference**2).sum(axis=1)
        du = 2 * difference / ((e + 1e-3) ** 0.75)[:, None] / BATCH
        gradient = [du.T @ x_t, (du * t[:, None]).sum(axis=0), (du * duration).sum(axis=0)]
        for w, (m, s), g in zip(weights, moments, gradient):
            m += 0.1 * (g - m)
            s += 0.001 * (g * g - s)
            w -= 0.05 * (m / (1 - 0.9 ** (step + 1))) / (np.sqrt(s / (1 - 0.999 ** (step + 1))) + 1e-8)
    for found, expected in zip(module.denoiser.parameters(), weights):
        assert np.abs(found.detach().numpy() - expected).max() <= 1e-10
    np.testing.assert_allclose(module.last_step["loss"], e / (e + 1e-3) ** 0.75, rtol=1e-10)
    np.testing.assert_allclose(module.last_step["sigma"], t / (1 - t), rtol=1e-10)
    assert np.abs(weights[0] - start).max() > 0.1


# ---------------------------------------------------------------------------------------------------- with a real U-Net


@pytest.mark.integration
def test_a_unet_learns_comes_back_and_is_exported_for_one_step(tmp_path: Path) -> None:
    torch.manual_seed(0)
    module = MeanFlow(unet_config(dropout=0.1), lr=3e-3, ema_decay=0.5)
    before = silent_trainer("auto").validate(module, batches(), verbose=False)[0]["val/error"]
    trainer = silent_trainer("auto", max_epochs=6)
    trainer.fit(module, batches())
    assert silent_trainer("auto").validate(module, batches(), verbose=False)[0]["val/error"] < 0.8 * before
    trainer.save_checkpoint(tmp_path / "one.ckpt")
    again = MeanFlow.load_from_checkpoint(tmp_path / "one.ckpt", weights_only=True)
    assert torch.equal(again.sample(4, steps=2, seed=0), module.sample(4, steps=2, seed=0))
    assert dict(again.hparams) == dict(module.hparams)

    module.save_pretrained(tmp_path / "folder")
    pipeline: Any = diffusers.DiffusionPipeline.from_pretrained(str(tmp_path / "folder"))
    pipeline.set_progress_bar_config(disable=True)
    (call,) = module.pipeline_calls().values()
    theirs = pipeline(batch_size=4, generator=torch.Generator().manual_seed(0), output_type="pt", **call).images
    ours = (module.sample(4, seed=0) / 2 + 0.5).clamp(0, 1)
    assert (theirs - ours).abs().max() <= 1e-5 and ours.std() > 0.05


@pytest.mark.integration
def test_a_guided_flow_of_classes_learns_and_comes_back(tmp_path: Path) -> None:
    torch.manual_seed(0)
    settings = {"label_dropout": 0.2, "guidance_scale": 2.0, "ema_decay": None}
    module = MeanFlow(unet_config(num_class_embeds=CLASSES + 1), lr=3e-3, **settings)  # type: ignore[arg-type]
    assert module.denoiser.num_classes == CLASSES
    trainer = silent_trainer("auto", max_epochs=20)
    trainer.fit(module, batches())
    trainer.save_checkpoint(tmp_path / "one.ckpt")
    # Each class is brighter than the one before it.
    brightness = module.sample(60, seed=0).mean(dim=(1, 2, 3)).view(-1, CLASSES).mean(dim=0)
    assert brightness.diff().min() > 0.2
    again = MeanFlow.load_from_checkpoint(tmp_path / "one.ckpt", weights_only=True)
    assert torch.equal(again.sample(4, steps=2, seed=0), module.sample(4, steps=2, seed=0))
    with pytest.raises(ValueError, match="class-conditional network has no diffusers pipeline"):
        module.to_pipeline()


class Labelled(nn.Module):
    """``u = x + time - duration`` of class 0, and 0 of no class."""

    def forward(self, x: Tensor, time: Tensor, class_labels: tuple[Tensor, Tensor]) -> Tensor:
        duration, labels = class_labels
        return (x + (time - duration)[:, None]) * (labels == 0)[:, None]


def test_the_guided_velocity_is_learned_and_carries_the_derivative(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FlowMap, "no_class", 1)
    module = MeanFlow(Labelled(), guidance_scale=3.0, ema_decay=None)
    image, noise, t, r = (torch.tensor([[value]] * 2, dtype=torch.float64) for value in (0.5, -1.0, 0.8, 0.3))
    errors = module.error(image, t[:, 0], r[:, 0], noise, torch.tensor([0, 1]))
    x_t, v = 0.2 * 0.5 - 0.8, -1.5
    guided = v + 2 * (v - 0)
    # d/dt (x + t - (t - r)) = dx/dt, since r is fixed.
    assert float(errors[0]) == pytest.approx((x_t + 0.3 - (guided - 0.5 * guided)) ** 2, rel=1e-12)
    assert float(errors[1]) == pytest.approx(v**2, rel=1e-12)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"network": diffusers.UNet2DModel}, "class_embed_type=None: here it must be 'timestep'"),
        (
            {"network": {"_class_name": "DiTTransformer2DModel"}},
            "is a DiTTransformer2DModel, which does not accept the two",
        ),
        ({"guidance_scale": 2.0}, "guidance_scale=2.0 needs a null class: set label_dropout=0.1"),
        ({"label_dropout": 0.1}, "label_dropout: the network has num_class_embeds=None"),
        ({"flow_share": 1.5}, "flow_share=1.5"),
        ({"constant": 0.0}, "constant=0.0"),
        ({"noise": "log-normal"}, "noise='log-normal' is unknown: did you mean 'lognormal'"),
    ],
)
def test_bad_settings_are_refused(settings: dict[str, Any], says: str) -> None:
    small = unet_config()
    made = {
        name: value.from_config(small) if value is diffusers.UNet2DModel else value for name, value in settings.items()
    }
    with pytest.raises(ValueError, match=says):
        MeanFlow(**{"network": small, **made})


@pytest.mark.filterwarnings("ignore:The moving average of the weights")
def test_a_unet_in_another_precision_is_refused_before_the_first_step() -> None:
    with pytest.raises(ValueError, match=r"precision='bf16-true': .* Use '32-true' or 'bf16-mixed'"):
        silent_trainer("auto", max_epochs=1, precision="bf16-true").fit(MeanFlow(unet_config()), batches())


@pytest.mark.integration
def test_a_compiled_module_is_refused_with_the_way_out() -> None:
    compiled: Any = torch.compile(MeanFlow(unet_config()), backend="eager")
    with pytest.raises(ValueError, match=r"torch\.compile\(MeanFlow\) .* Call .*compile\(\) and fit the module itself"):
        silent_trainer("auto", max_epochs=1).fit(compiled, batches())


def test_no_steps_are_refused() -> None:
    with pytest.raises(ValueError, match="steps=0 of a sampler must be at least 1"):
        exact().sample(1, steps=0, shape=(1, 2, 2))


@pytest.mark.integration
@pytest.mark.parametrize("classes", [None, 3])
def test_another_one_goes_on_from_a_module_and_from_its_checkpoint(classes: int | None, tmp_path: Path) -> None:
    first = MeanFlow(unet_config(num_class_embeds=classes))
    trainer = silent_trainer("auto", max_steps=1)
    trainer.strategy.connect(first)
    trainer.save_checkpoint(tmp_path / "flow.ckpt")
    for source in (first, tmp_path / "flow.ckpt", str(tmp_path / "flow.ckpt")):
        again = MeanFlow(source)
        assert torch.equal(again.sample(3, seed=0), first.sample(3, seed=0))
        assert not {*again.parameters()} & {*first.parameters()}
    with pytest.raises(ValueError, match="holds a mean flow, whose network takes two time inputs"):
        DiffusionTraining(tmp_path / "flow.ckpt")
