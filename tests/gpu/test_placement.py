"""Per-client and algorithm state is on the right device, and device failures are explained."""

import gc
from functools import partial

import pytest
import torch
from gpu.training import Net, SaveAfter, assert_same, fit, strategy, validation_loader
from lightning.pytorch.utilities.exceptions import MisconfigurationException
from torch import nn

from lightning_fed import FedAvgStrategy, client_models
from lightning_fed.cli import main
from lightning_fed.federation.clients.host_memory import host_memory, lock_pages
from lightning_fed.federation.clients.rows import Rows

pytestmark = pytest.mark.gpu


class Stateful(Net):
    """Changes a buffer, a frozen parameter, and attributes on the device and on the host."""

    def __init__(self):
        super().__init__(norm=False)
        self.register_buffer("center", torch.zeros(12), persistent=False)
        self.teacher = nn.Parameter(torch.zeros(12), requires_grad=False)
        self.label_counts, self.previous = torch.zeros(4), None

    def training_step(self, batch, batch_idx):
        features, labels = batch
        self.center += features.mean(0)
        self.teacher.data.lerp_(self.net[0].weight.detach()[0], 0.5)
        self.label_counts += labels.cpu().bincount(minlength=4)
        shift = self.center + self.teacher + self.label_counts.numpy()[0] + sum(self.previous or ())
        self.previous = features[0], features[1]
        return super().training_step((features + 0.1 * shift, labels), batch_idx)


@pytest.mark.parametrize(("first", "second"), [("gpu", "gpu"), ("gpu", "cpu"), ("cpu", "gpu")])
def test_per_client_values_resume(first, second, tmp_path):
    path = tmp_path / "run.ckpt"
    whole = fit(strategy("gossip", evaluate="both"), first, Stateful, callbacks=[SaveAfter(path)])
    resumed = fit(strategy("gossip", evaluate="both"), second, Stateful, path)
    resumed.save_checkpoint(path)
    assert_same(resumed, whole)
    assert resumed.lightning_module.center.device.type == "cpu"
    for trainer in (whole, resumed):
        trainer.validate(trainer.lightning_module, validation_loader(), verbose=False)
    assert_same(resumed, whole)


class Noisy(Net):
    """Has a generator on the device, and creates a host tensor in its first step."""

    def on_fit_start(self):
        self.generator, self.total = torch.Generator(self.device).manual_seed(1), None

    def training_step(self, batch, batch_idx):
        noise = torch.randn(12, generator=self.generator, device=self.device)
        self.total = noise.cpu() if self.total is None else self.total + noise.cpu()
        return super().training_step((batch[0] + noise, batch[1]), batch_idx)


def test_cuda_generator_resumes(tmp_path):
    path = tmp_path / "run.ckpt"
    whole = fit(strategy("gossip"), module=Noisy, callbacks=[SaveAfter(path)])
    assert_same(fit(strategy("gossip"), module=Noisy, resume=path), whole, tolerance=0)
    assert_same(*(fit(strategy("gossip"), "cpu", Noisy, path) for _ in range(2)), tolerance=0)


class Tempered(Net):
    def __init__(self):
        super().__init__(norm=False, optimizer=torch.optim.Adam)
        self.temperature = nn.Parameter(torch.ones(()))

    def forward(self, features):
        return self.net(features) / self.temperature


@pytest.mark.parametrize("clients_per_step", [1, 2])
def test_offloaded_gradients_and_scalar_parameters_resume(clients_per_step, tmp_path):
    def run(accelerator, **settings):
        made = strategy("gossip", rows_device="cpu", optimizer_state="keep", clients_per_step=clients_per_step)
        return fit(made, accelerator, Tempered, accumulate_grad_batches=2, **settings)

    cpu = run("cpu")
    assert_same(run("gpu", callbacks=[SaveAfter(tmp_path / "run.ckpt")]), cpu)
    assert_same(run("gpu", resume=tmp_path / "run.ckpt"), cpu)


class Accumulating(FedAvgStrategy):
    """Writes its state in local steps and combines it with rows in the middle of a round, without ``.to()``."""

    shared, own, corrects = ("total",), ("drift",), True

    def correct(self, g, y, local):
        self.total += g.sum(0)
        self.drift[local.slots] += y - self.x

    def consensus(self, rows, exchange):
        return self.x + 0.1 * (self.total + (rows - self.drift).mean(0))


def test_algorithm_state_follows_offloaded_rows():
    gpu, cpu = (fit(Accumulating(num_clients=4, rows_device="cpu"), on, val_check_interval=1) for on in ("gpu", "cpu"))
    assert_same(gpu, cpu)


def test_gpu_checkpoint_opens_without_cuda(tmp_path, monkeypatch):
    path, make = tmp_path / "run.ckpt", partial(strategy, "scaffold", evaluate="both")
    whole = fit(make(), callbacks=[SaveAfter(path)])
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert_same(fit(make(), "cpu", resume=path), whole)
    assert {value.device.type for value in client_models(path)[3].values()} == {"cpu"}


def test_failed_page_locking_leaves_no_pending_error():
    matrix = host_memory((4, 4096), torch.float32, page_locked=True)
    lock_pages(matrix)  # fails: the pages are registered already
    assert torch.ones(3, device="cuda").sum() == 3


def test_more_devices_than_exist(in_tmp_path):
    count = torch.cuda.device_count()
    sizes = rf"(?s)requested gpu: .*{count}\].*only has: .*{count - 1}\]"
    with pytest.raises(MisconfigurationException, match=sizes):
        fit(strategy("fedavg"), devices=count + 1)
    with pytest.raises(MisconfigurationException, match=f"{sizes}.*--trainer.devices.*num_clients"):
        main(["fit", "--model=ImageClassifier", "--data=DigitsDataModule", f"--trainer.devices={count + 1}"])


@pytest.fixture
def small_device():
    """Leaves 128 MiB free."""
    fit("auto", max_epochs=1)  # allocates the libraries' workspaces
    gc.collect()
    torch.cuda.empty_cache()
    total = torch.cuda.get_device_properties(0).total_memory
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + 2**27) / total)
    yield
    torch.cuda.set_per_process_memory_fraction(1.0)


def large():
    """A model of 5 MiB."""
    module = Net(norm=False)
    module.unused = nn.Parameter(torch.zeros(5 * 2**18 - sum(p.numel() for p in module.parameters())))
    return module


@pytest.mark.parametrize("name", ["gossip", "fedavg"])
def test_clients_that_do_not_fit(name, small_device):
    message = r"32 client models on cuda:0 need 160.00 MiB \(5.00 MiB each\).*rows_device='cpu'"
    with pytest.raises(torch.cuda.OutOfMemoryError, match=message):
        fit(strategy(name, num_clients=32), module=large)
    assert fit(strategy(name, num_clients=32, rows_device="cpu"), module=large, max_epochs=1).strategy.round == 1


def test_saving_needs_no_second_matrix_on_the_device(small_device):
    rows = Rows([torch.ones(2**20 + 1, device="cuda")], 20)
    assert torch.equal(rows.snapshot(), torch.ones(20, 2**20 + 1))


@pytest.mark.parametrize(
    "error", [torch.cuda.OutOfMemoryError("CUDA out of memory."), RuntimeError("CUDA error: illegal memory access")]
)
def test_device_error_is_not_blamed_on_the_disk_or_the_checkpoint(error, tmp_path, monkeypatch):
    def fail(*_):
        raise error

    trainer, path = fit(strategy("gossip")), tmp_path / "run.ckpt"
    trainer.save_checkpoint(path)
    before = sorted(tmp_path.rglob("*"))
    monkeypatch.setattr(Rows, "snapshot", fail)
    with pytest.raises(RuntimeError, match=r"CUDA.*device error"):
        trainer.save_checkpoint(path)
    assert sorted(tmp_path.rglob("*")) == before
    monkeypatch.setattr("lightning_fed.federation.checkpoints.restoring.copy_rows", fail)
    with pytest.raises(type(error), match=r"^CUDA"):
        fit(strategy("gossip"), resume=path)
