"""Every public callback runs on a GPU, with and without a federation, and resumes."""

from functools import partial

import lightning.pytorch as pl
import pytest
import schedulefree
from gpu.training import Net, SaveAfter, assert_same, fit, public_subclasses, result, strategy
from small_denoisers import batches, unet_config

from lightning_fed import callbacks
from lightning_fed.modules import DiffusionTraining

pytestmark = pytest.mark.gpu

ARGUMENTS = {
    "AdaptiveBatchSize": {"max_batch_size": 8, "num_samples": 8},
    "FederationMonitor": {"plots": False},
    "GradientCoherence": {"num_samples": 8},
    "HessianSpectrum": {"top": 2, "steps": 4, "probes": 2, "every_n_epochs": 1},
    "LocalLipschitz": {"epsilon": 1e-6},  # its random points depend on the device
    "MedianGradient": {"tau": 0.1},
    "NeuralCollapseMonitor": {"every_n_epochs": 1, "plots": False},
    "SharpnessAware": {"adaptive": True},
    "SharpnessMonitor": {"every_n_epochs": 1, "iterations": 3, "trace_samples": 2},
}
FOR_GENERATORS = {
    "DiffusionMonitor": {"bins": 2},
    "GenerativeMetrics": {"num": 8},
    "SampleGrid": {"num": 2},
}
UNSUPPORTED = {
    ("FederationMonitor", "auto"),
    ("RoundProgressBar", "auto"),
    ("AdaptiveBatchSize", "gossip"),
    ("ScheduleFree", "gossip"),
}
CASES = [
    (kind, name)
    for kind in public_subclasses(callbacks, pl.Callback)
    for name in ("auto", "gossip")
    if kind not in {*FOR_GENERATORS, "GeometryReport", "IsolationCheck"} and (kind, name) not in UNSUPPORTED
]


def make(kind):
    return getattr(callbacks, kind)(**(ARGUMENTS | FOR_GENERATORS).get(kind, {}))


@pytest.mark.parametrize(("kind", "name"), CASES)
def test_callback_matches_the_cpu(kind, name, in_tmp_path):
    module = partial(Net, optimizer=schedulefree.SGDScheduleFree) if kind == "ScheduleFree" else Net

    def run(accelerator, *others, rows_device="device", **settings):
        made = strategy(name, optimizer_state="keep", rows_device=rows_device)
        settings |= {"callbacks": [make(kind), *others], "enable_progress_bar": kind == "RoundProgressBar"}
        return fit(made, accelerator, module, **settings)

    cpu = run("cpu", SaveAfter("cpu.ckpt"))
    assert_same(run("gpu", SaveAfter("gpu.ckpt"), rows_device="cpu"), cpu, tolerance=1e-3)
    assert_same(run("gpu", resume="cpu.ckpt"), run("cpu", resume="gpu.ckpt"), tolerance=1e-3)


def test_geometry_report(in_tmp_path):
    fit(strategy("gossip"), callbacks=[make("SharpnessMonitor"), make("GeometryReport")])
    assert any(in_tmp_path.rglob("*.png"))


def test_the_isolation_check_asks_for_the_cpu():
    with pytest.raises(ValueError, match="Run it once on the CPU"):
        fit(strategy("gossip"), callbacks=[make("IsolationCheck")])


def test_generator_callbacks(in_tmp_path):
    def run(*others, **settings):
        module = partial(DiffusionTraining, unet_config(), sampling_steps=2)
        settings |= {"callbacks": [*map(make, FOR_GENERATORS), *others], "data": (batches(16), batches(4))}
        return fit(strategy("fedavg", num_clients=2), module=module, max_epochs=1, **settings)

    whole = run(SaveAfter("run.ckpt", 1))
    assert_same(run(resume="run.ckpt"), whole)
    assert {"gen", "noise"} <= {name.partition("/")[0] for name in result(whole)}
    assert any("samples" in str(path) for path in in_tmp_path.rglob("*.png"))
