"""Adapter strategies on users' models: freezing, export through peft, and models that a rule does not fit."""

import pickle
import warnings
from copy import deepcopy
from functools import partial

import pytest
import torch
from documentation import ROOT, example, execute
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from peft import LoraConfig, PeftModel, get_peft_model
from torch import nn
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

import lightning_fed as fed
from lightning_fed.data import ClientLoaders
from lightning_fed.modules import LoraClassifier

pytestmark = pytest.mark.filterwarnings("ignore:FedExLoRAStrategy changes the base weights", "ignore:Found .* eval")

PAGE = ROOT / "docs/strategies/adapters.md"
TOKENS = torch.randint(16, (12, 5), generator=torch.Generator().manual_seed(0))
IMAGES = torch.randn(12, 2, 4, 4, generator=torch.Generator().manual_seed(0))


def gpt2():
    torch.manual_seed(0)
    sizes = {"n_layer": 1, "n_head": 1, "n_embd": 8, "n_positions": 5, "vocab_size": 16, "initializer_range": 0.5}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def convnet(groups=1):
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(2, 4, 3, groups=groups), nn.Tanh(), nn.Flatten(), nn.Linear(16, 3))


class Tuned(LightningModule):
    def __init__(self, base, targets=None, **lora):
        super().__init__()
        config = LoraConfig(r=2, lora_alpha=3, target_modules=targets, **lora)
        self.model = get_peft_model(base, config) if targets else base

    def training_step(self, batch, batch_idx):
        return (self.model(batch) - 1).square().mean() if batch.dim() == 4 else self.model(batch, labels=batch).loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.3)


def language_model(targets=("c_attn", "c_proj"), **lora):
    return Tuned(gpt2(), [*targets], fan_in_fan_out=True, **lora)


def fit(kind, module, data=IMAGES, epochs=2, **settings):
    trainer = silent_trainer(kind(num_clients=3), max_epochs=epochs, **settings)
    trainer.fit(module, DataLoader(data, 2))
    return trainer


def logits(model):
    return model.eval()(TOKENS).logits


@pytest.mark.parametrize(
    "kind",
    [
        fed.FedITStrategy,
        fed.FFALoRAStrategy,
        fed.FedSALoRAStrategy,
        partial(fed.FlexLoRAStrategy, client_ranks=[2, 2, 1]),
        partial(fed.FedPEFTStrategy, trains="adapters"),
    ],
)
def test_a_clients_adapter_loads_with_peft(kind, in_tmp_path):
    trainer = fit(kind, module := language_model(), TOKENS)
    of_global = logits(module.model)
    assert all(each.requires_grad == ("lora_" in name) for name, each in module.named_parameters())
    execute(PAGE, example(PAGE, "save"), trainer=trainer, module=module)
    loaded = logits(PeftModel.from_pretrained(gpt2(), "adapter"))
    assert torch.equal(loaded, logits(module.model))
    assert not torch.allclose(loaded, of_global) and not torch.allclose(loaded, logits(gpt2()))


def test_save_pretrained_keeps_the_residual(in_tmp_path):
    with pytest.warns(UserWarning, match="changes the base weights"):
        trainer = fit(fed.FedExLoRAStrategy, module := language_model(), TOKENS)
    trained = logits(module.model)
    with pytest.warns(UserWarning, match="base_weights.pt"):
        execute(PAGE, example(PAGE, "save"), trainer=trainer, module=module)
    assert not torch.allclose(logits(PeftModel.from_pretrained(gpt2(), "adapter")), trained, atol=1e-4)
    assert torch.equal(logits(execute(PAGE, example(PAGE, "load"), base=gpt2())["model"]), trained)
    for copied in (deepcopy(module.model), pickle.loads(pickle.dumps(module.model))):
        assert copied.save_pretrained.args == (copied,)
    (restored := language_model()).load_state_dict(torch.load("last.ckpt")["state_dict"])
    restored.model.merge_and_unload().save_pretrained("merged")
    torch.testing.assert_close(logits(GPT2LMHeadModel.from_pretrained("merged")), trained, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("make", "data"),
    [(partial(language_model, use_rslora=True), TOKENS), (lambda: Tuned(convnet(), ["0", "3"]), IMAGES)],
)
def test_fedex_gives_the_mean_of_the_clients_weights_as_peft_merges_them(make, data, tmp_path):
    def merged(state):
        (module := make()).load_state_dict(state)
        return nn.utils.parameters_to_vector(module.model.merge_and_unload().parameters())

    fit(fed.FedITStrategy, averaged := make(), data, epochs=1).save_checkpoint(tmp_path / "clients.ckpt")
    mean = sum(map(merged, fed.client_models(tmp_path / "clients.ckpt").values())) / 3
    fit(fed.FedExLoRAStrategy, exact := make(), data, epochs=1)
    error, without = ((merged(module.state_dict()) - mean).abs().max() for module in (exact, averaged))
    assert error < 1e-6 and without > 1e-5


class SavesAdapters(Tuned):
    strict_loading = False

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {name: value for name, value in checkpoint["state_dict"].items() if "lora_" in name}

    def predict_step(self, batch):
        return self.model(batch)


@pytest.mark.integration
def test_fedex_keeps_the_base_weights_in_a_checkpoint_of_adapters(tmp_path):
    trained, loaded = (SavesAdapters(convnet(), ["3"]) for _ in range(2))
    fit(fed.FedExLoRAStrategy, trained).save_checkpoint(path := tmp_path / "last.ckpt")
    data = DataLoader(IMAGES, len(IMAGES))
    (outputs,) = silent_trainer(fed.FedExLoRAStrategy(num_clients=3)).predict(loaded, data, ckpt_path=path)
    assert torch.equal(outputs, trained.model(IMAGES))
    with pytest.warns(UserWarning, match="base_weights.pt"):
        loaded.model.save_pretrained(tmp_path / "adapter")


def test_fedex_sends_a_returning_client_all_residuals_that_it_missed():
    def run(kind):
        module = Tuned(nn.Sequential(nn.Flatten(), nn.Linear(32, 32)), ["1"])  # factors are smaller than the matrix
        return fit(partial(kind, cohort_size=2), module, epochs=5).strategy

    exact, plain = run(fed.FedExLoRAStrategy), run(fed.FedITStrategy)
    last = {client: round for round in range(5) for client in exact.participation.cohort(round, 3, exact.seed)}
    assert sum(last.values()) > 2 * 4  # more than if each download held only the latest residual
    assert exact.exchange.server_bytes - plain.exchange.server_bytes == sum(last.values()) * 4 * 2 * (32 + 32)


def test_flexlora_on_convolutions_keeps_small_clients_at_their_rank():
    module = Tuned(convnet(), ["0"])
    strategy = fit(partial(fed.FlexLoRAStrategy, client_ranks=[1, 2, 1]), module).strategy
    a, b = strategy.loras[0].factors(strategy.parameters_in(strategy.bank.rows.matrix))
    assert a[:, 1].any(dim=1).tolist() == b[:, :, 1].any(dim=1).tolist() == [False, True, False]
    assert strategy.exchange.total_bytes == 2 * 2 * 4 * (1 + 2 + 1) * (18 + 4)


@pytest.mark.parametrize(
    ("trains", "changed"),
    [("biases", {"0.bias", "3.bias"}), ("head", {"3.weight", "3.bias"}), (["model.0"], {"0.weight", "0.bias"})],
)
def test_fedpeft_changes_only_what_it_names(trains, changed):
    module, before = Tuned(convnet()), convnet().state_dict()
    module.training_step(IMAGES, 0).backward()  # gradients from earlier training must not be applied
    module.model[0].bias.requires_grad = False
    fit(partial(fed.FedPEFTStrategy, trains=trains), module)
    assert {name for name, each in module.model.state_dict().items() if not torch.equal(each, before[name])} == changed
    assert [each.requires_grad for each in module.parameters()] == [True, False, True, True]


def test_flags_are_restored_after_an_error():
    class Fails(Callback):
        def on_train_batch_end(self, *_):
            raise KeyError

    with pytest.raises(KeyError):
        fit(fed.FedPEFTStrategy, module := Tuned(convnet()), callbacks=[Fails()])
    assert all(each.requires_grad for each in module.parameters())


def test_fedpeft_warns_of_what_peft_would_not_save():
    with pytest.warns(UserWarning, match="save_pretrained does not save"):
        fit(fed.FedPEFTStrategy, Tuned(convnet(), ["0"]), epochs=1)


PLAIN_ONLY = [fed.FFALoRAStrategy, fed.FedExLoRAStrategy, fed.FlexLoRAStrategy, fed.FedSALoRAStrategy]


@pytest.mark.parametrize(
    ("kind", "make", "message"),
    [
        *((kind, lambda: Tuned(convnet()), "needs trainable LoRA layers") for kind in [fed.FedITStrategy, *PLAIN_ONLY]),
        *((kind, lambda: Tuned(convnet(), ["3"], use_dora=True), "uses Dora") for kind in PLAIN_ONLY),
        (fed.FFALoRAStrategy, lambda: language_model(["wpe"]), "LoRA on Embedding"),
        (fed.FlexLoRAStrategy, lambda: Tuned(convnet(groups=2), ["0"]), "LoRA on Conv2d with groups"),
        (fed.FedExLoRAStrategy, lambda: language_model(["lm_head"]), "is tied"),
        (fed.FedExLoRAStrategy, lambda: Tuned(convnet().bfloat16(), ["3"]), "bfloat16"),
        (partial(fed.FedExLoRAStrategy, own_parameters="*lora_B*"), language_model, "both LoRA factors"),
        (partial(fed.FedExLoRAStrategy, max_update_norm=1.0), language_model, "max_update_norm=1.0 would change"),
        (partial(fed.FerretStrategy, weighting=fed.FedNova()), language_model, "weighting=FedNova"),
        (partial(fed.FedITStrategy, client_ranks=[1, 2, 2]), language_model, "use FlexLoRAStrategy"),
        (partial(fed.FlexLoRAStrategy, client_ranks=[1, 2]), language_model, "2 entries for 3 clients"),
        (partial(fed.FlexLoRAStrategy, client_ranks=[1, 2, 4]), language_model, "adapter has rank 2"),
        (partial(fed.FedPEFTStrategy, trains="adapters"), lambda: Tuned(convnet()), "matches no parameter"),
        (partial(fed.FedPEFTStrategy, trains="head"), lambda: Tuned(gpt2()), "no weight of its own"),
    ],
)
def test_what_a_rule_does_not_fit_is_rejected(kind, make, message):
    with warnings.catch_warnings(), pytest.raises(ValueError, match=message):
        warnings.simplefilter("ignore")  # peft's advice on these configs
        fit(kind, make())


def test_plain_averaging_accepts_dora():
    fit(fed.FedITStrategy, module := Tuned(convnet(), ["3"], use_dora=True), epochs=1)
    assert module.model.base_model.model[3].lora_B["default"].weight.any()


def test_the_lora_classifier_loads_from_a_checkpoint(tmp_path):
    module = LoraClassifier(model="mlp", rank=2, target_modules=["layers.1"], modules_to_save=["layers.5"])
    images = torch.rand(12, 1, 8, 8)
    fit(fed.FedExLoRAStrategy, module, [*zip(images, range(10))]).save_checkpoint(tmp_path / "last.ckpt")
    assert torch.equal(LoraClassifier.load_from_checkpoint(tmp_path / "last.ckpt")(images), module(images))


UNEQUAL = partial(fed.FlexLoRAStrategy, client_ranks=[2, 1, 1])


def initialized(init="pissa"):
    return Tuned(convnet(), ["3"], init_lora_weights=init)


@pytest.mark.parametrize("init", ["pissa", "olora", False])
@pytest.mark.parametrize("kind", [UNEQUAL, fed.FedITStrategy, *PLAIN_ONLY])
def test_without_learning_a_nonzero_adapter_keeps_the_model(kind, init, tmp_path):
    module = initialized(init)
    module.configure_optimizers = lambda: torch.optim.SGD(module.parameters(), lr=0.0)
    before = module.model(IMAGES)
    fit(kind, module).save_checkpoint(tmp_path / "run.ckpt")
    torch.testing.assert_close(module.model(IMAGES), before)
    module.load_state_dict(fed.client_models(tmp_path / "run.ckpt")[2])
    torch.testing.assert_close(module.model(IMAGES), before)


@pytest.mark.parametrize("clients_per_step", [1, 3])
def test_small_clients_train_their_components_of_a_nonzero_adapter(clients_per_step):
    def factors(module):
        return [each for each in module.parameters() if each.requires_grad]

    shards, mean = IMAGES.chunk(3), 0
    for rank, shard in zip([2, 1, 1], shards):
        a, b = factors(alone := initialized())
        for batch in shard.split(2):
            of_a, of_b = torch.autograd.grad(alone.training_step(batch, 0), [a, b])
            a.data[:rank] -= 0.3 * of_a[:rank]
            b.data[:, :rank] -= 0.3 * of_b[:, :rank]
        mean = mean + b @ a / 3
    u, s, vt = torch.linalg.svd(mean)
    trainer = silent_trainer(UNEQUAL(num_clients=3, clients_per_step=clients_per_step), max_epochs=1)
    trainer.fit(module := initialized(), ClientLoaders(shards, batch_size=2))
    a, b = factors(module)
    torch.testing.assert_close(b @ a, u[:, :2] * s[:2] @ vt[:2])


@pytest.mark.parametrize("init", ["pissa", True])
def test_flexlora_resumes_with_the_rule_of_its_initial_adapter(init, tmp_path):
    fit(UNEQUAL, initialized(init), epochs=1).save_checkpoint(path := tmp_path / "run.ckpt")
    resumed = silent_trainer(UNEQUAL(num_clients=3), max_epochs=2)
    resumed.fit(initialized(init), DataLoader(IMAGES, 2), ckpt_path=path)
    assert torch.equal(resumed.strategy.x, fit(UNEQUAL, initialized(init)).strategy.x)
