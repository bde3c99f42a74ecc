"""A pytest plugin that keeps CPython's attribute cache on for the classes that fits patch.

CPython stops caching the attributes of a class, and of its subclasses, once it has changed 1,000 times. A worker's fits
reach that within minutes, and all its later tests would be slower. There is no API for the counter.
"""

import ctypes
import logging

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.connectors.logger_connector.result import _ResultCollection
from torch import nn, optim
from torchmetrics import Metric

OFFSET = 410  # of PyTypeObject.tp_versions_used in 64-bit builds
RESET_ABOVE = 500
PATCHED = (
    *(torch.Tensor, nn.Parameter, nn.Module, optim.SGD, optim.Adam),
    *(LightningModule, Trainer, _ResultCollection, Metric, logging.Logger),
)


def versions_used(kind):
    return ctypes.c_uint16.from_address(id(kind) + OFFSET)


def is_offset_right():
    """Whether the number there counts the changes of a class. In another layout nothing is written."""
    probe, counts = type("Probe", (), {}), []
    for value in range(4):
        probe.value = value
        counts.append(versions_used(probe).value - probe.value)
    return len({*counts[1:]}) == 1


def reset(kind):
    versions_used(kind).value = 0
    for subclass in type.__subclasses__(kind):
        reset(subclass)


def pytest_runtest_setup():
    for kind in PATCHED:
        if versions_used(kind).value > RESET_ABOVE and is_offset_right():
            reset(kind)
