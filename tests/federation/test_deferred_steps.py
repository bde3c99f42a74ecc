"""Manual optimization under strategies that exchange gradients equals automatic optimization, or raises."""

from functools import partial

import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from lightning.pytorch import Callback
from torch.optim import SGD
from torch.optim.lr_scheduler import StepLR

from lightning_fed import BEERStrategy, DSGTStrategy, EControlStrategy
from lightning_fed.callbacks import Grokfast
from lightning_fed.federation.steps.rules import Proximal


class Automatic(FastClassifier):
    def configure_optimizers(self):
        optimizer = SGD(self.parameters(), lr=0.1, momentum=0.9)
        return [optimizer], [{"scheduler": StepLR(optimizer, 1, 0.8), "interval": "step"}]


class Manual(FastClassifier):
    """One optimizer for the last layer, and one for the others."""

    def __init__(self, after_first_step=lambda self, batch: None):
        super().__init__()
        self.automatic_optimization, self.after_first_step = False, after_first_step

    def training_step(self, batch, batch_idx):
        body, head = self.optimizers()
        self.manual_backward(loss := super().training_step(batch, batch_idx))
        body.step()
        self.after_first_step(self, batch)
        head.optimizer.step()
        self.log("loss", loss)
        self.zero_grad(set_to_none=False)
        for scheduler in self.lr_schedulers():
            scheduler.step()

    def configure_optimizers(self):
        optimizers = [SGD(part.parameters(), lr=0.1, momentum=0.9) for part in (self.net[:4], self.net[4])]
        return optimizers, [StepLR(optimizer, 1, 0.8) for optimizer in optimizers]


def fit(make, strategy=EControlStrategy, **settings):
    torch.manual_seed(0)
    silent_trainer(strategy(num_clients=4, seed=0), max_epochs=2, **settings).fit(
        module := make(), *loaders(clients(4))
    )
    return module.state_dict()


@pytest.mark.filterwarnings("error:Detected call of", "ignore:The lr scheduler dict")
@pytest.mark.parametrize(
    "strategy",
    [
        EControlStrategy,
        DSGTStrategy,
        BEERStrategy,
        partial(EControlStrategy, local_rule=Proximal(0.1, lambda: torch.tensor(0.0))),
    ],
)
def test_it_equals_automatic_optimization(strategy):
    torch.testing.assert_close(fit(Manual, strategy), fit(Automatic, strategy), rtol=0, atol=1e-6)


class OneOptimizer(Automatic):
    automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()
        self.lr_schedulers().step()


class Clips(OneOptimizer):
    def on_before_optimizer_step(self, optimizer):
        torch.nn.utils.clip_grad_norm_(self.parameters(), 0.1)


class Clipping(Callback):
    def on_before_optimizer_step(self, trainer, module, optimizer):
        torch.nn.utils.clip_grad_norm_(module.parameters(), 0.1)


def test_a_hook_that_changes_places_with_grokfast_gets_a_warning():
    with pytest.warns(UserWarning, match="Clips.on_before_optimizer_step runs before Grokfast"):
        fit(Clips, callbacks=[Grokfast()])
    with pytest.warns(UserWarning, match="Clipping.on_before_optimizer_step runs before Grokfast"):
        fit(OneOptimizer, callbacks=[Grokfast(), Clipping()])


def test_a_hook_that_keeps_its_place_gets_none(recwarn):
    fit(OneOptimizer, callbacks=[Clipping(), Grokfast()])
    fit(Clips)
    assert not [each for each in recwarn if "runs before" in str(each.message)]


def test_grokfast_filters_the_exchanged_gradient():
    manual, automatic = (fit(each, callbacks=[Grokfast(alpha=0.8, lamb=0.5)]) for each in (OneOptimizer, Automatic))
    torch.testing.assert_close(manual, automatic, rtol=0, atol=1e-6)


def test_weights_that_are_not_stepped_yet_may_be_read():
    reading = partial(Manual, lambda self, batch: self.net[4].weight.norm() + torch.zeros_like(self.net[0].weight))
    torch.testing.assert_close(fit(reading), fit(Manual), rtol=0, atol=0)


@pytest.mark.parametrize(
    "use",
    [
        lambda self, batch: self(batch[0]),
        lambda self, batch: self.net[0].weight.data.clamp_(-1, 1),
        lambda self, batch: self.net[0].weight.detach()[3, 2].item(),
    ],
)
def test_a_use_of_the_new_weights_is_an_error(use):
    with pytest.raises(ValueError, match=r"Manual.training_step uses net.0.\w+ after optimizer.step\(\), but EControl"):
        fit(partial(Manual, use))


def test_a_second_step_is_an_error():
    with pytest.raises(ValueError, match="has stepped one twice"):
        fit(partial(Manual, lambda self, batch: self.optimizers()[0].step()))
