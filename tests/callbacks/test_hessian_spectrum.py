"""The spectrum's numbers against the whole Hessian of the final model."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from federations import CLASSES, Classifier, samples, silent_trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed.callbacks import HessianSpectrum


def test_a_measurement_is_that_of_the_final_model() -> None:
    monitor = HessianSpectrum(top=CLASSES, steps=40, probes=8, every_n_epochs=9, num_batches=1, batch_size=60)
    torch.manual_seed(1)  # an initialization whose final gradient has a measurable part in the top subspace
    module = Classifier(dropout=0.0)
    silent_trainer("auto", callbacks=[monitor], max_epochs=6).fit(module, DataLoader(samples(60), 10))
    found = {name: points[-1][1] for name, points in monitor.curves.items()}

    net = module.double().eval().net
    weights = {name: value.detach() for name, value in net.named_parameters()}
    inputs, labels = samples(60).tensors

    def loss(flat: Tensor) -> Tensor:
        parts = flat.split([value.numel() for value in weights.values()])
        given = {name: part.view_as(value) for (name, value), part in zip(weights.items(), parts)}
        return nn.functional.cross_entropy(torch.func.functional_call(net, given, inputs.double()), labels)

    w = torch.cat([value.flatten() for value in weights.values()])
    eigenvalues, vectors = torch.linalg.eigh(torch.func.hessian(loss)(w))
    gradient = torch.func.grad(loss)(w)
    share = (vectors[:, -CLASSES:].T @ gradient).square().sum() / gradient.square().sum()
    outliers = int((eigenvalues > 0.1 * eigenvalues[-1]).sum())
    close = partial(pytest.approx, rel=1e-3)
    assert (found["largest"], found["smallest"]) == (close(float(eigenvalues[-1])), close(float(eigenvalues[0])))
    assert found["gradient_in_top"] == close(float(share)) and 0.01 < share < 0.99
    assert abs(found["outliers"] - outliers) < 3 * found["outliers_error"] < outliers
