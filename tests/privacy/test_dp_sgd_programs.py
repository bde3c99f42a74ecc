"""With whole shards, no clipping and almost no noise, DP-SGD trains ordinary programs as a fit without privacy does."""

from functools import partial

import pytest
import torch
from federations import CLASSES, FEATURES, Classifier, samples, silent_trainer, small_network
from lightning.pytorch import LightningModule
from lora_networks import with_lora
from opacus.validators import ModuleValidator
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader
from torchvision.models import resnet18

import lightning_fed as fed

DATA = samples(8)
TOKENS = [*torch.randint(20, (8, 6), generator=torch.Generator().manual_seed(0))]


def plain(net, batch):
    return cross_entropy(net(batch[0]), batch[1])


def mlp():
    return small_network(norm=False, dropout=0.0)


class Program(LightningModule):
    def __init__(self, loss=plain, network=mlp):
        super().__init__()
        self.loss, self.net = loss, network()

    def training_step(self, batch, batch_idx):
        return self.loss(self.net, batch)

    def configure_optimizers(self):
        return torch.optim.SGD([each for each in self.parameters() if each.requires_grad], lr=0.1)

    def on_train_start(self):
        self.start = weights(self)


def weights(module):
    return torch.cat([each.detach().flatten().float() for each in module.parameters()])


def fit(make, data=DATA, kind=fed.FedAvgStrategy, collate=None, reduction="mean", private=True, **settings):
    torch.manual_seed(0)
    privacy = fed.SampleLevelPrivacy(
        clip=1e4, noise_multiplier=1e-13, delta=1e-3, loss_reduction=reduction, secret_seed=0
    )
    strategy = with_lora(kind(num_clients=2, sample_privacy=privacy if private else None))
    trainer = silent_trainer(strategy, **{"max_epochs": 2, **settings})
    trainer.fit(module := make(), DataLoader(data, 4, collate_fn=collate))
    return module


def check(make, *args, tolerance=1e-3, **settings):
    private, control = fit(make, *args, **settings), fit(make, *args, **settings, private=False)
    assert (weights(private) - weights(control)).norm() < tolerance * (weights(control) - control.start).norm()
    return private


def is_vectorized(module):
    return bool(module.trainer.strategy.federation.local_privacy._gradients.vmap_copies)


def adversarial(net, batch):
    (direction,) = torch.autograd.grad(plain(net, [batch[0].requires_grad_(), batch[1]]), batch[0])
    return plain(net, [batch[0] + direction.sign(), batch[1]])


def squeezed(net, batch, reduction="mean"):
    return binary_cross_entropy_with_logits(net(batch[0])[:, :1].squeeze(), batch[1] / 3, reduction=reduction)


def with_item(loss):
    return {"loss": loss, "number": loss.item()}


def recomputed(net, batch, **options):
    return cross_entropy(checkpoint(net[1:], net[0](batch[0]), **options), batch[1])


@pytest.mark.parametrize(
    ("loss", "vectorizes"),
    [
        (lambda net, batch: plain(net, [batch[0].repeat(2, 1), batch[1].repeat(2)]), True),
        (lambda net, batch: plain(net, batch) + net[0].weight.square().sum(), True),
        (lambda net, batch: (plain(net, batch), net(batch[0]))[0], True),
        (lambda net, batch: cross_entropy(net(batch[0].mul_(2)).add_(1), batch[1]), True),
        (lambda net, batch: plain(net, batch) if len(batch[0]) > 1 else None, True),
        (squeezed, True),
        (lambda net, batch: with_item(squeezed(net, batch)), False),
        (adversarial, False),
        (partial(recomputed, use_reentrant=True), False),
        (partial(recomputed, use_reentrant=False), False),
    ],
)
def test_losses(loss, vectorizes):
    assert is_vectorized(check(partial(Program, loss))) == vectorizes


def test_a_summed_loss_that_needs_two_samples():
    check(partial(Program, partial(squeezed, reduction="sum")), reduction="sum")


def test_mixed_precision():
    check(Program, precision="bf16-mixed", tolerance=0.03)


def test_padded_dictionaries_with_strings_and_a_recurrent_layer():
    def collate(texts):
        last = torch.tensor([len(text) - 1 for text in texts])
        return {"ids": pad_sequence(texts), "last": last, "names": [*map(str, texts)]}

    def loss(net, batch):
        return net[1](net[0](batch["ids"]))[0][batch["last"], range(len(batch["names"]))].square().mean()

    make = partial(Program, loss, lambda: nn.ModuleList([nn.Embedding(20, 4, padding_idx=0), nn.LSTM(4, 4)]))
    check(make, [text[: 2 + k % 4] for k, text in enumerate(TOKENS)], collate=collate)


def test_hooks_of_parameters_run_once_and_own_references_get_gradients():
    def network():
        net = nn.Linear(FEATURES, CLASSES)
        net.penalized = [net.weight]
        net.bias.register_hook(lambda gradient: 3 * gradient)
        return net

    check(partial(Program, lambda net, batch: plain(net, batch) + net.penalized[0].square().sum(), network))


def test_metrics_counters_and_outputs_are_those_of_whole_minibatches():
    class Collecting(Classifier):
        def __init__(self):
            super().__init__(norm=False, dropout=0.0)
            self.steps, self.losses, self.start = 0, [], weights(self)

        def training_step(self, batch, batch_idx):
            self.steps += 1
            self.losses.append((loss := super().training_step(batch, batch_idx)).detach())
            return {"loss": loss / self.steps, "labels": batch[1]}

        def on_train_batch_end(self, outputs, batch, batch_idx):
            assert torch.equal(outputs["labels"], batch[1])

    module = check(Collecting)
    assert is_vectorized(module) and module.steps == len(module.losses) == module.train_accuracy.update_count == 4


def test_tensors_that_are_kept_outside_the_module_stay_usable():
    def loss(net, batch):
        kept.append((value := plain(net, batch)).detach())
        return value

    kept = []
    fit(partial(Program, loss))
    assert torch.stack(kept).isfinite().all()


def test_vmap_and_the_loop_draw_the_same_dropout_masks():
    network = partial(small_network, norm=False)
    fast, slow = (fit(partial(Program, loss, network)) for loss in (plain, lambda *args: with_item(plain(*args))))
    assert is_vectorized(fast) and not is_vectorized(slow)
    torch.testing.assert_close(weights(fast), weights(slow))


@pytest.mark.integration
@pytest.mark.parametrize(
    "kind",
    [
        partial(fed.DiLoCoStrategy, local_steps=2),
        partial(fed.FedPEFTStrategy, trains="*.bias"),
        partial(fed.FlexLoRAStrategy, client_ranks=[1, 2]),
        fed.FedITStrategy,
        fed.FFALoRAStrategy,
        fed.FedSALoRAStrategy,
        fed.FedExLoRAStrategy,
    ],
)
def test_strategies(kind):
    check(Program, kind=kind)


@pytest.mark.integration
def test_a_compiled_network():
    assert not is_vectorized(check(partial(Program, plain, lambda: torch.compile(mlp(), backend="eager"))))


@pytest.mark.integration
def test_resnet():
    def network():
        net = resnet18()
        net.layer3, net.layer4, net.fc = nn.Identity(), nn.Identity(), nn.Linear(128, 2)
        return ModuleValidator.fix(net)

    check(partial(Program, plain, network), [*zip(torch.randn(8, 3, 16, 16), [0, 1] * 4)], max_epochs=1)


def transformer(name, dropout=0.0, reentrant=None, lora=False):
    import transformers
    from peft import LoraConfig, get_peft_model

    sizes = {"vocab_size": 20, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"max_position_embeddings": 8, "initializer_range": 0.2}
    if name == "gpt2":
        rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
        net = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **rates))
    else:
        rates = dict.fromkeys(("hidden_dropout_prob", "attention_probs_dropout_prob"), dropout)
        net = transformers.BertForMaskedLM(transformers.BertConfig(**sizes, **rates, intermediate_size=16))
    assert net.get_output_embeddings().weight is net.get_input_embeddings().weight
    if reentrant is not None:
        net.gradient_checkpointing_enable({"use_reentrant": reentrant})
    if lora:
        net = get_peft_model(net.bfloat16(), LoraConfig(r=2, target_modules="all-linear"))
    return Program(lambda net, ids: net(input_ids=ids, labels=ids).loss, lambda: net)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("gpt2", {}),
        ("bert", {}),
        ("gpt2", {"reentrant": False}),
        ("bert", {"reentrant": True}),
        ("gpt2", {"lora": True, "reentrant": True}),
    ],
)
def test_transformers(name, options):
    check(partial(transformer, name, **options), TOKENS, tolerance=0.03 if "lora" in options else 1e-3, max_epochs=1)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["gpt2", "bert"])
def test_transformers_with_dropout_train_alike_with_gradient_checkpointing(name):
    kept, recomputing = (fit(partial(transformer, name, 0.1, each), TOKENS, max_epochs=1) for each in (None, False))
    torch.testing.assert_close(weights(kept), weights(recomputing))


class InstallsHook(Program):
    has_hook = False

    def training_step(self, batch, batch_idx):
        if not self.has_hook:
            self.net.register_forward_hook(lambda layer, inputs, output: output / 2)
            self.has_hook = True
        return self.loss(self.net, batch) + 0 * batch[0].sum().item()  # so that samples run one by one


@pytest.mark.parametrize("cohort_size", [1, 4])
def test_a_hook_that_each_clients_first_step_installs_applies_once(cohort_size):
    def kind(num_clients, **options):
        return fed.FedAvgStrategy(num_clients=6, cohort_size=cohort_size, **options)

    check(InstallsHook, samples(24), kind, max_epochs=4)
