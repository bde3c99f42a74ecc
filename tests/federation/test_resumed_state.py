"""A resumed run saves and logs exactly what the uninterrupted run does.

Whole checkpoints are compared, so state that is saved but not restored fails here even if the weights do not depend on
it. A new component with saved state needs a case in ``OPTIONS`` in which that state has changed by the third epoch.
"""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import Checkpoint
from lightning.pytorch.plugins import MixedPrecision, TorchCheckpointIO
from lightning.pytorch.strategies import StrategyRegistry
from marks import ignore_checkpoint_notices, integration_except
from site_runs import Net, named, trainer_of
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.callbacks import DiffusionMonitor, FederationMonitor, Grokfast, SharpnessAware, SharpnessMonitor
from lightning_fed.compression import LowRank, Quantize, RandK
from lightning_fed.data import ClientLoaders, FederatedDataset

pytestmark = [ignore_checkpoint_notices, pytest.mark.filterwarnings("ignore:FedExLoRAStrategy changes the base")]

SIZES = (6, 4, 6, 2)
EPOCHS = 4
WITHIN, BETWEEN = "2.0", "1.end"


class Model(Net):
    def __init__(self, norm=False, momentum=0.0):
        super().__init__(norm=norm, dropout=0.1, momentum=momentum)

    def training_step(self, batch, batch_idx):
        return cross_entropy(self(batch[0]), batch[1])


class Failing(Model):
    """Client 1 has a NaN loss in round 1."""

    def training_step(self, batch, batch_idx):
        fails = self.trainer.strategy.round == 1 and batch[0][0, 0] == 1
        return super().training_step(batch, batch_idx) * (torch.nan if fails else 1)


class FailingLater(Model):
    """The loss is NaN in the step after the checkpoint ``WITHIN``."""

    def training_step(self, batch, batch_idx):
        fails = (self.current_epoch, batch_idx) == (2, 1)
        return super().training_step(batch, batch_idx) * (torch.nan if fails else 1)


def samples(client):
    features = torch.randn(SIZES[client], 4, generator=torch.Generator().manual_seed(client))
    features[:, 0] = client
    return features, (torch.arange(SIZES[client]) + client) % 3


def shared_loader():
    data = TensorDataset(*map(torch.cat, zip(*map(samples, range(len(SIZES))))))
    return DataLoader(FederatedDataset(data, np.split(np.arange(len(data)), np.cumsum(SIZES)[:-1])), 2, shuffle=True)


def own_loaders():
    return ClientLoaders(lambda client: DataLoader(TensorDataset(*samples(client)), 2, shuffle=True))


class Recorder(TorchCheckpointIO):
    """Keeps the checkpoints by name. A plugin receives the clients' and the algorithm's state in one dictionary."""

    def __init__(self):
        self.saved = {}

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        name = path.rpartition("/")[2].removesuffix(".ckpt")
        self.saved[name] = copy.deepcopy(checkpoint)
        if name in (WITHIN, BETWEEN):
            super().save_checkpoint(checkpoint, path)


class Saver(Checkpoint):
    """Saves ``<epoch>.<step>.ckpt`` twice early in epoch 2, and ``<epoch>.end.ckpt`` with the logged values."""

    def __init__(self, folder):
        self.folder, self.logged = folder, {}

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        if trainer.current_epoch == 2 and batch_idx < 2:
            trainer.save_checkpoint(self.folder / f"2.{batch_idx}.ckpt")

    def on_train_epoch_end(self, trainer, module):
        if epoch := trainer.current_epoch:
            self.logged[f"{epoch}.end"] = dict(trainer.callback_metrics)
            trainer.save_checkpoint(self.folder / f"{epoch}.end.ckpt")


def leaves(value, path=""):
    """Yield the path and the value of everything in nested containers, in a form that ``==`` compares exactly."""
    if isinstance(value, (dict, list, tuple)) and value:
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(inner, f"{path}/{key}")
    elif isinstance(value, (torch.Tensor, np.ndarray)):
        yield path, f"{value.dtype} {value.shape} {value.tolist()}"
    elif "/reads/" not in path:  # depends on whether a loader without state was read ahead to its end
        yield path, repr(value)


def run(folder, name, resume=None, module=Model, loader=shared_loader, callbacks=(), is_second_fit=False, **options):
    """The checkpoints and the logged values of a fit, by checkpoint name."""
    recorder, saver, model = Recorder(), Saver(folder), module()
    if options.pop("scales_loss", False):
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
        options["precision_plugin"] = MixedPrecision("16-mixed", "cpu", scaler)
    strategy = named(name, num_clients=len(SIZES), seed=1, checkpoint_io=recorder, **copy.deepcopy(options))
    if is_second_fit and resume is None:
        trainer_of(strategy, 1).fit(model, loader())
    callbacks = [FederationMonitor(plots=False), *copy.deepcopy(callbacks), saver]
    trainer_of(strategy, EPOCHS, callbacks, enable_checkpointing=True).fit(model, loader(), ckpt_path=resume)
    return {name: {"saved": saved, "logged": saver.logged.get(name)} for name, saved in recorder.saved.items()}


def assert_resumes(folder, name, stop, **options):
    whole = run(folder / "whole", name, **options)
    resumed = run(folder / "resumed", name, folder / "whole" / f"{stop}.ckpt", **options)
    assert "fed/bytes_sent" in whole["3.end"]["logged"]
    for later in [*whole][[*whole].index(stop) + 1 :]:
        assert dict(leaves(resumed[later])) == dict(leaves(whole[later])), later


REGISTERED = [name for name, entry in StrategyRegistry.items() if issubclass(entry["strategy"], fed.FederatedStrategy)]
# These keep objects that restore themselves, such as event queues. The others keep tensors, which are restored alike.
WITH_OBJECTS = ["fedbuff", "fedfix", "fedasmu", "fedcompass", "co2", "ad-psgd", "dadao", "fedecontrol", "fedgen"]


@pytest.mark.parametrize("name", integration_except(REGISTERED, *WITH_OBJECTS, "ditto"))
def test_every_registered_strategy(name, tmp_path):
    assert_resumes(tmp_path, name, WITHIN)


CLOCK = fed.VirtualClock(fed.LogNormal(1.0, 0.5), latency=0.1, bandwidth=100.0)
ADAPTIVE = fed.AdaptiveClipping(count_noise=2.0)
UNIFORM = {"cohort_size": 3, "weighting": "uniform"}
OPTIONS = {
    "server optimizer": (
        "fedavg",
        {"server_optimizer": partial(fed.FedYogi, lr=0.1), "server_scheduler": partial(CosineAnnealingLR, T_max=5)},
    ),
    "fedau": ("fedavg", {"weighting": fed.FedAU(), "cohort_size": 2, "local_steps": 1, "evaluate": "both"}),
    "loss scale": ("fedavg", {"scales_loss": True, "cohort_size": 3}),
    "fedce": ("fedavg", {"weighting": fed.FedCE()}),
    "fednova": ("fedavg", {"weighting": fed.FedNova(), "cohort_size": 3}),
    "feddisco": ("fedavg", {"weighting": fed.FedDisco()}),
    "power of choice": ("fedavg", {"participation": fed.PowerOfChoice(2, 3), "local_steps": 2}),
    "client curriculum": ("fedavg", {"participation": fed.ClientCurriculum(1, rounds=4, start=1.0), "local_steps": 2}),
    "both curricula": (
        "fedavg",
        {
            "participation": fed.SampleCurriculum(clients=fed.ClientCurriculum(1, rounds=4, start=1.0), start=0.5),
            "local_steps": 3,
        },
    ),
    "stragglers": ("fedavg", {"participation": fed.Stragglers(0.5), "local_steps": 3}),
    "adaptive clipping": (
        "fedavg",
        {**UNIFORM, "privacy": fed.UserLevelPrivacy(0.1, 1.0, 0.1, secret_seed=1, adaptive_clipping=ADAPTIVE)},
    ),
    "second private fit": (
        "fedavg",
        {**UNIFORM, "privacy": fed.UserLevelPrivacy(0.1, 1.0, 0.1, secret_seed=1), "is_second_fit": True},
    ),
    "sample privacy": (
        "fedavg",
        {
            "cohort_size": 3,
            "sample_privacy": fed.SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=0.01, secret_seed=1),
        },
    ),
    "robust server": ("fedavg", {**UNIFORM, "robust": fed.CenteredClipping(), "attack": fed.GaussianNoise([1])}),
    "silent client": ("fedavg", {**UNIFORM, "robust": fed.CoordinateMedian(), "attack": fed.Silent([1])}),
    "robust gossip": ("gossip", {"robust": fed.CenteredClipping(), "attack": fed.SignFlip([1])}),
    "server clock": ("fedavg", {"clock": CLOCK, "cohort_size": 2, "module": partial(Model, norm=True)}),
    "gossip clock": (
        "gossip",
        {"clock": CLOCK, "optimizer_state": "keep", "module": partial(Model, norm=True, momentum=0.5)},
    ),
    "churn": (
        "modest",
        {"clock": CLOCK, "availability": fed.RandomChurn(0.1, 0.9), "aggregation_timeout": 9.0, "min_models": 1},
    ),
    "own loaders": ("fedavg", {"loader": own_loaders, "cohort_size": 3, "local_steps": 2}),
    "low rank": ("choco", {"compressor": LowRank(1)}),
    "quantized": ("cdproxsgt", {"compressor": Quantize(2)}),
    "dropped client": ("scaffold", {"on_nonfinite": "drop", "module": Failing}),
    "skipped step": ("econtrol", {"compressor": RandK(0.3), "module": Failing}),
    "skipped statistics": ("fedecontrol", {"module": partial(FailingLater, norm=True)}),
    "calibration": ("ccvr", {"calibrate_every": 2, "calibration_epochs": 1, "draws": 2}),
    "grokfast": ("gossip", {"callbacks": [Grokfast(filter="ma", window=3, stop_step=14)]}),
}


@pytest.mark.filterwarnings("ignore:.*not finite")
@pytest.mark.parametrize("stop", integration_except([WITHIN, BETWEEN], WITHIN))
@pytest.mark.parametrize("case", OPTIONS)
def test_options_with_saved_state(case, stop, tmp_path):
    name, options = OPTIONS[case]
    assert_resumes(tmp_path, name, stop, **options)


CURVES = {"loss": [(1, 0.5), (2, 0.25)]}


@pytest.mark.parametrize(
    ("kind", "changed"),
    [
        (SharpnessAware, {"fallbacks": 1, "overflows": 2, "rho": 0.3, "sharpness": 0.4, "second_passes": 5}),
        (SharpnessAware, {"orthogonal": {"weight": torch.ones(2)}}),
        (SharpnessMonitor, {"curves": CURVES, "profiles": [(1, [0.5, 0.25])]}),
        (DiffusionMonitor, {"curves": CURVES, "ratios": [(1, [3, 4])]}),
        (FederationMonitor, {"accuracies": CURVES, "model": torch.ones(2)}),
        (Grokfast, {"is_stopped": True}),
    ],
)
def test_a_callback_saves_again_what_it_has_loaded(kind, changed):
    """For state that only rare events or long runs change."""
    callback, initial = kind(), kind().state_dict()
    assert changed.keys() <= initial.keys()
    callback.load_state_dict(initial | changed)
    assert dict(leaves(callback.state_dict())) == dict(leaves(initial | changed))


def test_a_cohort_is_chosen_once_in_a_run_that_is_resumed_twice(tmp_path):
    """Rounds differ in length, so Lightning prefetches the next epoch before the interrupted one is finished."""
    options = {"participation": fed.ClientCurriculum(1, rounds=4, start=1.0)}
    whole = run(tmp_path, "fedavg", **options)
    assert "2.1" not in whole  # the first resume is after the last step of its epoch
    once = run(tmp_path / "once", "fedavg", tmp_path / f"{WITHIN}.ckpt", **options)
    torch.save(once["2.end"]["saved"], tmp_path / "again.ckpt")
    twice = run(tmp_path / "twice", "fedavg", tmp_path / "again.ckpt", **options)
    assert dict(leaves(twice["3.end"])) == dict(leaves(whole["3.end"]))


def test_the_conventions_of_an_earlier_release_are_saved_again(tmp_path):
    checkpoint = run(tmp_path, "modest")[BETWEEN]["saved"]
    header = checkpoint["lightning_fed"]
    header.update(legacy_data_order=True, numbers_by_size=True)
    header["files"]["algorithm.pt"]["models"]["queues_uploads"] = False
    torch.save(checkpoint, tmp_path / "earlier.ckpt")
    header = run(tmp_path, "modest", tmp_path / "earlier.ckpt")["3.end"]["saved"]["lightning_fed"]
    assert header["legacy_data_order"] and header["numbers_by_size"]
    assert not header["files"]["algorithm.pt"]["models"]["queues_uploads"]
