"""What no client changes must stay exactly as it is, under any strategy."""

import pytest
import torch

from lightning_fed.modules.losses.mesa import MESA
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
        self.steps = self.reads = 0

    def training_step(self, batch, batch_idx):
        self.calls += 1
        self.reads += 1
        self.steps += self.training
        assert self.reads == self.steps or not self.training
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


@pytest.mark.parametrize("name", ["fedavg", "diloco", "modest", "fedbuff", "ifca", "heterofl"])
@pytest.mark.parametrize("seed", [15, 44])
def test_a_server_does_not_round_a_constant_buffer_in_float64(name, seed):
    run = fit({"strategy": name, "causal_mask": True, "clients": 5, "unequal": seed}, records=False)
    assert run.weights["indices"].tolist() == [*range(1, 9)]


class WritesIndices:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("indices", torch.zeros(40))

    def training_step(self, batch, batch_idx):
        self.indices.copy_(torch.arange(40) + self.current_epoch)
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("name", ["fedavg", "diloco", "modest", "gossip", "ifca"])
@pytest.mark.parametrize("seed", [15, 44])
def test_indices_that_all_clients_write_alike_stay_whole_in_float64(name, seed, monkeypatch):
    monkeypatch.setitem(MIXINS, "indices", WritesIndices)
    run = fit({"strategy": name, "rewritten": "indices", "clients": 5, "unequal": seed, "max_epochs": 2}, records=False)
    assert run.weights["indices"].tolist() == [*range(1, 41)]


@pytest.mark.parametrize("name", ["fedem", "fedftg", "heterofl"])
def test_reading_a_server_model_changes_no_state(name, monkeypatch):
    monkeypatch.setitem(MIXINS, "counts", CountsCalls)
    run = fit({"strategy": name, "rewritten": "counts", "max_epochs": 2}, records=False)
    assert run.weights["calls"].item() == pytest.approx(6)


class HasPadding:
    def __init__(self, *args):
        super().__init__(*args)
        self.net.tokens = torch.nn.Embedding(2, 6, padding_idx=0)

    def forward(self, x):
        assert not self.net.tokens.weight[0].any()
        return super().forward(x + self.net.tokens((x[:, 0] > 0).long()))


def test_padding_is_zero_in_all_clusters(monkeypatch):
    monkeypatch.setitem(MIXINS, "padding", HasPadding)
    assert not fit({"strategy": "ifca", "rewritten": "padding"}, records=False).weights["net.tokens.weight"][0].any()


class Diffuses:
    """Random gradients that add up to zero, so that the mean of these weights stays 2.5."""

    def __init__(self, *args):
        super().__init__(*args)
        self.walk = torch.nn.Parameter(torch.linspace(1, 4, 4000))

    def training_step(self, batch, batch_idx):
        noise = torch.randn(4000, dtype=torch.float32)
        return super().training_step(batch, batch_idx) + 0.3 * (self.walk * (noise - noise.mean())).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.parametrize(
    "p",
    [
        *({"strategy": name} for name in ("dfedsam", "dsgt", "choco", "fedhyper-cl")),
        {"strategy": "fedavg", "weight_rule": "FedCE"},
    ],
    ids=str,
)
def test_averaging_in_bfloat16_does_not_inflate_the_weights(p, monkeypatch):
    monkeypatch.setitem(MIXINS, "walk", Diffuses)
    run = fit(p | {"rewritten": "walk", "clients": 6, "precision": "bf16-true"}, records=False)
    assert run.weights["walk"].double().mean().item() == pytest.approx(2.5, rel=5e-4)


def test_the_average_of_mesa_moves_in_bfloat16():
    net, x = torch.nn.Linear(1, 2, bias=False).bfloat16(), torch.ones(1, 1).bfloat16()
    loss = MESA(net, decay=0.999)
    for value in (1.0, 2.0):
        net.weight.data.fill_(value)
        loss(net(x), torch.tensor([0]), x)
    assert loss.average.tolist() == pytest.approx([1.001] * 2)
