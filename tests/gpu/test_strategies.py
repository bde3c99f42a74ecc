"""Every registered strategy, and every component that strategies accept, gives the CPU's result on a GPU."""

from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from gpu.training import (
    BY_FAMILY,
    Net,
    SaveAfter,
    assert_same,
    cpu_reference,
    fit,
    public_subclasses,
    strategy,
    training_loader,
    validation_loader,
)

import lightning_fed as fed
from lightning_fed import compression
from lightning_fed.aggregation.robust import RobustMix
from lightning_fed.attacks import Attack
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.strategies.weights.client_weights import ClientWeights

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("name", BY_FAMILY)
def test_fit_resume_and_validate_across_devices(name, tmp_path):
    def run(accelerator, rows_device="device", save=None, resume=None):
        callbacks = [SaveAfter(tmp_path / f"{save}.ckpt")] if save else []
        resume = resume and tmp_path / f"{resume}.ckpt"
        return fit(strategy(name, rows_device=rows_device), accelerator, resume=resume, callbacks=callbacks)

    cpu, gpu, host = run("cpu", save="cpu"), run("gpu", save="gpu"), run("gpu", "cpu", save="host")
    assert_same(gpu, cpu)
    assert_same(host, cpu)
    assert_same(run("gpu", resume="gpu"), gpu, tolerance=0)
    assert_same(run("gpu", "cpu", resume="cpu"), cpu)
    assert_same(run("cpu", resume="host"), cpu)
    gpu.save_checkpoint(tmp_path / "end.ckpt")
    for trainer, path in ((host, None), (gpu, tmp_path / "end.ckpt")):
        (logged,) = trainer.validate(trainer.lightning_module, validation_loader(), path, verbose=False)
        assert logged["val/loss"] == pytest.approx(float(cpu.callback_metrics["val/loss"]), abs=1e-4)


@pytest.mark.parametrize("name", BY_FAMILY)
def test_vectorized_clients_with_monitoring(name, tmp_path):
    def run(accelerator, **options):
        made, monitor = strategy(name, clients_per_step=2, **options), FederationMonitor(tmp_path, plots=False)
        return fit(made, accelerator, partial(Net, norm=False), callbacks=[monitor], limit_val_batches=0)

    cpu = run("cpu")
    assert_same(run("gpu"), cpu)
    assert_same(run("gpu", rows_device="cpu"), cpu)


def assert_matches_cpu(name, tmp_path, callbacks=(), module=Net, **options):
    path = tmp_path / "run.ckpt"
    cpu = fit(strategy(name, **options), "cpu", module, callbacks=[*callbacks])
    host = strategy(name, rows_device="cpu", **options)
    assert_same(fit(host, module=module, callbacks=[*callbacks, SaveAfter(path)]), cpu)
    assert_same(fit(strategy(name, **options), module=module, callbacks=[*callbacks], resume=path), cpu)


ARGUMENTS = {
    "TopK": (0.3,),
    "RandK": (0.3,),
    "TrimmedMean": (1,),
    "Krum": (1,),
    "NearestNeighborAverage": (1,),
    "NearestNeighborMixing": (fed.CoordinateMedian(), 1),
    "Bucketing": (fed.CoordinateMedian(),),
    "PowerOfChoice": (2, 3),
    "ClientCurriculum": (2, 2),
    "Stragglers": (0.5,),
}


@pytest.mark.parametrize("name", ["econtrol", "choco"])
@pytest.mark.parametrize("kind", public_subclasses(compression, compression.Compressor))
def test_compressor(kind, name, tmp_path):
    assert_matches_cpu(name, tmp_path, compressor=getattr(compression, kind)(*ARGUMENTS.get(kind, ())))


@pytest.mark.parametrize("kind", public_subclasses(fed, RobustMix))
def test_robust_aggregator(kind, tmp_path):
    rule = getattr(fed, kind)(*ARGUMENTS.get(kind, ()))
    assert_matches_cpu("gossip", tmp_path, robust=rule, num_clients=5, local_steps=2, topology="complete")
    if kind != "NearestNeighborAverage":  # needs a client's own model, which a server does not have
        assert_matches_cpu("fedavg", tmp_path, robust=rule, num_clients=5, local_steps=2, weighting="uniform")


@pytest.mark.parametrize("kind", public_subclasses(fed, Attack))
def test_attack(kind, tmp_path):
    options = {"robust": fed.CoordinateMedian(), "weighting": "uniform", "on_nonfinite": "drop"}
    assert_matches_cpu("fedavg", tmp_path, attack=getattr(fed, kind)([1]), **options)


@pytest.mark.parametrize("kind", public_subclasses(fed, ClientWeights))
def test_client_weighting(kind, tmp_path):
    assert_matches_cpu("fedavg", tmp_path, weighting=getattr(fed, kind)())


@pytest.mark.parametrize("kind", public_subclasses(fed, Participation))
def test_client_sampling(kind, tmp_path):
    work = {"local_steps": 3} if kind == "Stragglers" else {}
    assert_matches_cpu("fedavg", tmp_path, participation=getattr(fed, kind)(*ARGUMENTS.get(kind, ())), **work)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fedavg", {"cohort_size": 2, "mu": 0.1, "max_update_norm": 0.05}),
        ("fedavg", {"evaluate": "both", "float_buffers": "local", "own_parameters": ["net.4.*"]}),
        ("scaffold", {"cohort_size": 2}),
        ("gossip", {"evaluate": "clients", "max_update_norm": 0.05}),
    ],
    ids=str,
)
def test_options(name, options, tmp_path):
    assert_matches_cpu(name, tmp_path, **options)


def test_bfloat16_messages_change_little():
    """All minibatches have four samples. BatchNorm over two amplifies rounding errors, on the CPU as well."""
    assert_same(fit(strategy("gossip", message_dtype="bf16")), cpu_reference("gossip"), tolerance=1e-2)


def test_differential_privacy(tmp_path):
    privacy = fed.UserLevelPrivacy(1.0, 0.5, 1e-5, secret_seed=1)
    assert_matches_cpu("fedavg", tmp_path, module=partial(Net, norm=False), privacy=privacy, weighting="uniform")


class Prune(pl.Callback):
    @torch.no_grad()
    def on_train_epoch_end(self, trainer, module):
        module.net[0].weight[0] = 0
        module.net[1].running_mean[0] = 0


@pytest.mark.parametrize("name", ["fedavg", "fedexp", "fedinit", "gossip", "modest", "econtrol"])
def test_callback_edits_the_global_model(name, tmp_path):
    assert_matches_cpu(name, tmp_path, [Prune()])


@pytest.mark.parametrize("name", ["fedavg", "modest"])
def test_spectral_norm(name, tmp_path):
    def module():
        made = Net()
        torch.nn.utils.parametrizations.spectral_norm(made.net[0])
        return made

    assert_matches_cpu(name, tmp_path, module=module)


@pytest.mark.parametrize("rows_device", ["device", "cpu"])
@pytest.mark.parametrize("name", ["scaffold", "choco", "econtrol"])
def test_second_fit_continues(name, rows_device):
    trainer = fit(strategy(name, rows_device=rows_device), max_epochs=1)
    trainer.fit_loop.max_epochs = 2
    trainer.fit(trainer.lightning_module, training_loader(), validation_loader())
    assert_same(trainer, cpu_reference(name))
