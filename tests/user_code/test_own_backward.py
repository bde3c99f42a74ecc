"""Steps that backpropagate by themselves, as adversarial training does, or through an earlier step."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, HeteroFLStrategy
from lightning_fed.callbacks import NeuralCollapseMonitor, SharpnessAware
from lightning_fed.data import ClientLoaders

DATA = torch.randn(4, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Plain(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 1)).double()

    def loss(self, x):
        return (self.net(x) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(module, strategy="auto", **options):
    data = DataLoader(DATA) if strategy == "auto" else ClientLoaders([DataLoader(DATA)] * 2)
    silent_trainer(strategy, max_epochs=2, **options).fit(module, data)
    return module.state_dict()


def count(recwarn, words):
    return sum(words in str(each.message) for each in recwarn)


class PerturbsInputs(Plain):
    def input_gradient(self, x):
        self.loss(x).backward()
        return x.grad

    def training_step(self, x):
        return self.loss(x + 0.1 * self.input_gradient(x.clone().requires_grad_()).sign())


class WithoutSideEffects(PerturbsInputs):
    def input_gradient(self, x):
        return torch.autograd.grad(self.loss(x), x)[0]


def with_sam(module, how, rho, **options):
    if how == "dfedsam":
        return fit(module, DFedSAMStrategy(rho=rho), **options)
    return fit(module, FedAvgStrategy() if how == "fedavg" else "auto", callbacks=[SharpnessAware(rho)], **options)


@pytest.mark.parametrize("how", ["alone", "fedavg", "dfedsam"])
def test_sams_second_pass_drops_the_steps_own_gradient(how):
    found, expected = (with_sam(make(), how, 0.1) for make in (PerturbsInputs, WithoutSideEffects))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("how", ["alone", "fedavg", "dfedsam"])
def test_later_minibatches_of_a_window_keep_it_as_in_lightning(how):
    found = with_sam(PerturbsInputs(), how, 1e-13, accumulate_grad_batches=2)
    torch.testing.assert_close(found, fit(PerturbsInputs(), accumulate_grad_batches=2), rtol=0, atol=1e-10)


class PerturbsWeights(Plain):
    def __init__(self, clear):
        super().__init__()
        self.clear = clear

    def training_step(self, x):
        self.clear(self)
        self.loss(x).backward()
        return self.loss(x + self.net[0].weight.grad.mean(dim=0))


CLEARS = {
    "module": lambda module: module.zero_grad(),
    "optimizer": lambda module: module.optimizers().zero_grad(),
    "assignment": lambda module: setattr(module.net[0].weight, "grad", None),
    "loop": lambda module: [each.grad.zero_() for each in module.parameters() if each.grad is not None],
    "nothing": lambda module: None,
}


@pytest.mark.parametrize("name", CLEARS)
def test_reading_an_uncleared_gradient_gets_a_warning(name, recwarn):
    found, expected = (fit(PerturbsWeights(CLEARS[name]), strategy) for strategy in (FedAvgStrategy(), "auto"))
    is_equal = torch.allclose(found["net.0.weight"], expected["net.0.weight"], rtol=0, atol=1e-10)
    assert is_equal == (name != "nothing") == (not count(recwarn, "these include the previous step's"))


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        context.save_for_backward(x)
        return 2 * x

    @staticmethod
    def backward(context, gradient):
        return 2 * gradient


class SumsLosses(Plain):
    def __init__(self, evaluate):
        super().__init__()
        self.automatic_optimization, self.evaluate, self.total = False, evaluate, torch.zeros((), dtype=torch.float64)

    def training_step(self, x, batch_idx):
        self.total += self.evaluate(self.loss, x)
        if batch_idx % 2:
            self.optimizers().zero_grad()
            self.manual_backward(self.total)
            self.optimizers().step()
            self.total = torch.zeros_like(self.total)


@pytest.mark.parametrize(
    "evaluate",
    [lambda loss, x: loss(x), lambda loss, x: Doubled.apply(loss(x)), lambda *a: checkpoint(*a, use_reentrant=False)],
    ids=["plain", "custom function", "checkpoint"],
)
def test_a_backward_pass_through_an_earlier_step_gets_a_warning(evaluate):
    with pytest.warns(UserWarning, match="backward pass has reached 'total', which an earlier step computed"):
        fit(SumsLosses(evaluate), FedAvgStrategy())


def test_stored_results_get_no_warning_and_spent_ones_stay_detached(recwarn):
    class Stores(Plain):
        total, last, unused = 0, None, None

        def training_step(self, x):
            if self.last is not None:
                seen.append((self.last.requires_grad, self.total.requires_grad))
                x = x + self.unused.detach().mean()
            self.last, self.unused = Doubled.apply(self.loss(x)), self.net[0](x).tanh()
            self.total = self.total + self.last
            return self.last

    seen = []
    fit(Stores(), FedAvgStrategy())
    assert {*seen} == {(False, False)} and not count(recwarn, "backward pass has reached")


def test_a_stored_activation_keeps_the_gradient_that_it_retains():
    class Scales(Plain):
        hidden = None

        def training_step(self, x):
            factor = 1 if self.hidden is None else 1 + self.hidden.grad.norm().tanh()
            self.hidden = self.net[0](x)
            self.hidden.retain_grad()
            return factor * (self.net[1:](self.hidden) - 1).square().mean()

    torch.testing.assert_close(fit(Scales(), FedAvgStrategy()), fit(Scales()), rtol=0, atol=1e-12)


class Attacked(Plain):
    """Freezes the network while it perturbs the inputs."""

    def __init__(self, freezes):
        super().__init__()
        self.freezes, self.net[2] = freezes, nn.Linear(3, 2).double()

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch):
        x, y = batch[0].clone().requires_grad_(), batch[1]
        frozen = [each for each in self.parameters() if self.freezes and each.is_leaf and each.requires_grad]
        for each in frozen:
            each.requires_grad = False
        with torch.enable_grad():
            (gradient,) = torch.autograd.grad(nn.functional.cross_entropy(self(x), y), x)
        for each in frozen:
            each.requires_grad = True
        return nn.functional.cross_entropy(self(batch[0] + 0.1 * gradient.sign()), y)


@pytest.mark.parametrize("by_monitor", [False, True])
def test_an_extra_pass_that_ends_within_an_attack_leaves_no_layer_frozen(by_monitor):
    data, modules = DataLoader(TensorDataset(DATA, torch.arange(4) % 2), 2), [Attacked(True), Attacked(False)]
    for module in modules:
        if by_monitor:
            silent_trainer("auto", max_epochs=2, callbacks=[NeuralCollapseMonitor(plots=False)]).fit(module, data)
        else:
            silent_trainer(HeteroFLStrategy(), max_epochs=2).fit(module, ClientLoaders([data] * 3))
        assert all(each.requires_grad for each in module.parameters())
    torch.testing.assert_close(*(module.state_dict() for module in modules), rtol=0, atol=1e-10)
