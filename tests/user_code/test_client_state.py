"""A client's weights do not depend on who else is on its rank, whatever modules and optimizers keep between steps."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from clients_apart import BATCH, Apart, assert_apart, row_beside
from federations import silent_trainer
from module_zoo import FEATURES, MODULES, Net, Normed, Teacher
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, GossipStrategy, MoDeSTStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.clients.rows import Rows


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_what_a_module_keeps_is_each_clients_own(module: type[Net]) -> None:
    assert_apart(module)


class LateTarget(Teacher):
    """A target network that is renewed now and then, in a way that torch does not count."""

    def follow(self) -> None:
        if self.global_step % 20 == 0 and self.global_step:
            for target, parameter in zip(self.teacher.parameters(), self.net.parameters()):
                target.data.copy_(parameter.data)


class LateMemory(Net):
    """A part of the module has an attribute that is new in the fourth round."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        layer: Any = self.net[0]
        x = batch[0] + getattr(layer, "memory", 0.0)
        if self.global_step >= 20:
            layer.memory = 0.1 * batch[0].mean(dim=0)
        return super().training_step([x, batch[1]], batch_idx)


@pytest.mark.parametrize("module", [LateTarget, LateMemory])
def test_what_changes_late_for_the_first_time_is_each_clients_own(module: type[Net]) -> None:
    assert_apart(module, rounds=5)


def test_a_client_that_is_restarted_has_nothing_of_its_own() -> None:
    strategy = Apart(num_clients=2)
    data = FederatedDataset(TensorDataset(torch.randn(16, FEATURES), torch.randn(16, 1)), [range(8), range(8, 16)])
    silent_trainer(strategy, max_epochs=1).fit(Teacher(), DataLoader(data, BATCH))
    assert strategy.bank.own.state_of(0) and strategy.bank.own.state_of(1)
    strategy.bank.forget(1)
    assert strategy.bank.own.state_of(0) and not strategy.bank.own.state_of(1)


@pytest.mark.parametrize("float_buffers", ["mix", "local"])
def test_spectral_norm_trains_under_modest(float_buffers: Any) -> None:
    strategy = MoDeSTStrategy(num_clients=2, sample_size=2, float_buffers=float_buffers)
    data = FederatedDataset(TensorDataset(torch.randn(16, FEATURES), torch.randn(16, 1)), [range(8), range(8, 16)])
    module = Normed()
    silent_trainer(strategy, max_epochs=3).fit(module, DataLoader(data, BATCH))
    assert float(torch.linalg.matrix_norm(module.eval().net[0].weight, 2)) == pytest.approx(1.0, abs=1e-3)


class Directions(Net):
    """A codebook of unit vectors, which follow the data; and a matrix that never changes."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("codes", nn.functional.normalize(torch.randn(3, FEATURES)))
        self.register_buffer("axes", torch.eye(FEATURES))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        torch.testing.assert_close(self.codes.norm(dim=1), torch.ones(3), rtol=0, atol=2e-3)
        near = (batch[0] @ self.codes.T).argmax(dim=1)
        for code in near.unique():
            self.codes[code] = nn.functional.normalize(self.codes[code] + batch[0][near == code].mean(dim=0), dim=0)
        return super().training_step(batch, batch_idx) + self(self.codes[near]).square().mean()


@pytest.mark.parametrize("strategy", [FedAvgStrategy, GossipStrategy])
def test_the_mean_of_unit_vectors_is_made_one(strategy: Any) -> None:
    draw = torch.Generator().manual_seed(0)
    data = FederatedDataset(
        TensorDataset(torch.randn(32, FEATURES, generator=draw), torch.zeros(32, 1)), [range(16), range(16, 32)]
    )
    module, federation = Directions(), strategy(num_clients=2, rounds_per_epoch=2)
    silent_trainer(federation, max_epochs=3).fit(module, DataLoader(data, BATCH))
    torch.testing.assert_close(module.codes.norm(dim=1), torch.ones(3), rtol=0, atol=1e-5)
    assert torch.equal(module.axes, torch.eye(FEATURES))


@pytest.mark.parametrize("dim", [0, 1, 2])
def test_unit_vectors_may_lie_along_any_dimension(dim):
    class Queues(Directions):
        def __init__(self):
            super().__init__()
            self.register_buffer("queue", nn.functional.normalize(torch.randn(2, 3, 4), dim=dim))

        def training_step(self, batch, batch_idx):
            self.queue.copy_(nn.functional.normalize(torch.randn(2, 3, 4), dim=dim))
            return super().training_step(batch, batch_idx)

    data = DataLoader(TensorDataset(torch.randn(32, FEATURES), torch.zeros(32, 1)), BATCH)
    silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2).fit(module := Queues(), data)
    assert (module.queue.norm(dim=dim) - 1).abs().max() < 2e-3


@pytest.mark.parametrize("float_buffers", ["mix", "local"])
def test_a_covariance_that_starts_as_the_identity_is_not_normalized(float_buffers):
    seen = []

    class Whitening(Directions):
        def training_step(self, batch, batch_idx):
            self.axes *= 2
            return super().training_step(batch, batch_idx)

        def validation_step(self, batch, batch_idx):
            seen.append(self.axes[0, 0].item())

    data = TensorDataset(torch.ones(4, FEATURES), torch.zeros(4, 1))
    strategy = GossipStrategy(num_clients=2, local_steps=2, rounds_per_epoch=1, float_buffers=float_buffers)
    trainer = silent_trainer(strategy, max_epochs=1, val_check_interval=1, num_sanity_val_steps=0)
    trainer.fit(Whitening(), DataLoader(data), DataLoader(data, 4))
    assert seen == [2, 4]


# ------------------------------------------------------------------------------------------------------- optimizers

OF_TORCH = {
    name: kind
    for name, kind in vars(torch.optim).items()
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer) and name not in ("Optimizer", "SparseAdam")
}


@pytest.mark.parametrize("name", OF_TORCH)
def test_what_an_optimizer_keeps_is_each_clients_own(name: str) -> None:
    kind = OF_TORCH[name]
    settings = {} if name in ("Adafactor", "Adadelta") else {"lr": 0.01}
    if name == "Muon":  # for matrices alone
        assert_apart(lambda: Net(lambda parameters: kind([p for p in parameters if p.dim() == 2], **settings)))
        return
    assert_apart(lambda: Net(lambda parameters: kind(parameters, **settings)))


# Optimizers that fail in plain Lightning with this module too, and the error of each.
SECOND_DERIVATIVES = RuntimeError, "does not require grad"  # they need backward(create_graph=True)
WHOLE_MODULE = AttributeError, "has no attribute '(named_)?parameters'"  # they take a module, not its parameters
UNUSABLE = {
    "adahessian": SECOND_DERIVATIVES,
    "sophiah": SECOND_DERIVATIVES,
    "adalomo": WHOLE_MODULE,
    "adammini": WHOLE_MODULE,
    "lomo": WHOLE_MODULE,
    "bsam": (TypeError, "num_data"),
    "demo": ((ImportError, ValueError), "einops|process group"),
    "distributedmuon": (ValueError, "process group"),
}


def assert_apart_unless_unusable(name: str, make: Any) -> None:
    if name not in UNUSABLE:
        assert_apart(lambda: Net(make))
        return
    (error, message), x = UNUSABLE[name], torch.randn(BATCH, FEATURES)
    with pytest.raises(error, match=message):
        silent_trainer("auto", max_epochs=1).fit(Net(make), DataLoader(TensorDataset(x, x[:, :1]), BATCH))


def of_timm() -> list[str]:
    import timm.optim

    return timm.optim.list_optimizers(exclude_filters=["*lookahead*", "fused*", "bnb*"])


@pytest.mark.integration
@pytest.mark.parametrize("name", of_timm())
def test_timms_optimizers_keep_what_is_each_clients_own(name: str) -> None:
    import timm.optim

    def make(parameters: Any) -> Any:
        return timm.optim.create_optimizer_v2(parameters, opt=name, lr=0.01)

    assert_apart_unless_unusable(name, make)


def of_pytorch_optimizer() -> list[str]:
    import pytorch_optimizer

    return sorted(pytorch_optimizer.get_supported_optimizers())


@pytest.mark.integration
@pytest.mark.parametrize("name", of_pytorch_optimizer())
def test_what_other_optimizers_keep_is_each_clients_own(name: str) -> None:
    import pytorch_optimizer

    def make(parameters: Any) -> Any:
        matrices, vectors = ([p for p in parameters if p.dim() == dim] for dim in (2, 1))
        if "muon" in name or name == "adago":
            parameters = [{"params": matrices, "use_muon": True}, {"params": vectors, "use_muon": False}]
        elif name == "spectralsphere":
            parameters = matrices
        settings = {"num_iterations": 100} if name == "ranger21" else {}
        return pytorch_optimizer.load_optimizer(name)(parameters, lr=0.01, **settings)

    if name in ("magma", "sara"):  # which keep some of their state in attributes
        with pytest.raises(ValueError, match=r"keeps tensors in `_.*`, outside of its `state`"):
            row_beside(lambda: Net(make), 1.0)
    elif name == "splus" or name.startswith("schedulefree"):
        with pytest.raises(ValueError, match=r"uses different weights for training and evaluation"):
            row_beside(lambda: Net(make), 1.0)
    else:
        assert_apart_unless_unusable(name, make)


class LearnsItsRate(torch.optim.SGD):
    """Like Prodigy: the step size is in the parameter groups, from the start on."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=1.0)
        for group in self.param_groups:
            group["d"] = 1e-3

    def step(self, closure: Any = None) -> Any:
        with torch.enable_grad():
            loss = closure()
        for group in self.param_groups:
            steepest = max(float(parameter.grad.abs().max()) for parameter in group["params"])
            group["d"] = max(group["d"], 0.01 * min(steepest, 1.0))
            for parameter in group["params"]:
                parameter.data.add_(parameter.grad, alpha=-group["d"])
        return loss


def test_a_learned_step_size_is_each_clients_own() -> None:
    assert_apart(lambda: Net(LearnsItsRate))


@pytest.mark.parametrize("offset", [4, 1], ids=["aligned", "misaligned"])
def test_a_transposed_weight_reaches_its_row(offset: int) -> None:
    weight = torch.nn.Parameter(torch.arange(4.0).view(2, 2))
    rows = Rows([torch.zeros(offset), weight], 2)
    rows.bind_row(0)
    rows.align()
    weight.data = weight.data.t()
    rows.take_over()
    assert rows.matrix[:, offset:].tolist() == [[0, 2, 1, 3], [0, 1, 2, 3]]
