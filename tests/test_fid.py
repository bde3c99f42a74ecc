"""FID against torchmetrics, with random Inception weights and with a small extractor. Nothing is downloaded."""

from __future__ import annotations

import inspect
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from urllib.error import URLError

import pytest
import torch
from federations import silent_trainer
from small_denoisers import CLASSES, batches, coloured, unet_config
from torch import Tensor, nn
from torch_fidelity import feature_extractor_inceptionv3 as inception
from torchmetrics.image.fid import FrechetInceptionDistance
from torchvision.utils import save_image

from lightning_fed.callbacks import GenerativeMetrics
from lightning_fed.cli import sample
from lightning_fed.cli.fid import frechet_distance, reference_images
from lightning_fed.metrics import InceptionFeatures
from lightning_fed.modules import DiffusionTraining

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("in_tmp_path")]


class SmallFeatures(nn.Linear):
    num_features, images_seen = 3, 0

    def __init__(self) -> None:
        super().__init__(64, 3)
        nn.init.normal_(self.weight)

    def forward(self, images: Tensor) -> Tensor:
        self.images_seen += len(images)
        return super().forward(images[:, 0].flatten(1))


@pytest.fixture(autouse=True)
def offline(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(inception, "load_state_dict_from_url", Mock(side_effect=URLError("no network")))
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "cache"))


@pytest.fixture
def real(in_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tensor:
    """Twelve images in [-1, 1], as the folder ``images`` and as every named dataset."""
    pixels = torch.randint(256, (12, 1, 8, 8), dtype=torch.uint8)
    monkeypatch.setattr("lightning_fed.data.vision.read_published", lambda *_, **__: (pixels, torch.arange(12) % 10))
    Path("images").mkdir()
    for index, image in enumerate(pixels):
        save_image(image / 255, f"images/{index}.png")
    return pixels / 127.5 - 1


def trained(**settings: Any) -> DiffusionTraining:
    module = DiffusionTraining(unet_config(num_class_embeds=CLASSES), sampler="euler", sampling_steps=2)
    trainer = silent_trainer("auto", max_epochs=1, **settings)
    trainer.fit(module, batches(8, 8))
    trainer.save_checkpoint("run.ckpt")
    return module


def expected_distance(extractor: nn.Module, real: Tensor, fake: Tensor) -> float:
    metric = FrechetInceptionDistance(extractor, normalize=True)
    metric.update((real + 1) / 2, real=True)
    metric.update((fake.clamp(-1, 1) + 1) / 2, real=False)
    return float(metric.compute())


def test_inception_statistics_equal_those_of_torchmetrics() -> None:
    with patch.object(inception, "load_state_dict_from_url"), patch.object(nn.Module, "load_state_dict"):
        state = InceptionFeatures().network.state_dict()
    # He's scale, without which the features would vanish.
    torch.save({name: value * 6**0.5 if value.ndim == 4 else value for name, value in state.items()}, "weights.pth")
    resizing = {"antialias": False} if "antialias" in inspect.signature(FrechetInceptionDistance).parameters else {}
    theirs = FrechetInceptionDistance(feature_extractor_weights_path="weights.pth", **resizing)
    random_state = torch.get_rng_state()
    ours = FrechetInceptionDistance(InceptionFeatures("weights.pth").train())
    assert torch.get_rng_state().equal(random_state)
    for channels, side in (3, "real"), (1, "fake"):
        pixels = torch.randint(256, (1, channels, 8, 8), dtype=torch.uint8)
        theirs.update(pixels.expand(-1, 3, -1, -1), real=side == "real")
        with torch.autocast("cpu"):
            ours.update((pixels - 0.4) / 255, real=side == "real")
    torch.testing.assert_close(ours.metric_state, theirs.metric_state)
    assert (ours.real_features_sum - ours.fake_features_sum).abs().max() > 0.01
    with pytest.raises(ValueError, match="1 or 3"):
        ours.update(torch.rand(1, 4, 8, 8), real=True)


def test_a_failed_download_is_reported_before_training() -> None:
    with pytest.raises(ValueError, match=r"cannot be downloaded.*no network.*InceptionFeatures\(weights="):
        trained(callbacks=[GenerativeMetrics(every_n_epochs=100, extractor="inception")])


def test_weights_with_objects_and_a_missing_package(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.save(nn.Linear(1, 1), "module.pth")
    with pytest.raises(ValueError, match=r"module\.pth' cannot be loaded \(Weights only"):
        InceptionFeatures("module.pth")
    monkeypatch.setitem(sys.modules, "torch_fidelity", None)
    with pytest.raises(ModuleNotFoundError, match="pip install torch-fidelity"):
        InceptionFeatures()


@pytest.mark.parametrize("precision", ["32-true", "bf16-mixed"])
def test_the_callback_extracts_features_in_float32(precision: str, monkeypatch: pytest.MonkeyPatch) -> None:
    extractor = SmallFeatures()
    monkeypatch.setattr("lightning_fed.callbacks.generators.generative_metrics.InceptionFeatures", lambda: extractor)
    callback = GenerativeMetrics(num=8, extractor="inception", measures=["frechet_distance"], plots=False)
    module = trained(callbacks=[callback], precision=precision)
    with torch.autocast("cpu", enabled=precision == "bf16-mixed"):
        fake = module.sample(8, seed=0)
    expected = expected_distance(extractor, coloured(8).tensors[0], fake)
    assert callback.curves["frechet_distance"] == [(1, pytest.approx(expected, rel=1e-5))]


@pytest.mark.parametrize(("checkpoint", "dataset"), [("run.ckpt", "cifar10"), ("pipeline", "images")])
def test_the_command_reports_it(checkpoint: str, dataset: str, real: Tensor, capsys: Any) -> None:
    module, extractor = trained(), SmallFeatures()
    module.save_pretrained("pipeline")
    arguments = f"--checkpoint {checkpoint} --out grid.png --num 1 --seed 1 --fid {dataset} --fid-num 10"
    with patch.object(sample, "InceptionFeatures", return_value=extractor) as made:
        sample.main([*arguments.split(), "--fid-batch-size=4", "--inception-weights=weights.pth"])
    made.assert_called_once_with("weights.pth")
    fake = [module.sample(len(part), part % CLASSES, seed=10 + int(part[0])) for part in torch.arange(10).split(4)]
    distance, counts = capsys.readouterr().out.split("FID:")[1].split(maxsplit=1)
    assert float(distance) == pytest.approx(expected_distance(extractor, real, torch.cat(fake)), abs=1e-3)
    assert counts == "(10 samples, 12 real images)\n"


def test_statistics_are_reused_until_images_or_weights_change(real: Tensor) -> None:
    def measure(extractor: SmallFeatures) -> tuple[float, int]:
        extractor.images_seen, reference = 0, reference_images("images", "", real.shape[1:])
        distance = frechet_distance([real / 2], reference, extractor, 5, torch.device("cpu"))
        return distance, extractor.images_seen - len(real)

    extractor = SmallFeatures()
    distance, _ = measure(extractor)
    assert measure(extractor) == (distance, 0)
    (cached,) = Path("cache").rglob("*.safetensors")
    cached.write_bytes(cached.read_bytes()[:-1])
    assert measure(extractor) == (distance, 12)
    assert measure(SmallFeatures())[1] == 12
    save_image(torch.zeros(1, 8, 8), "images/3.png")
    assert measure(extractor)[1] == 12


@pytest.mark.parametrize(("dataset", "message"), [("cifar", "name a folder"), ("mnist", r"size \[8, 8\].*\[4, 4\]")])
def test_a_wrong_dataset_is_rejected(dataset: str, message: str, real: Tensor) -> None:
    with pytest.raises(ValueError, match=message):
        reference_images(dataset, "data", torch.Size([1, 4, 4]))
