"""Sparse gradients, and parameters that are not simply contiguous numbers of one type."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import (
    DFedSAMStrategy,
    DProxSGTStrategy,
    EControlStrategy,
    FedAvgStrategy,
    GossipStrategy,
    ScaffoldStrategy,
)
from lightning_fed.callbacks import Grokfast, OrthogonalGradient, SharpnessAware
from lightning_fed.compression import TopK
from lightning_fed.federation.launch.parent_script import PARENT_VARIABLE
from lightning_fed.proximal import L1Norm
from lightning_fed.testing.ranks import on_ranks

WORDS, LENGTH, CLASSES = 20, 5, 3


class Texts(pl.LightningModule):
    """Classifies short texts; some words are in none of them."""

    def __init__(self, sparse: bool = True, optimizer: Callable[..., Any] = torch.optim.SGD) -> None:
        super().__init__()
        self.net: nn.Module = nn.EmbeddingBag(WORDS, CLASSES, sparse=sparse)
        self.optimizer = optimizer

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        return self.optimizer(self.parameters(), lr=0.1)


class OneHot(Texts):
    """The same texts as pictures ``[B, 1, 5, 20]``."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        pictures = nn.functional.one_hot(batch[0], WORDS).float()[:, None]
        return nn.functional.cross_entropy(self.net(pictures), batch[1])


class ChannelsLast(OneHot):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Conv2d(1, 4, 3), nn.Conv2d(4, 2, 3), nn.Flatten(), nn.Linear(32, CLASSES))
        self.net.to(memory_format=torch.channels_last)


class Transposed(OneHot):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(LENGTH * WORDS, CLASSES))
        self.net[1].weight = nn.Parameter(0.1 * torch.randn(LENGTH * WORDS, CLASSES).T)


class Lazy(OneHot):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.LazyLinear(CLASSES))

    def configure_model(self) -> None:
        self.net(torch.zeros(1, 1, LENGTH, WORDS))


def trained(make: Callable[[], pl.LightningModule], strategy: Any = "auto", **settings: Any) -> Tensor:
    """The weights after two epochs."""
    draw = torch.Generator().manual_seed(0)
    words = torch.randint(WORDS - 3, (24, LENGTH), generator=draw)
    torch.manual_seed(0)
    module = make()
    trainer = silent_trainer(strategy, max_epochs=2, **settings)
    trainer.fit(module, DataLoader(TensorDataset(words, words[:, 0] % CLASSES), 4))
    return torch.cat([parameter.detach().flatten() for parameter in module.parameters()])


@pytest.mark.parametrize("strategy", [FedAvgStrategy, GossipStrategy])
@pytest.mark.parametrize(
    "make",
    [Texts, lambda: Texts(optimizer=torch.optim.SparseAdam), ChannelsLast, Transposed, Lazy],
    ids=["sparse", "sparse_adam", "channels_last", "transposed", "lazy"],
)
def test_a_single_client_trains_like_plain_lightning(make: Callable[[], Texts], strategy: Any) -> None:
    torch.testing.assert_close(
        trained(make, strategy(num_clients=1, optimizer_state="keep")), trained(make), rtol=0, atol=1e-6
    )


LOOKS_AT_GRADIENTS: dict[str, Callable[[], dict[str, Any]]] = {
    "FedProx": lambda: {"strategy": FedAvgStrategy(num_clients=3, mu=0.1)},
    "SCAFFOLD": lambda: {"strategy": ScaffoldStrategy(num_clients=3)},
    "DFedSAM": lambda: {"strategy": DFedSAMStrategy(num_clients=3)},
    "EControl": lambda: {"strategy": EControlStrategy(TopK(0.5), num_clients=3)},
    "DProxSGT": lambda: {"strategy": DProxSGTStrategy(num_clients=3, proximal=L1Norm(0.01))},
    "SharpnessAware": lambda: {"callbacks": [SharpnessAware()]},
    "Grokfast": lambda: {"callbacks": [Grokfast()]},
    "OrthogonalGradient": lambda: {"callbacks": [OrthogonalGradient()]},
    "in a federation": lambda: {
        "strategy": FedAvgStrategy(num_clients=3),
        "callbacks": [SharpnessAware(), OrthogonalGradient(), Grokfast()],
    },
}


@pytest.mark.parametrize("name", LOOKS_AT_GRADIENTS)
def test_sparse_gradients_are_as_good_as_others_or_refused(name: str) -> None:
    settings = LOOKS_AT_GRADIENTS[name]
    sparse, dense = trained(Texts, **settings()), trained(lambda: Texts(sparse=False), **settings())
    torch.testing.assert_close(sparse, dense, rtol=0, atol=1e-6)
    assert not torch.equal(sparse, trained(Texts))
    if name == "DFedSAM":  # whose gradients stay sparse
        with_adam = partial(Texts, optimizer=torch.optim.SparseAdam)
        plain = trained(with_adam, strategy=DFedSAMStrategy(num_clients=3, rho=0))
        torch.testing.assert_close(trained(with_adam, strategy=DFedSAMStrategy(num_clients=3, rho=1e-7)), plain)
        assert not torch.equal(trained(with_adam, **settings()), plain)
        return
    with pytest.raises(ValueError, match=r"SparseAdam (requires sparse gradients|makes wrong)|diverge with SparseAdam"):
        trained(lambda: Texts(optimizer=torch.optim.SparseAdam), **settings())


@pytest.mark.integration
def test_replicas_of_a_client_average_sparse_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PARENT_VARIABLE, "1")  # as in a script that has trained on several ranks before

    def replicas(sparse: bool) -> list[float]:
        return trained(lambda: Texts(sparse), FedAvgStrategy(num_clients=1, ranks_per_client=2), devices=2).tolist()

    sparse, dense = on_ranks(2, lambda: [replicas(True), replicas(False)])[0]
    assert sparse == dense


class ByHand(Texts):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        self.optimizers().zero_grad()
        super().training_step(batch, batch_idx).backward()
        self.optimizers().step()


def test_a_module_may_backpropagate_by_itself() -> None:
    by_hand, by_lightning = (trained(make, FedAvgStrategy(num_clients=3, mu=0.1)) for make in (ByHand, Texts))
    torch.testing.assert_close(by_hand, by_lightning, rtol=0, atol=1e-6)


class Waves(Texts):
    """A complex parameter beside a real one."""

    def __init__(self) -> None:
        super().__init__()
        self.phase = nn.Parameter(torch.ones(CLASSES, dtype=torch.complex64))


def test_complex_parameters_are_refused_by_name() -> None:
    with pytest.raises(ValueError, match=r"'phase' .*complex64.*view_as_complex"):
        trained(Waves, FedAvgStrategy(num_clients=3))


@pytest.mark.parametrize("clients_per_step", [1, 2])
def test_a_channels_last_module_computes_in_that_format_and_keeps_it(clients_per_step):
    def check(layer, inputs, output):
        assert output.stride(1) == 1

    module, strategy = ChannelsLast(), FedAvgStrategy(num_clients=2, clients_per_step=clients_per_step)
    before = [parameter.stride() for parameter in module.parameters()]
    for layer in module.net[:2]:
        layer.register_forward_hook(check)
    trained(lambda: module, strategy)
    assert clients_per_step == 1 or strategy.fit.joint_step._vectorized._is_tried
    assert [parameter.stride() for parameter in module.parameters()] == before
    assert not any(layer._forward_pre_hooks for layer in module.modules())
