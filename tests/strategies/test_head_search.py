"""Strategies find the head and the order of layers by running the module, and read labels in any common form."""

from functools import cache, partial

import pytest
import torch
import torch.nn.functional as F
from federations import all_rows, silent_trainer
from lightning.pytorch import LightningModule
from ranks import run_ranks
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.callbacks import NeuralCollapseMonitor
from lightning_fed.class_labels import class_indices, labels_in
from lightning_fed.data import ClientLoaders
from lightning_fed.data.labels import labels_in_batches, labels_of
from lightning_fed.strategies import layer_search

pytestmark = pytest.mark.filterwarnings("error:.*cannot be tried on a minibatch")

Y = torch.arange(16) % 2
X = 3 * torch.eye(4)[Y] + 0.5 * torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


def data(y=Y, x=X):
    return ClientLoaders([TensorDataset(x[:8], y[:8]), TensorDataset(x[8:], y[8:])], batch_size=4)


class Net(LightningModule):
    """Its layers run as a, b, c, fc, and are registered in the given order. It has no ``forward``."""

    def __init__(self, order="fc c a b", outputs=2, loss=None):
        super().__init__()
        torch.manual_seed(0)
        layers = {name: nn.Linear(4, 4 if len(name) == 1 else outputs) for name in ("a", "b", "c", "fc", "other")}
        for name in order.split():
            self.add_module(name, layers[name])
        self.loss = loss or main_loss

    def features(self, x):
        return self.c(self.b(self.a(x).tanh()).tanh()).tanh()

    def training_step(self, batch, batch_idx):
        return self.loss(self, self.features(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


class Validated(Net):
    def forward(self, x):
        return self.fc(self.features(x))

    def validation_step(self, batch, batch_idx):
        logits = self(batch[0])
        classes = logits.argmax(1) if logits.shape[1] > 1 else logits[:, 0] > 0
        self.log("accuracy", (classes == batch[1].flatten()).float().mean())


class Manual(Net):
    automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()


def main_loss(net, h, y):
    if (logits := net.fc(h)).shape[1] == 1:
        return F.binary_cross_entropy_with_logits(logits[:, 0], y.flatten().float())
    return F.cross_entropy(logits, y.flatten().long())


def two_losses(net, h, y, weight=1.0):
    return main_loss(net, h, y) + weight * F.cross_entropy(net.other(h), y)


def fit(kind, module, loaders=None, resume=None, **settings):
    trainer, loaders = silent_trainer(kind(num_clients=2), **{"max_epochs": 1, **settings}), loaders or data()
    trainer.fit(module, loaders, loaders if isinstance(module, Validated) else None, ckpt_path=resume)
    return trainer


def head_of(module, loaders=None, **settings):
    return fit(fed.FedPerStrategy, module, loaders, **settings).strategy.head.names


@pytest.mark.parametrize(
    "kind",
    [
        *(fed.FedProtoStrategy, fed.FedRepStrategy, fed.FedETFStrategy, fed.FedPEFTStrategy, fed.HeteroFLStrategy),
        *(fed.FedP3Strategy, fed.InCoStrategy, partial(fed.CCVRStrategy, calibration_epochs=2)),
    ],
)
def test_the_order_of_registration_does_not_matter(kind):
    ordered, shuffled = (fit(kind, Net(order)).lightning_module.state_dict() for order in ("a b c fc", "fc c a b"))
    torch.testing.assert_close(shuffled, ordered)


LOSSES = {
    "unused": main_loss,
    "auxiliary": partial(two_losses, weight=0.3),
    "only in training": lambda net, h, y: (two_losses if net.training else main_loss)(net, h, y),
    "decoder": lambda net, h, y: main_loss(net, h, y) + net.other(h).square().mean(),
    "contrastive": lambda net, h, y: main_loss(net, h, y) + F.cross_entropy(net.other(h) @ net.other(h).T, y),
    "teacher": lambda net, h, y: F.mse_loss(net.fc(h), net.other(h).detach()),
    "penalties": lambda net, h, y: net.fc(h[None]).relu_().mean() + h.norm() + net.other.weight.norm(),
    "cosine": lambda net, h, y: F.cross_entropy(F.linear(F.normalize(h), F.normalize(net.fc.weight)), y),
}


@pytest.mark.parametrize("name", LOSSES)
def test_other_layers_are_not_the_head(name):
    assert head_of(Net("fc a b c other", loss=LOSSES[name])) == ["fc.weight", "fc.bias"]


@pytest.mark.parametrize("call", [nn.Linear.forward, lambda layer, x: (layer.weight @ x.T).T + layer.bias])
def test_two_layers_that_run_no_hooks(call):
    module = Net("fc a", loss=lambda net, h, y: F.cross_entropy(call(net.fc, h), y))
    module.features = lambda x: call(module.a, x).tanh()
    assert head_of(module) == ["fc.weight", "fc.bias"]


def test_class_statistics_ignore_the_fallback_of_a_step_that_catches_everything():
    def guarded(net, h, y):
        try:
            return main_loss(net, h, y)
        except BaseException:
            return main_loss(net, 0 * h, y)

    kind = partial(fed.CCVRStrategy, calibration_epochs=2)
    torch.testing.assert_close(*(fit(kind, Net(loss=loss)).lightning_module.fc.weight for loss in (guarded, main_loss)))


def test_manual_optimization():
    assert head_of(Manual("fc a b c other", loss=LOSSES["auxiliary"])) == ["fc.weight", "fc.bias"]


def test_equal_heads_get_a_warning_unless_evaluation_uses_one():
    assert head_of(Validated("fc a b c other", loss=two_losses)) == ["fc.weight", "fc.bias"]
    with pytest.warns(UserWarning, match=r"several output layers, \['fc', 'other'\], so 'other'"):
        assert head_of(Net("fc a b c other", loss=two_losses)) == ["other.weight", "other.bias"]


def test_forward_chooses_among_classifiers_but_may_return_an_embedding():
    module = Net("other a b c fc", loss=two_losses)
    module.forward = lambda x: module.other(module.features(x))
    assert head_of(module) == ["other.weight", "other.bias"]
    module.other, module.loss = nn.Linear(4, 3), LOSSES["contrastive"]
    assert head_of(module) == ["fc.weight", "fc.bias"]


def test_a_step_that_needs_later_hooks():
    class Late(Net):
        def on_train_start(self):
            self.loss = main_loss

    class LateWithForward(Late, Validated):
        pass

    assert head_of(LateWithForward(loss="not yet")) == ["fc.weight", "fc.bias"]
    with pytest.warns(UserWarning, match="cannot be tried on a minibatch before the fit, so 'fc'"):
        assert head_of(Late("a b c fc", loss="not yet")) == ["fc.weight", "fc.bias"]


LENGTHS = {
    "loader": lambda trainer: len(trainer.train_dataloader),
    "batches": lambda trainer: int(trainer.num_training_batches),
    "estimate": lambda trainer: trainer.estimated_stepping_batches,
}


@pytest.mark.parametrize("kind", [Net, Manual])
@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("is_cached", [False, True])
def test_a_step_that_reads_the_length_of_the_fit(is_cached, length, kind):
    length_of = cache(LENGTHS[length]) if is_cached else LENGTHS[length]

    def loss(net, h, y):
        net.lengths.append(length_of(net.trainer))
        return main_loss(net, h, y)

    module = kind(loss=loss)
    module.lengths = []
    assert head_of(module) == ["fc.weight", "fc.bias"] and {*module.lengths} == {2}


def test_the_search_has_no_side_effects():
    def loss(net, h, y):
        net.seen.append(float(torch.rand(())))
        net.a.bias.data += 0.1
        return two_losses(net, F.dropout(h), y)

    def run(head):
        module = Validated("fc a b c other", loss=loss)
        module.seen, generator = [], torch.Generator().manual_seed(0)
        loader = DataLoader(TensorDataset(X, Y), 4, shuffle=True, generator=generator)
        fit(partial(fed.FedPerStrategy, head=head, evaluate="consensus"), module, loader, limit_val_batches=0)
        return module.state_dict(), module.seen, generator.get_state(), torch.get_rng_state()

    torch.testing.assert_close(run(None), run("fc"), rtol=0, atol=0)


def test_a_private_run_searches_on_zeros():
    inputs, module = [], Net()
    module.a.register_forward_pre_hook(lambda layer, args: inputs.append(args[0]))
    privacy = fed.SampleLevelPrivacy(noise_multiplier=1.0, clip=1.0, delta=1e-5)
    trainer = fit(partial(fed.FedPEFTStrategy, trains="head", sample_privacy=privacy), module)
    assert not inputs[0].any() and [layer.name for layer in trainer.strategy.bank.layers] == ["fc.weight", "fc.bias"]


@pytest.mark.parametrize("kind", [fed.FedPerStrategy, fed.FedP3Strategy])
@pytest.mark.parametrize("head", ["fc", "b"])
def test_a_resumed_run_keeps_its_layers(kind, head, tmp_path, monkeypatch):
    if head == "b":  # as in releases that went by registration and stored nothing
        monkeypatch.setattr(layer_search, "searched", lambda *args: [])
    whole = fit(kind, Net(), max_epochs=3)
    fit(kind, Net()).save_checkpoint(tmp_path / "1.ckpt")
    monkeypatch.undo()
    fit(kind, Net(), resume=tmp_path / "1.ckpt", max_epochs=2).save_checkpoint(tmp_path / "2.ckpt")
    resumed = fit(kind, Net(), resume=tmp_path / "2.ckpt", max_epochs=3)
    assert resumed.strategy.head.names[0] == f"{head}.weight"
    assert torch.equal(resumed.strategy.x, whole.strategy.x)


def test_evaluation_without_a_fit():
    trainer = silent_trainer(fed.FedPerStrategy(num_clients=2, evaluate="consensus"))
    trainer.validate(Validated(), data(), verbose=False)
    assert trainer.strategy.head.names == ["fc.weight", "fc.bias"]


def head_on_rank():
    def loss(net, h, y):
        return F.cross_entropy((net.other if net.global_rank else net.fc)(h), y)

    return head_of(Net("fc a b c other", loss=loss), devices=2)


@pytest.mark.integration
def test_ranks_agree():
    assert run_ranks(2, head_on_rank) == [["fc.weight", "fc.bias"]] * 2


class Wrapped(Net):
    def __init__(self, model):
        super().__init__("")
        self.model = model

    def training_step(self, batch, batch_idx):
        return self.model(**batch).loss if isinstance(batch, dict) else F.cross_entropy(self.model(batch[0]), batch[1])


def test_hugging_face_and_peft():
    from peft import LoraConfig, get_peft_model
    from transformers import BertConfig, BertForSequenceClassification

    def bert(*targets, **lora):
        sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
        model = BertForSequenceClassification(BertConfig(vocab_size=4, **sizes))
        return Wrapped(get_peft_model(model, LoraConfig(r=2, target_modules=["query", *targets], **lora)))

    texts = DataLoader([{"input_ids": y.repeat(3), "labels": y} for y in Y], 8)
    head = "model.base_model.model.classifier"
    assert head_of(bert(task_type="SEQ_CLS"), texts)[0] == f"{head}.modules_to_save.default.weight"
    assert head_of(bert("classifier"), texts) == [f"{head}.lora_{factor}.default.weight" for factor in "AB"]
    fedproto = partial(fed.FedProtoStrategy, predict_with="head")
    with pytest.warns(UserWarning, match="classifier.lora_B.default', the last linear layer.*modules_to_save"):
        fit(fedproto, bert("classifier"), texts)
    with pytest.warns(UserWarning, match="frozen.*modules_to_save"), pytest.raises(ValueError, match="Set head="):
        fit(fedproto, bert(), texts)


def test_timm():
    from timm.models import VisionTransformer

    model = VisionTransformer(2, 1, 1, 2, embed_dim=4, depth=1, num_heads=1)
    model._modules["blocks"] = model._modules.pop("blocks")
    assert head_of(Wrapped(model), data(x=X.view(16, 1, 2, 2))) == ["model.head.weight", "model.head.bias"]


def test_a_hand_written_adapter_and_a_frozen_classifier():
    class Adapted(nn.Sequential):
        def forward(self, h):
            return self[0](h) + self[2](self[1](h))

    module = Net()
    module.fc.requires_grad_(False)
    assert head_of(module) == ["c.weight", "c.bias"]
    with pytest.warns(UserWarning, match="The output layer 'fc' is frozen or tied, so 'b'"):
        fit(fed.FedProtoStrategy, module)
    module.fc = Adapted(module.fc, nn.Linear(4, 1, bias=False), nn.Linear(1, 2, bias=False))
    assert head_of(module) == ["fc.1.weight", "fc.2.weight"]


BINARY = [
    *(fed.FedProtoStrategy, fed.FedSAStrategy, fed.GGEURStrategy),
    *(partial(kind, num_clusters=2) for kind in (fed.FedEMStrategy, fed.FedRCStrategy, fed.FedGMMStrategy)),
    partial(fed.FedProtoStrategy, clients_per_step=2),
    partial(fed.CCVRStrategy, calibration_epochs=2),
    partial(fed.FedGenStrategy, generator_steps=2),
    partial(fed.FedFTGStrategy, iterations=1),
]


@pytest.mark.parametrize("kind", [*BINARY, fed.FedETFStrategy, fed.FedLoGeStrategy])
def test_a_column_of_labels_trains_like_a_vector(kind):
    vector, column = (all_rows(fit(kind, Net(), data(y), max_epochs=2).strategy) for y in (Y, Y[:, None].float()))
    torch.testing.assert_close(column, vector, rtol=0, atol=0)


@pytest.mark.parametrize("kind", [*BINARY, partial(fed.HeteroFLStrategy, widths=[1.0, 0.75])])
def test_a_binary_logit_is_learned(kind):
    trainer = fit(kind, Validated(outputs=1), data(Y[:, None].float()), max_epochs=10, check_val_every_n_epoch=10)
    assert trainer.callback_metrics["accuracy"] == 1


def test_the_collapse_monitor_reads_a_binary_logit_like_two():
    class Twice(Validated):
        def __init__(self):
            super().__init__()
            for parameter, single in zip(self.fc.parameters(), Net(outputs=1).fc.parameters()):
                parameter.data = torch.stack([-single[0], single[0]]).detach() / 2

    def metrics(module, y):
        module.loss = lambda net, h, y: 0 * h.sum()
        return fit(fed.FedAvgStrategy, module, data(y), callbacks=NeuralCollapseMonitor(plots=False)).callback_metrics

    found = metrics(Validated(outputs=1), Y[:, None].float())
    assert "nc/nc1" in found
    torch.testing.assert_close(found, metrics(Twice(), Y))


def test_labels_among_other_entries():
    column, real, index = Y[:, None], X[:, 0], torch.arange(16)
    assert labels_in((X, column, real), None) is column
    for labels in (column, column.float(), column.bool()):
        with pytest.warns(UserWarning, match="those at 2 are taken as the classes"):
            labels_in((X, labels, index), None)
    assert labels_in({"y": column, "index": index}, None) is column
    assert labels_in({"target": real, "digit": Y}, None) is Y
    with pytest.raises(ValueError, match="not whole numbers"):
        class_indices(labels_in((X, real), None))
    with pytest.raises(ValueError, match="Give a binary classifier two outputs"):
        fit(fed.FedETFStrategy, Net(outputs=1))


def test_a_column_of_labels_before_shuffled_indices_is_found_in_a_dataset():
    dataset = TensorDataset(X, Y[:, None], torch.arange(16).roll(3))
    for labels in (labels_of(dataset), labels_of([*dataset]), labels_in_batches(DataLoader(dataset, 4), "loader")):
        assert labels.tolist() == Y.tolist()


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_head_under_activation_checkpointing(reentrant):
    def loss(net, h, y):
        return checkpoint(LOSSES["auxiliary"], net, h, y, use_reentrant=reentrant)

    assert head_of(Net("fc a b c other", loss=loss)) == ["fc.weight", "fc.bias"]


class TwoUpdates(Net):
    """Trains an unrelated layer before or after the classifier."""

    def __init__(self, order):
        super().__init__("a b c fc other")
        self.automatic_optimization, self.order = False, order

    def training_step(self, batch, batch_idx):
        x, y = batch
        for name in self.order:
            self.optimizers().zero_grad()
            self.manual_backward(main_loss(self, self.features(x), y) if name == "fc" else self.other(x).tanh().mean())
            self.optimizers().step()


@pytest.mark.parametrize("kind", [fed.CCVRStrategy, fed.FedFTGStrategy])
def test_a_manual_step_may_update_other_layers_before_it_calls_the_head(kind):
    def weights(*order):
        silent_trainer(kind(head="fc", seed=0), max_epochs=1).fit(module := TwoUpdates(order), data())
        return module.state_dict(), module.trainer.global_step

    torch.testing.assert_close(weights("other", "fc"), weights("fc", "other"))
