"""Hooks of a client with several ranks: their writes reach the clients, and partial values get a warning."""

import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy

CODE = {
    "weight.norm().item()": "A norm",
    "float(weight.sum())": "A norm",
    "weight[3].zero_()": "A write",
    "weight[:2] *= 2": "A write",
    "weight.view(-1)[7] = 0": "A write",
    "weight.data = 2 * weight.data": "An assignment",
    "weight.norm().full_tensor().item()": None,
    "weight[3, 1].item()": None,
    "weight[:, 0].mul_(2)": None,
    "weight.data *= 0.5": None,
    "weight.clamp_(-0.1, 0.1)": None,
}


class Reads(LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.heard = torch.nn.Linear(2, 4), {}

    def training_step(self, x, batch_idx):
        return self.net(x).square().mean()

    @torch.no_grad()
    def on_train_end(self):
        for code in CODE:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                exec(code, {"weight": self.net.weight})
            self.heard[code] = [text for each in caught if "shard_client=False" in (text := str(each.message))]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def fit():
    warnings.filterwarnings("error", ".*sharded tensor")
    strategy, module = FedAvgStrategy(num_clients=2, ranks_per_client=2, shard_client=True), Reads()
    silent_trainer(strategy, 2, max_epochs=2, gradient_clip_val=0.1).fit(module, DataLoader(torch.ones(16, 2), 2))
    return module.heard, "data" in vars(torch.distributed.tensor.DTensor)


@pytest.mark.integration
def test_partial_reads_and_lost_writes_get_a_warning():
    for heard, is_patched in run_ranks(2, fit):
        assert not is_patched
        for code, words in CODE.items():
            assert heard[code] and all(text.startswith(words) for text in heard[code]) if words else not heard[code], (
                code
            )


def weights_after_loading(hook):
    torch.manual_seed(0)
    module, loads = Reads(), LambdaCallback(**{hook: lambda trainer, module: module.net.bias.data.fill_(3)})
    module.on_train_end = lambda: None
    strategy = FedAvgStrategy(num_clients=2, ranks_per_client=2, shard_client=True)
    silent_trainer(strategy, 2, max_epochs=1, callbacks=[loads]).fit(module, DataLoader(torch.ones(16, 2), 2))
    return module.net.bias.tolist()


@pytest.mark.integration
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start", "on_train_epoch_start"])
def test_clients_start_from_what_a_hook_has_written(hook):
    for bias in run_ranks(2, weights_after_loading, hook):
        assert bias == pytest.approx([3] * 4, abs=0.01)


def warnings_of_gradient_hook(hook, shard_client):
    module = type("Clips", (Reads,), {hook: lambda *_: None, "on_train_end": lambda _: None})()
    strategy = FedAvgStrategy(num_clients=2, ranks_per_client=2, shard_client=shard_client)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(strategy, 2, max_epochs=1).fit(module, DataLoader(torch.ones(8, 2), 2))
    return sum("the gradient of one rank's samples" in str(each.message) for each in caught)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("hook", "shard_client", "count"),
    [("on_after_backward", False, 1), ("on_after_backward", True, 0), ("on_before_optimizer_step", False, 0)],
)
def test_a_hook_that_precedes_the_average_over_ranks_gets_a_warning(hook, shard_client, count):
    assert run_ranks(2, warnings_of_gradient_hook, hook, shard_client)[0] == count


def warnings_of_early_tensor_hook():
    module, strategy = Reads(), FedAvgStrategy(num_clients=1, ranks_per_client=2, shard_client=True)
    module.net.bias.register_hook(torch.zeros_like)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(strategy, 2, max_epochs=1).fit(module, DataLoader(torch.ones(4, 2), 2))
    return sum("A gradient hook on 'net.bias' is never called" in str(each.message) for each in caught)


@pytest.mark.integration
def test_a_tensor_hook_from_before_the_fit_gets_a_warning():
    assert all(run_ranks(2, warnings_of_early_tensor_hook))


def weights_from_minibatch_means(ranks, shard_client):
    class Centers(Reads):
        def training_step(self, x, batch_idx):
            return ((y := self.net(x)) * self.trainer.strategy.minibatch_mean(y)).square().mean()

        def on_train_end(self):
            pass

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    torch.manual_seed(0)
    module, strategy = Centers(), FedAvgStrategy(num_clients=1, ranks_per_client=ranks, shard_client=shard_client)
    silent_trainer(strategy, ranks, max_epochs=1).fit(module, DataLoader(torch.randn(3, 2), 4 // ranks))
    return module.net.weight.tolist()


@pytest.mark.integration
@pytest.mark.parametrize("shard_client", [False, True])
def test_the_mean_of_an_unevenly_shared_minibatch_has_its_gradient(shard_client):
    found = run_ranks(2, weights_from_minibatch_means, 2, shard_client)[0]
    torch.testing.assert_close(found, weights_from_minibatch_means(1, False), rtol=0, atol=1e-6)
