"""Guidance: numbers by hand, what is evaluated, how a network learns its class of no class, and guided teachers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import pytest
import torch
from federations import silent_trainer
from small_denoisers import CLASSES, batches, dit_config, unet_config
from small_distillations import equal, fit, weights
from torch import Tensor, nn

from lightning_fed.modules.diffusion import DiffusionTraining, EDMDenoiser, FDistill, Guidance, load_denoiser
from lightning_fed.modules.diffusion.denoisers.guidance import GuidedDenoiser


class TwoClasses(nn.Module):
    """The exact network of classes N(-1, 1/4) and N(1, 1/4), and of both, for a denoiser with ``sigma_data=0.5``."""

    config = {"num_class_embeds": 3, "_no_class": 2}

    def __init__(self) -> None:
        super().__init__()
        self.evaluations: list[list[int]] = []

    def forward(self, scaled: Tensor, time: Tensor, class_labels: Any = None) -> Tensor:
        self.evaluations.append(class_labels.tolist())
        variance = (4 * time).exp().square().view(-1, 1, 1, 1)
        x = scaled * (variance + 0.25).sqrt()
        likelier = torch.sigmoid(2 * x / (variance + 0.25))
        mean = torch.stack([torch.full_like(x, -1), torch.full_like(x, 1), 2 * likelier - 1])
        estimate = (variance * mean[class_labels, range(len(x))] + 0.25 * x) / (variance + 0.25)
        return (estimate - 0.25 / (variance + 0.25) * x) * (variance + 0.25).sqrt() / (0.5 * variance.sqrt())


def guided(**guidance: Any) -> GuidedDenoiser:
    return GuidedDenoiser(EDMDenoiser(TwoClasses()), Guidance.of({"name": "cfg", **guidance}, "guidance"))


def points(*values: float) -> Tensor:
    return torch.tensor(values, dtype=torch.float64).view(-1, 1, 1, 1)


def test_two_classes_on_a_line() -> None:
    x, label = points(0.3), torch.tensor([1])
    denoiser = guided(scale=3.0)
    assert float(EDMDenoiser(denoiser.network)(x, 1.0, label)) == pytest.approx(0.86, abs=1e-6)
    assert float(EDMDenoiser(denoiser.network)(x, 1.0)) == pytest.approx(0.248397, abs=1e-6)
    assert float(denoiser(x, 1.0, label)) == pytest.approx(2.083207, abs=2e-6)


def test_without_guidance_nothing_more_is_evaluated() -> None:
    x, labels = points(0.3, -1.0), torch.tensor([1, 0])
    for denoiser, sigma in ((guided(scale=1.0), 1.0), (guided(scale=3.0, interval=(0.1, 0.9)), 1.0)):
        found = denoiser(x, sigma, labels)
        assert denoiser.network.evaluations == [[1, 0]]
        assert torch.equal(found, EDMDenoiser(denoiser.network)(x, sigma, labels))


def test_each_sample_has_its_own_place_in_the_interval() -> None:
    x, labels, sigma = points(0.3, 0.3, 0.3), torch.tensor([1, 1, 1]), torch.tensor([0.2, 1.0, 5.0]).double()
    found = guided(scale=3.0, interval=(0.5, 2.0))(x, sigma, labels)
    plain, everywhere = guided(scale=1.0)(x, sigma, labels), guided(scale=3.0)(x, sigma, labels)
    assert torch.equal(found[[0, 2]], plain[[0, 2]]) and torch.equal(found[1], everywhere[1])
    assert (everywhere - plain).abs().min() > 1e-3


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"name": "cfg"}, [(2.5, 5, -3, -4)] * 2),
        ({"name": "apg", "eta": 1.0}, [(2.5, 5, -3, -4)] * 2),
        ({"name": "apg"}, [(0.75, 1.5, -3, -2.25)] * 2),
        ({"name": "apg", "norm": 1.0}, [(0.86132, 1.72265, -1.66410, -1.69338)] * 2),
        ({"name": "apg", "norm": 2.5, "momentum": -0.5}, [(0.75, 1.5, -3, -2.25), (0.875, 1.75, -1.5, -1.625)]),
    ],
)
def test_rules_by_hand(settings: dict[str, Any], expected: list[tuple[float, ...]]) -> None:
    """Two steps with the same estimates; a second image does not matter."""
    rule = Guidance.of({"scale": 4.0, **settings}, "guidance")
    c, u = (torch.tensor(v).view(1, 4, 1, 1) for v in ((1.0, 2.0, 0.0, -1.0), (0.5, 1.0, 1.0, 0.0)))
    memory, other = rule.new_memory(), torch.ones_like(c)
    for step in expected:
        mixed = rule.mix(torch.cat([c, other]), torch.cat([u, -7 * other]), memory)
        torch.testing.assert_close(mixed[0].flatten(), torch.tensor(step).float(), rtol=0, atol=1e-5)


# ------------------------------------------------------------------------------------------------ the class of no class


def classes(**settings: Any) -> DiffusionTraining:
    torch.manual_seed(0)
    network = unet_config(num_class_embeds=CLASSES + 1)
    return DiffusionTraining(network, **{"label_dropout": 0.3, "lr": 3e-3, "sampling_steps": 3, **settings})


def test_dropped_labels_train_the_last_embedding() -> None:
    module, told = classes(), []
    module.denoiser.network.class_embedding.register_forward_hook(lambda m, args, out: told.extend(args[0].tolist()))
    assert module.denoiser.num_classes == module.denoiser.no_class == CLASSES
    silent_trainer("auto", max_epochs=1).fit(module, batches(960, 96))
    assert 0.25 < told.count(CLASSES) / len(told) < 0.35
    for label in range(CLASSES):
        assert 0.2 < told.count(label) / len(told) < 0.27


def test_all_blocks_of_a_transformer_miss_the_same_labels() -> None:
    module, told = DiffusionTraining(dit_config(num_layers=3), lr=3e-3), []
    assert module.label_dropout == 0.1
    tables = [layer for name, layer in module.denoiser.named_modules() if name.endswith("embedding_table")]
    for table in tables:
        table.register_forward_hook(lambda layer, arguments, out: told.append(arguments[0].tolist()))
    silent_trainer("auto", max_epochs=1).fit(module, batches(960, 96))
    lookups = 1 + len(tables)  # of a pass: the output asks the first block's table again
    assert lookups == 4 and all(labels == told[i - i % lookups] for i, labels in enumerate(told))
    labels = [label for batch in told for label in batch]
    assert 0.06 < labels.count(CLASSES) / len(labels) < 0.14


@pytest.mark.integration
def test_checkpoints_and_folders_know_the_class_of_no_class(tmp_path: Path) -> None:
    module = classes(sampler="euler", guidance={"name": "apg", "scale": 3.0, "momentum": -0.5})
    trainer = silent_trainer("auto", max_epochs=1)
    trainer.fit(module, batches())
    trainer.save_checkpoint(tmp_path / "classes.ckpt")
    again = DiffusionTraining.load_from_checkpoint(tmp_path / "classes.ckpt", weights_only=True)
    images = module.sample(4, seed=1)
    assert torch.equal(again.sample(4, seed=1), images) and torch.equal(module.sample(4, seed=1), images)
    with pytest.raises(ValueError, match=r"cannot be exported to a pipeline\. Set module.guidance = None"):
        module.save_pretrained(tmp_path / "folder")
    module.guidance = None
    assert not torch.equal(module.sample(4, seed=1), images)
    module.save_pretrained(tmp_path / "folder")
    diffusers.DiffusionPipeline.from_pretrained(str(tmp_path / "folder")).save_pretrained(tmp_path / "by_diffusers")
    for source in ("classes.ckpt", "folder", "by_diffusers"):
        assert load_denoiser(str(tmp_path / source)).no_class == CLASSES


# ------------------------------------------------------------------------------------------------------ guided teachers


@pytest.mark.parametrize("network", [unet_config(num_class_embeds=CLASSES + 1), dit_config()])
def test_the_teacher_alone_is_guided(network: dict[str, Any], tmp_path: Path) -> None:
    dropout = 0.0 if "num_embeds_ada_norm" in network else 0.1
    taught = DiffusionTraining(network, label_dropout=dropout)
    for parameter in taught.parameters():
        parameter.data += 0.05 * torch.randn_like(parameter)
    layers = ["transformer_blocks.0"] if not dropout else ["mid_block"]
    settings: dict[str, Any] = {"student_every": 2, "discriminator": {"layers": layers}}
    module = FDistill(taught, guidance={"name": "cfg", "scale": 3.0}, **settings)
    x, sigma, labels = torch.randn(3, 1, 8, 8), torch.ones(3), torch.arange(3)
    plain = taught.generator.eval()
    c, u = plain(x, sigma, labels), plain(x, sigma, torch.full((3,), CLASSES))
    torch.testing.assert_close(module.teacher(x, sigma, labels), 3 * c - 2 * u)
    assert type(module.denoiser) is type(module.fake_score) is EDMDenoiser
    fit(module, batches()).save_checkpoint(tmp_path / "student.ckpt")
    again = FDistill.load_from_checkpoint(tmp_path / "student.ckpt", teacher=taught, weights_only=True)
    assert equal(weights(again), weights(module)) and again.guidance == module.guidance
    torch.testing.assert_close(again.teacher(x, sigma, labels), 3 * c - 2 * u)


# ------------------------------------------------------------------------------------------------------------ bad input


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (
            lambda: DiffusionTraining(unet_config(), label_dropout=0.1),
            "has num_class_embeds=None. Set it to the number of classes plus one",
        ),
        (lambda: classes(guidance={"name": "apg", "scale": 2.0, "momentum": -0.5}), "use sampler='euler'"),
        (lambda: classes(guidance={"name": "cfg"}), "guidance: 'cfg' needs other settings: .*'scale'"),
        (
            lambda: classes(label_dropout=0.0, guidance={"name": "cfg", "scale": 2.0}),
            "needs a null class, but the network declares none: train it with label_dropout=0.1",
        ),
        (
            lambda: FDistill(load_denoiser(unet_config()), guidance={"name": "cfg", "scale": 2.0}),
            "guidance needs a conditional network",
        ),
        (
            lambda: FDistill(classes(), guidance={"name": "cfg", "scale": 2.0, "no_class": 99}),
            "no_class=99 is out of range: the network's labels are 0",
        ),
        (
            lambda: FDistill(classes(), guidance={"name": "apg", "scale": 2.0, "momentum": -0.5}),
            "momentum must be 0",
        ),
    ],
)
def test_what_cannot_be_guided_is_refused(make: Any, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        make()


class Exact(nn.Module):
    """Estimates of images that are -1 or 1, by their class, and of both, with their mean and variance."""

    num_classes, sample_shape = 3, (1, 8, 8)

    def forward(self, x: Tensor, sigma: Tensor, condition: Tensor) -> Tensor:
        variance = sigma.view(-1, 1, 1, 1) ** 2
        known = torch.tensor([-1.0, 1.0, 0.0])[condition].view(-1, 1, 1, 1).expand_as(x)
        return torch.where(condition.view(-1, 1, 1, 1) == 2, x / (1 + variance), known)


class Trained(Exact):
    def __init__(self) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(()))


def test_a_teacher_of_ones_own_is_guided() -> None:
    others = {"student": Trained(), "fake_score": Trained(), "discriminator": nn.Linear(1, 1)}
    module = FDistill(Exact(), **others, guidance={"name": "cfg", "scale": 2.0, "no_class": 2})  # type: ignore[arg-type]
    found = module.teacher(torch.full((2, 1, 8, 8), 0.5), torch.ones(2), torch.tensor([0, 1]))
    torch.testing.assert_close(found[:, 0, 0, 0], torch.tensor([-2.25, 1.75]))


def test_a_student_may_have_its_teachers_configuration() -> None:
    student = FDistill(classes(), student=unet_config(num_class_embeds=CLASSES + 1))
    assert student.denoiser.no_class == CLASSES
