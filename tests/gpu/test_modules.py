"""The package's modules train in a federation on a GPU, and ``sample`` and ``merge`` use their checkpoints."""

from functools import partial

import numpy as np
import pytest
import torch
import yaml
from gpu.training import SaveAfter, assert_same, fit, public_subclasses, result, strategy
from PIL import Image
from small_denoisers import CLASSES, batches, unet_config
from torch import nn

from lightning_fed import modules
from lightning_fed.cli import main
from lightning_fed.modules import diffusion

pytestmark = pytest.mark.gpu

NETWORK = unet_config(block_out_channels=[8], down_block_types=["DownBlock2D"], up_block_types=["UpBlock2D"])


def generator(kind):
    make = getattr(diffusion, kind)
    if kind == "FDistill":
        return make(diffusion.DiffusionTraining(NETWORK), student_every=2, gan={"weight": 0.01})
    if kind == "GuidanceDistillation":
        teacher = diffusion.DiffusionTraining(NETWORK | {"num_class_embeds": CLASSES + 1}, label_dropout=0.1)
        return make(teacher, {"name": "cfg", "scale": 2.0}, sampling_steps=2)
    return make(NETWORK)


def command(*arguments):
    with pytest.raises(SystemExit) as ended:
        main([*map(str, arguments)])
    assert ended.value.code == 0


@pytest.mark.parametrize("kind", public_subclasses(diffusion, diffusion.DiffusionModule))
def test_diffusion_module(kind, tmp_path):
    def run(rows_device="device", **settings):
        made = strategy("fedavg", num_clients=2, optimizer_state="keep", rows_device=rows_device)
        return fit(made, module=partial(generator, kind), data=(batches(8, 2), batches(2)), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "run.ckpt")])
    assert_same(run("cpu", resume=tmp_path / "run.ckpt"), whole)
    for settings in ({"accelerator": "cpu"}, {"precision": "16-mixed"}, {"precision": "bf16-mixed"}):
        assert result(run(resume=tmp_path / "run.ckpt", **settings)).keys() == result(whole).keys()  # and finite
    module = whole.lightning_module
    on_cpu = module.sample(2, seed=0)
    torch.testing.assert_close(module.cuda().sample(2, seed=0).cpu(), on_cpu, rtol=0, atol=1e-2)


def two_blocks():
    head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, CLASSES))
    return nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.Conv2d(4, 4, 3, padding=1), head)


CLASSIFIERS = {
    "plain": modules.ImageClassifier,
    "balanced softmax": lambda **given: modules.ImageClassifier(loss=modules.BalancedSoftmax(CLASSES), **given),
    "forward gradient": modules.ForwardGradient,
    "local learning": lambda **given: modules.LocalLearning(model=two_blocks(), input_shape=(1, 8, 8), **given),
}


@pytest.mark.parametrize("kind", CLASSIFIERS)
def test_classifier_resumes(kind, tmp_path):
    def run(**settings):
        module = partial(CLASSIFIERS[kind], num_classes=CLASSES, lr=1e-3)
        return fit(strategy("gossip", num_clients=2), module=module, data=(batches(16), batches(4)), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "run.ckpt")])
    assert_same(run(resume=tmp_path / "run.ckpt"), whole)


def test_sample_command(in_tmp_path):
    def picture(*arguments):
        command("sample", "--num", 2, "--out", "grid.png", "--checkpoint", *arguments)
        return np.asarray(Image.open("grid.png"), dtype=int)

    module = partial(diffusion.DiffusionTraining, NETWORK, sampler="euler", sampling_steps=2)
    fit(strategy("fedavg", num_clients=2), module=module, data=[batches(8)]).save_checkpoint("run.ckpt")
    expected = picture("run.ckpt", "--device", "cpu")
    np.testing.assert_allclose(picture("run.ckpt", "--device", "cuda", "--export", "pipeline"), expected, atol=2)
    np.testing.assert_allclose(picture("pipeline", "--device", "cuda"), expected, atol=2)


@pytest.mark.parametrize("method", ["uniform", "greedy", "diwa", "learned"])
def test_merge_command(method, in_tmp_path, monkeypatch):
    def merged(out):
        command("merge", "--checkpoints", "run.ckpt", "--config", "config.yaml", "--method", method, "--out", out)
        return torch.load(out, weights_only=True)["state_dict"]

    config = {
        "seed_everything": 0,
        "model": {"class_path": "lightning_fed.modules.ImageClassifier", "init_args": {"model": "mlp"}},
        "data": {"class_path": "lightning_fed.data.DigitsDataModule", "init_args": {"batch_size": 512}},
    }
    (in_tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    module = partial(modules.ImageClassifier, "mlp")
    fit(strategy("gossip"), module=module, data=[batches(16)]).save_checkpoint("run.ckpt")
    on_gpu = merged("gpu.ckpt")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    torch.testing.assert_close(on_gpu, merged("cpu.ckpt"), rtol=0, atol=1e-4)
