"""Every module of the zoo trains with ``compile_clients`` as it does sequentially."""

import shutil
import warnings

import lightning.pytorch as pl
import module_zoo as zoo
import numpy as np
import pytest
import torch
from federations import all_rows, silent_trainer
from leaking_programs import CLIENTS, loader
from torch import nn

from lightning_fed import GossipStrategy
from lightning_fed.callbacks import IsolationCheck

pytestmark = pytest.mark.integration
COMPILED = pytest.param(True, marks=[pytest.mark.slow, pytest.mark.skipif(not shutil.which("g++"), reason="needs g++")])


class Residual(zoo.Net):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.ReLU(inplace=True))
        self.body = nn.Sequential(nn.Conv2d(4, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.Dropout2d(0.2))

    def forward(self, x):
        images = self.stem(x[:, None, :, None] * x[:, None, None])
        return self.net((images + self.body(images)).mean((2, 3)))


class Transformer(zoo.Net):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(3, zoo.FEATURES, padding_idx=0)
        self.encoder = nn.TransformerEncoderLayer(zoo.FEATURES, 2, 8, dropout=0.0, batch_first=True)

    def forward(self, x):
        return self.net(self.encoder(self.embedding((3 * x.sigmoid()).long()) + x[:, None]).mean(1))


class Variational(zoo.Queue):
    def __init__(self):
        super().__init__()
        self.filled = self.filled.long()
        self.log_deviation = nn.Parameter(torch.tensor(-1.0))

    def forward(self, x):
        return self.net(x + self.log_deviation.exp() * torch.randn_like(x))


MODULES = [*zoo.MODULES, Residual, Transformer, Variational]
WITH_GRAPH = (zoo.Net, zoo.Tied, zoo.Adapted, Residual, Transformer, Variational)
IN_CI = (zoo.Shadow, zoo.Tied)


def fit(make_module, callbacks=(), **settings):
    pl.seed_everything(3, verbose=False)
    strategy = GossipStrategy(num_clients=CLIENTS, **settings)
    trainer = silent_trainer(strategy, max_epochs=20, precision="64-true", callbacks=[*callbacks])
    with trainer.init_module():
        module = make_module()
    trainer.fit(module, loader())
    return strategy


@pytest.mark.parametrize("mode", ["trace", COMPILED])
@pytest.mark.parametrize("module", [pytest.param(m, marks=() if m in IN_CI else pytest.mark.slow) for m in MODULES])
def test_twenty_rounds(module, mode):
    check = IsolationCheck(1, timeout=300)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        together = fit(module, [check], clients_per_step=CLIENTS, compile_clients=mode)
    np.testing.assert_allclose(all_rows(together), all_rows(fit(module)), rtol=0, atol=1e-10, equal_nan=False)
    assert check.compared
    for text in ("runs eagerly", "trains clients one by one"):
        fallbacks = [str(each.message) for each in caught if text in str(each.message)]
        assert len(fallbacks) <= (module not in WITH_GRAPH), fallbacks
    if module in WITH_GRAPH:
        assert len(together.fit.joint_step._vectorized.compiled.graphs) == 1
