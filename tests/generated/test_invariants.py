"""What no client changes must stay exactly as it is, under any strategy."""

import pytest
import torch

from tests.generated.fits import fit
from tests.generated.rewrites import MIXINS

pytestmark = pytest.mark.usefixtures("in_tmp_path")

TABLE = torch.tensor([*range(40), 0.9999, torch.finfo(torch.float32).min], dtype=torch.float32)


class HasTable:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("table", TABLE.clone())

    def forward(self, x):
        assert torch.equal(self.table, TABLE)
        return super().forward(x)


class CountsCalls:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("calls", torch.zeros(()))

    def training_step(self, batch, batch_idx):
        self.calls += 1
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize(
    "p",
    [
        *({"strategy": name} for name in ("dfedsam", "econtrol", "fedecontrol", "modest", "dadao", "fedavg")),
        {"strategy": "gossip", "message_dtype": "bf16"},
        {"strategy": "fedavg", "float_buffers": "local"},
    ],
    ids=str,
)
def test_a_constant_buffer_is_not_rounded(p, monkeypatch):
    monkeypatch.setitem(MIXINS, "table", HasTable)
    run = fit(p | {"rewritten": "table", "max_epochs": 2, "precision": "32-true", "clients": 5}, records=False)
    assert torch.equal(run.weights["table"], TABLE)


@pytest.mark.parametrize("name", ["fedem", "fedftg"])
def test_reading_a_server_model_leaves_its_buffers_alone(name, monkeypatch):
    monkeypatch.setitem(MIXINS, "counts", CountsCalls)
    run = fit({"strategy": name, "rewritten": "counts", "max_epochs": 2}, records=False)
    assert run.weights["calls"].item() == pytest.approx(6)
