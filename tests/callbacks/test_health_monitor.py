"""Each sign of trouble against a network in which it is known."""

from __future__ import annotations

import math
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import GossipStrategy
from lightning_fed.callbacks import HealthMonitor


class Linear(pl.LightningModule):
    """Two classes without a bias: of the one-hot inputs, the logits are columns of the weight."""

    def __init__(self, weight: list[list[float]], dtype: torch.dtype = torch.float32, lr: float = 0.0) -> None:
        super().__init__()
        self.layer = nn.Linear(2, 2, bias=False, dtype=dtype)
        self.layer.weight.data = torch.tensor(weight, dtype=dtype)
        self.lr = lr

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.layer(batch[0].to(self.layer.weight)), batch[1])

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=self.lr)


def measured(module: pl.LightningModule, monitor: HealthMonitor | None = None, **settings: Any) -> dict[str, float]:
    """The last values after one epoch of two one-hot samples, one of each class, in one batch."""
    monitor = monitor or HealthMonitor()
    data = TensorDataset(torch.eye(2), torch.arange(2))
    silent_trainer("auto", max_epochs=1, callbacks=[monitor], **settings).fit(module, DataLoader(data, 2))
    return {name: points[-1][1] for name, points in monitor.curves.items()}


@pytest.mark.parametrize(
    ("dtype", "gap"), [(torch.float64, 36.8), (torch.float32, 16.7), (torch.float16, 7.7), (torch.bfloat16, 5.6)]
)
def test_softmax_collapses_at_the_gap_of_the_dtype(dtype: torch.dtype, gap: float) -> None:
    assert measured(Linear([[gap, 0], [0, gap]], dtype))["softmax_collapse"] == 1
    assert measured(Linear([[gap, 0], [0, 0.97 * gap]], dtype))["softmax_collapse"] == 0.5


def test_a_descent_that_only_scales_and_one_that_turns() -> None:
    scaling = measured(Linear([[1, -1], [-1, 1]]))
    assert scaling["radial"] == pytest.approx(1, abs=1e-6) and scaling["logit_norm"] == pytest.approx(math.sqrt(2))
    assert measured(Linear([[1, 1], [1, 1]]))["radial"] == pytest.approx(0, abs=1e-6)
    assert math.isnan(measured(Linear([[0, 0], [0, 0]]))["radial"])


@pytest.mark.parametrize("accumulate", [1, 4])
def test_the_update_is_that_of_the_last_step(accumulate: int) -> None:
    # Both classes have probability 1/2, so that each entry of the gradient is 1/4 or -1/4, and its norm 1/2.
    found = measured(Linear([[3, 3], [3, 3]], lr=0.6), accumulate_grad_batches=accumulate)
    assert found["update_ratio"] == pytest.approx(0.6 / 2 / accumulate / 6, rel=1e-5)


class Attentive(Linear):
    """Attends to the sample itself, with scores that are known."""

    def __init__(self, fused: bool) -> None:
        super().__init__([[1, 0], [0, 1]])
        self.fused = fused

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        q = 3 * batch[0][:, None, None]  # [batch, heads, tokens, 2]
        if self.fused:
            attended = nn.functional.scaled_dot_product_attention(q, q, q)
        else:
            attended = (q @ q.mT / math.sqrt(2)).softmax(dim=-1) @ q
        return super().training_step([attended.flatten(1), batch[1]], batch_idx)


@pytest.mark.parametrize("fused", [True, False])
def test_the_largest_attention_logit_whoever_computes_it(fused: bool) -> None:
    assert measured(Attentive(fused))["attention_logit"] == pytest.approx(9 / math.sqrt(2))
    assert "attention_logit" not in measured(Linear([[1, 0], [0, 1]]))


def test_the_classifier_is_found_or_named() -> None:
    found, named = (HealthMonitor(head, num_batches=1, batch_size=60, prefix=str(head)) for head in (None, "net.0"))
    module = Classifier()
    silent_trainer("auto", callbacks=[found, named]).fit(module, *loaders(samples(60)))
    inputs = samples(60).tensors[0]
    for monitor, layers in ((found, module.net.eval()), (named, module.net[0])):
        assert monitor.curves["logit_norm"][-1][1] == pytest.approx(layers(inputs).norm(dim=1).mean().item())


def test_a_head_that_the_loss_does_not_depend_on_is_refused() -> None:
    module = Linear([[1, 0], [0, 1]])
    module.unused = nn.Linear(2, 2)
    with pytest.raises(ValueError, match=r"loss of Linear does not depend on unused.*head="):
        measured(module, HealthMonitor(head="unused"))


def test_a_federation_has_no_update_of_its_own() -> None:
    monitor = HealthMonitor()
    silent_trainer(GossipStrategy(num_clients=4), callbacks=[monitor]).fit(Classifier(), *loaders(clients(4)))
    assert monitor.curves.keys() == {"softmax_collapse", "radial", "logit_norm"}
