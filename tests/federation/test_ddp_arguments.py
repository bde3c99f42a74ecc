"""Federated strategies accept the applicable arguments of ``DDPStrategy``."""

from datetime import timedelta

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.plugins import DoublePrecision, TorchCheckpointIO
from lightning.pytorch.plugins.environments import LightningEnvironment

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy


@pytest.mark.parametrize("kind", [FedAvgStrategy, DFedSAMStrategy, EControlStrategy])
def test_components_reach_the_trainer_and_may_change_on_resume(kind, tmp_path):
    components = {
        "accelerator": CPUAccelerator(),
        "parallel_devices": [torch.device("cpu")],
        "cluster_environment": LightningEnvironment(),
        "checkpoint_io": TorchCheckpointIO(),
        "precision_plugin": DoublePrecision(),
    }
    del components["accelerator" if kind is FedAvgStrategy else "parallel_devices"]  # Lightning allows only one
    strategy = kind(num_clients=4, timeout=timedelta(hours=2), **components)
    Trainer(strategy=strategy, fast_dev_run=True, default_root_dir=tmp_path).fit(BoringModel())
    assert all(getattr(strategy, name) is value for name, value in components.items())
    assert strategy._timeout == timedelta(hours=2)
    assert not components.keys() & strategy.fixed_settings.keys()


def test_inapplicable_arguments_are_explained():
    with pytest.raises(TypeError, match="'find_unused_parameters' configures DistributedDataParallel"):
        FedAvgStrategy(find_unused_parameters=True)
    with pytest.raises(ValueError, match=r"timeout=0\.0 must be more than 0"):
        FedAvgStrategy(timeout=timedelta(0))
    with pytest.raises(ValueError, match="parallel_devices=0 must be a device"):
        FedAvgStrategy(parallel_devices=[0, 1])


def test_timeout_none_is_the_default():
    assert FedAvgStrategy(timeout=None)._timeout == FedAvgStrategy()._timeout
