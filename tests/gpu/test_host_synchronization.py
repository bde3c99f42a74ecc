"""Counts of host synchronizations and operations on the emulated device, and the checks that avoid them."""

import tempfile
from collections import Counter

import numpy as np
import pytest
import torch
from gpu.emulation import device
from gpu.processes import run_emulated, run_gpu_ranks
from lightning.fabric.accelerators.cuda import _check_cuda_matmul_precision
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.strategies import StrategyRegistry
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.compression import Layer, Quantize, RandK, ScaledSign, TopK
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.mixing import full_precision_matmul
from lightning_fed.federation.plan.layout import Layout

pytestmark = pytest.mark.gpu
RESNET_18_PARAMETERS = 11_689_512


class Classifier(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 3))

    def training_step(self, batch, batch_idx):
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD([parameter for parameter in self.parameters() if parameter.requires_grad], lr=0.05)


class WithConstants(Classifier):
    def __init__(self):
        super().__init__()
        self.net[0].requires_grad_(False)
        self.net.insert(1, nn.BatchNorm1d(32))
        self.register_buffer("center", torch.zeros(6), persistent=False)
        self.register_buffer("mask", torch.ones(3, 3, dtype=torch.bool), persistent=False)

    def on_fit_start(self):
        self.tables = {"scale": torch.ones((), device=self.device)}


class WithLoRA(Classifier):
    def __init__(self):
        from peft import LoraConfig, inject_adapter_in_model

        super().__init__()
        inject_adapter_in_model(LoraConfig(r=2, target_modules=["2"]), self.net)


def fit(name, make=Classifier, steps=4, epochs=1, accelerator="gpu", devices=1, callbacks=(), **settings):
    """With Lightning's default progress bar and checkpoints, which make the engine check what callbacks write."""
    seed_everything(0, verbose=False)
    strategy, module = name, make()
    if name not in ("auto", "ddp"):
        entry = StrategyRegistry[name]
        settings |= {"sample_size": 3} if name == "modest" else {}
        strategy = entry["strategy"](num_clients=4, **entry["init_params"] | settings)
    samples = 4 * steps * (devices if strategy is name else 4)
    with tempfile.TemporaryDirectory() as folder:
        trainer = Trainer(
            strategy=strategy,
            accelerator=accelerator,
            devices=devices,
            max_epochs=epochs,
            callbacks=list(callbacks),
            logger=False,
            enable_checkpointing=devices == 1,
            default_root_dir=folder,
        )
        trainer.fit(module, DataLoader(TensorDataset(torch.randn(samples, 6), torch.arange(samples) % 3), 4))
    return module


def synchronizations(name, make, devices=1):
    """Where the host waits in four additional Trainer steps, and how often."""
    seen = []
    for steps in (4, 8):
        with device.sites() as sites:
            fit(name, make, steps, devices=devices)
        seen.append(sites)
    return Counter({key[1:]: count for key, count in (seen[1] - seen[0]).items() if key[0] == "syncs"})


def check_synchronizations(limits, make, devices):
    baseline = synchronizations("auto" if devices == 1 else "ddp", Classifier, devices)
    for name, limit in limits.items():
        sites = synchronizations(name, make, devices)
        assert sites.total() - baseline.total() <= 4 * limit, (name, sites, baseline)
        # Several ranks also check for SIGTERM once per round, which Lightning does at every step.
        signal_checks = limit if devices > 1 else 0
        assert (sites - baseline).total() <= 4 * (limit + signal_checks), (name, sites, baseline)


PER_TRAINER_STEP = {"fedavg": 0, "dfedsam": 0, "modest": 0, "econtrol": 1, "dpsgd": 1}


@pytest.mark.parametrize("make", [Classifier, WithConstants, WithLoRA])
def test_synchronizations_beyond_plain_lightning(make):
    run_emulated(check_synchronizations, PER_TRAINER_STEP, make, 1)


def test_synchronizations_beyond_ddp_on_two_ranks():
    run_gpu_ranks(2, check_synchronizations, PER_TRAINER_STEP, WithConstants, 2, emulated=True)


def count_mix():
    rows = torch.arange(4.0, device="cuda").unsqueeze(1).repeat(1, RESNET_18_PARAMETERS)
    before = device.counts()
    LoopbackExchange(Layout(4)).mix_(rows, np.full((4, 4), 0.25))
    used = device.counts() - before
    assert (rows == 1.5).all()
    return used


def test_mixing_resnet_18_takes_few_operations():
    used = run_emulated(count_mix)
    assert 0 < used["ops"] <= 100 and used["syncs"] == 0


def count_compression(compressor):
    rows = torch.randn(2, 70_001, generator=torch.Generator().manual_seed(0)).round(decimals=1)  # with ties
    results = []
    for placed in (rows, rows.cuda()):
        bound = compressor.bind([Layer("weight", rows.shape[1:])], placed)
        results.append(torch.zeros_like(placed[1]))
        before = device.counts()
        bound.unpack(bound.pack(placed, [3, 4])[1], 4).add_to_(results[-1])
        used = device.counts() - before
    assert torch.equal(results[0], results[1].cpu())
    return used


@pytest.mark.parametrize("compressor", [TopK(0.1), RandK(0.1), RandK(0.9), ScaledSign(), Quantize()], ids=repr)
def test_compressors_match_the_cpu_without_synchronizing(compressor):
    used = run_emulated(count_compression, compressor)
    assert used["syncs"] == 0
    assert used["uploads"] == 0


def test_a_sparse_rand_k_uploads_its_indices_without_synchronizing():
    used = run_emulated(count_compression, RandK(0.01))
    assert (used["syncs"], used["uploads"]) == (0, 2)


class Writing(WithConstants):
    """Modifies state outside the trained parameters, for the first time at a given (epoch, step)."""

    def __init__(self, write, start):
        super().__init__()
        self.write, self.start = write, start

    def training_step(self, batch, batch_idx):
        if (self.current_epoch, batch_idx) >= self.start:
            self.write(self, batch[0])
        return super().training_step((torch.tanh(batch[0] * self.tables["scale"] - self.center), batch[1]), batch_idx)


def unrecorded_write(module, x):
    with torch.autograd._unsafe_preserve_version_counter(module.center):
        module.center.add_(x[0])


@pytest.mark.parametrize(
    ("write", "start"),
    [
        pytest.param(lambda module, x: module.center.add_(x[0]), (3, 1), id="in place"),
        pytest.param(lambda module, x: module.center[:].data.add_(x[0]), (3, 1), id="data of a view"),
        pytest.param(lambda module, x: module.net[0].weight.data.add_(x[0]), (3, 1), id="frozen parameter"),
        pytest.param(lambda module, x: module.tables["scale"].data.add_(x[0, 0]), (2, 1), id="attribute"),
        pytest.param(unrecorded_write, (0, 0), id="unrecorded from the first step"),
    ],
)
def test_written_tensors_become_client_state_as_on_the_cpu(write, start):
    cpu, gpu = (fit("gossip", lambda: Writing(write, start), 3, 4, accelerator) for accelerator in ("cpu", "gpu"))
    torch.testing.assert_close(gpu.state_dict(), cpu.state_dict(), rtol=0, atol=1e-4)
    assert "data" not in vars(torch.Tensor)


def test_a_late_unrecorded_write_raises():
    with pytest.raises(ValueError, match=r"'center' was modified by .* does not record.*increment_version"):
        fit("gossip", lambda: Writing(unrecorded_write, (0, 2)))


def test_tensor_data_is_restored_after_an_exception():
    with pytest.raises(ZeroDivisionError):
        fit("gossip", lambda: Writing(lambda module, x: 1 / 0, (0, 2)))
    assert "data" not in vars(torch.Tensor)


def test_a_callback_that_writes_into_one_client_raises():
    shrink = LambdaCallback(on_train_batch_end=lambda trainer, module, *_: module.net[0].bias.data.mul_(0.5))
    shrink.runs_per_client = False
    with pytest.raises(ValueError, match="A callback has written weights"):
        fit("gossip", callbacks=[shrink])


def test_tf32_is_disabled_for_mixing_only(request):
    matmul = torch.backends.cuda.matmul
    before = matmul.fp32_precision
    request.addfinalizer(lambda: setattr(matmul, "fp32_precision", before))
    matmul.fp32_precision = "tf32"
    with full_precision_matmul(torch.device("cuda")):
        assert matmul.fp32_precision == "ieee"
    _check_cuda_matmul_precision.cache_clear()  # as in the first fit of a process
    fit("gossip", clients_per_step=2)
    assert matmul.fp32_precision == "tf32"


@pytest.mark.parametrize("steps", [1, 4])
def test_econtrol_reports_a_diverged_model_at_most_one_step_late(steps):
    class Diverging(Classifier):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=torch.inf)

    with pytest.raises(RuntimeError, match=r"not finite.*round [01]"):
        fit("econtrol", Diverging, steps)


@pytest.mark.parametrize("weights_only", [False, True])
def test_econtrol_keeps_the_last_finite_checkpoint(weights_only, tmp_path):
    class Diverging(Classifier):
        def on_train_batch_start(self, batch, batch_idx):
            if batch_idx == 1:
                self.trainer.optimizers[0].param_groups[0]["lr"] = torch.inf

    saving = ModelCheckpoint(tmp_path, every_n_train_steps=1, save_weights_only=weights_only)
    with pytest.raises(RuntimeError, match="not finite"):
        fit("econtrol", Diverging, callbacks=[saving])
    (saved,) = map(torch.load, tmp_path.glob("*.ckpt"))
    assert saved["global_step"] == 1 and all(value.isfinite().all() for value in saved["state_dict"].values())
