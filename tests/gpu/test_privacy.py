"""Private training gives the CPU's result on a GPU, also with client models in host memory and after a resume."""

from functools import partial

import pytest
import torch
from gpu.emulation import device
from gpu.processes import run_emulated
from gpu.training import Net, SaveAfter, assert_same, fit, strategy

from lightning_fed import AdaptiveClipping, SampleLevelPrivacy, UserLevelPrivacy
from lightning_fed.federation.plan.randomness import Stream
from lightning_fed.privacy import Secret

pytestmark = pytest.mark.gpu

SETTINGS = {"clip": 0.1, "noise_multiplier": 1.0, "delta": 1e-3, "secret_seed": 0}


def options_of(kind):
    if kind == "sample":
        return {"sample_privacy": SampleLevelPrivacy(**SETTINGS)}
    if kind == "user":
        return {"privacy": UserLevelPrivacy(**SETTINGS)}
    privacy = UserLevelPrivacy(**SETTINGS, sampling="poisson", adaptive_clipping=AdaptiveClipping())
    return {"privacy": privacy, "cohort_size": 2, "weighting": "uniform"}


@pytest.mark.parametrize(
    ("name", "kind"), [("fedavg", "sample"), ("gossip", "sample"), ("fedavg", "poisson"), ("diff2", "user")]
)
def test_private_training(name, kind, tmp_path):
    def run(accelerator, rows_device="device", **settings):
        made = strategy(name, rows_device=rows_device, **options_of(kind))
        return fit(made, accelerator, partial(Net, norm=False), **settings)

    cpu, path = run("cpu"), tmp_path / "run.ckpt"
    assert_same(run("gpu"), cpu)
    assert_same(run("gpu", "cpu", callbacks=[SaveAfter(path)]), cpu)
    assert_same(run("gpu", resume=path), cpu)


def noise_of_fit():
    """The gradients ``[steps, P]`` of an unused layer, and the most bytes that a step has uploaded."""
    gradients, uploads = [], []

    class WithUnusedLayer(Net):
        def __init__(self):
            super().__init__(norm=False)
            self.unused = torch.nn.Linear(200, 200)

        def on_before_optimizer_step(self, optimizer):
            gradients.append(self.unused.weight.grad.flatten().cpu())
            uploads.append(device.counts()["up_bytes"])

    privacy = SampleLevelPrivacy(clip=0.5, noise_multiplier=3.0, delta=1e-3)
    fit(strategy("fedavg", sample_privacy=privacy), module=WithUnusedLayer)
    return torch.stack(gradients), torch.tensor(uploads).diff().max()


def check_noise():
    (first, uploaded), (second, _) = noise_of_fit(), noise_of_fit()
    assert uploaded < first[0].nbytes / 10
    # Two fits with one global seed, two rounds, four clients, two steps; the bound is ten standard errors.
    noise = torch.cat([first, second]) / (0.5 * 3.0 / 4)
    torch.testing.assert_close(noise @ noise.T / noise.shape[1], torch.eye(32), rtol=0, atol=0.07)


def test_the_gpu_draws_independent_noise_for_every_step():
    run_emulated(check_noise)


def test_the_gpu_generator_has_125_secret_bits():
    generators = [Secret.draw(seed).cuda_generator(torch.device("cuda", 0), Stream.PRIVACY, 0) for seed in range(200)]
    states = [each.initial_seed() << 64 | each.get_offset() for each in generators]
    assert all(state % 4 == 0 for state in states)
    columns = {tuple(state >> bit & 1 for state in states) for bit in range(128)}
    assert sum(60 < sum(column) < 140 for column in columns) == 125
