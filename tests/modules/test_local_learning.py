"""Local learning: against plain loops, both ways to the bit, on networks of several kinds, and in federations."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import timm
import torch
import torch.distributed as dist
import torch.nn.functional as F
from federations import silent_trainer
from lightning.fabric.utilities.exceptions import MisconfigurationException
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.extras.local_learning import peak_of_saved
from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import LocalLearning
from lightning_fed.modules.local_learning.auxiliary import auxiliary_depth, sampled_blocks
from lightning_fed.modules.local_learning.reconstruction import decoder

KINDS = ["pool", "augmented", "momentum"]
LR = 0.1


def convolution(before: int, after: int, stride: int = 1) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(before, after, 3, stride, padding=1), nn.BatchNorm2d(after), nn.ReLU())


def network() -> nn.Sequential:
    """Three blocks and a classifier, which is the fourth."""
    classifier = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(6, 10))
    return nn.Sequential(convolution(1, 4), convolution(4, 4), convolution(4, 6, stride=2), classifier)


def module(kind: Any, **settings: Any) -> LocalLearning:
    seed_everything(0, verbose=False)
    return LocalLearning(model=network(), auxiliary=kind, input_shape=(1, 8, 8), lr=LR, **settings)


def images(count: int = 24) -> TensorDataset:
    draw = torch.Generator().manual_seed(1)
    return TensorDataset(torch.randn(count, 1, 8, 8, generator=draw), torch.randint(10, (count,), generator=draw))


def fit(trained: LocalLearning, epochs: int = 2, strategy: Any = "auto", **settings: Any) -> Any:
    fitting = {name: settings.pop(name) for name in ("ckpt_path", "weights_only") if name in settings}
    trainer = silent_trainer(strategy, max_epochs=epochs, **settings)
    trainer.fit(trained, DataLoader(images(), 6), **fitting)
    return trainer


def state(trained: nn.Module) -> Tensor:
    return torch.cat([value.double().flatten() for value in trained.state_dict().values()])


# ------------------------------------------------------------------------------------------------------ plain loops


def by_hand(trained: LocalLearning, kind: str) -> None:
    """Two epochs of SGD, block by block, with the gradient of each loss taken for its own weights alone."""
    blocks, auxiliary = list(trained.model), list(trained.auxiliary)
    for _ in range(2):
        for x, labels in DataLoader(images(), 6):
            x, steps = x.double(), []
            for k, block in enumerate(blocks):
                h = block(x)
                logits = h
                if k < len(auxiliary):
                    own = auxiliary[k]
                    if kind == "pool":
                        logits = h.mean(dim=(2, 3)) @ own.weight.T + own.bias
                    elif kind == "augmented":
                        for layer in own:
                            logits = layer(logits)
                    else:
                        both = own.trained(h) + own.slow(h)
                        head = own.classifier
                        logits = (both.mean(dim=(2, 3)) if both.dim() == 4 else both) @ head.weight.T + head.bias
                learns = [block, *auxiliary[k : k + 1]]
                weights = [weight for part in learns for weight in part.parameters() if weight.requires_grad]
                loss = -logits.log_softmax(dim=1)[range(len(labels)), labels].mean()
                steps.append((weights, torch.autograd.grad(loss, weights)))
                x = h.detach()
            with torch.no_grad():
                if kind == "momentum":
                    for own, following in zip(auxiliary, blocks[1:]):
                        for slow, fast in zip(own.slow.parameters(), following.parameters()):
                            slow.copy_(0.995 * slow + 0.005 * fast)
                for weights, gradients in steps:
                    for weight, gradient in zip(weights, gradients):
                        weight -= LR * gradient


@pytest.mark.parametrize("backward_each", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_it_is_the_plain_loop(kind: str, backward_each: bool) -> None:
    trained = module(kind, backward_each=backward_each).double()
    expected = copy.deepcopy(trained)
    before = state(trained)
    trainer = silent_trainer("auto", max_epochs=2, precision="64-true")
    trainer.fit(trained, DataLoader(images(), 6))
    by_hand(expected, kind)
    assert not torch.equal(state(trained), before)
    torch.testing.assert_close(state(trained), state(expected), rtol=0, atol=1e-10)


def test_auglocals_blocks_are_those_of_its_authors() -> None:
    """16 blocks, the first with 5 auxiliary layers."""
    assert [auxiliary_depth(k, 16, 5) for k in range(15)] == [5] * 4 + [4] * 7 + [3] * 4
    assert sampled_blocks(0, 16, 5) == [3, 6, 9, 12, 15] and sampled_blocks(7, 16, 4) == [9, 11, 13, 15]
    assert sampled_blocks(13, 16, 3) == [14, 15]


@pytest.mark.parametrize("target", ["image", "input"])
def test_blocks_also_learn_to_reconstruct(target: Any) -> None:
    """One step of SGD, with the loss of each block written out."""
    trained = module("pool", reconstruct=target, reconstruction_weight=0.6).double()
    expected = copy.deepcopy(trained)
    images_, labels = images(6).tensors
    silent_trainer("auto", max_epochs=1, precision="64-true").fit(trained, DataLoader(images(6), 6))
    x, total = images_.double(), 0.0
    for k, block in enumerate(expected.model):
        h = block(x)
        logits = h
        if k < 3:
            head, decoder = expected.auxiliary[k], expected.reconstructions[k].decoder
            logits = h.mean(dim=(2, 3)) @ head.weight.T + head.bias
            wanted = images_ if target == "image" else x
            total = total + (0.6, 0.4, 0.2)[k] * ((decoder(h) - wanted) ** 2).mean()
        total = total - logits.log_softmax(dim=1)[range(6), labels].mean()
        x = h.detach()
    weights = [*expected.parameters()]
    with torch.no_grad():
        for weight, gradient in zip(weights, torch.autograd.grad(total, weights)):
            weight -= LR * gradient
    torch.testing.assert_close(state(trained), state(expected), rtol=0, atol=1e-10)


def test_the_decoders_of_each_kind_of_feature() -> None:
    def shape(given: tuple[int, ...], wanted: tuple[int, ...]) -> tuple[int, ...]:
        return tuple(decoder(given, wanted)(torch.zeros(2, *given)).shape[1:])

    for given, wanted in (((8, 4, 4), (3, 32, 32)), ((8, 4, 4), (16, 8, 8)), ((17, 8), (17, 12)), ((5,), (1, 8, 8))):
        assert shape(given, wanted) == wanted
    with pytest.raises(ValueError, match=r"gives \[17, 8\].*no decoder to \[3, 32, 32\].*reconstruct='input'"):
        decoder((17, 8), (3, 32, 32))


# ------------------------------------------------------------------------------------------------------- both ways


@pytest.mark.parametrize("kind", KINDS)
def test_both_ways_end_at_the_same_bits(kind: str) -> None:
    states = []
    for backward_each in (False, True):
        trained = module(kind, backward_each=backward_each, lr_decay_per_epoch=0.5, momentum=0.9, reconstruct="input")
        assert fit(trained).global_step == 8
        states.append(state(trained))
    assert torch.equal(*states)


@pytest.mark.parametrize("backward_each", [False, True])
def test_a_resumed_fit_goes_on_to_the_bit(backward_each: bool, tmp_path: Path) -> None:
    settings: Any = {"backward_each": backward_each, "momentum": 0.9, "lr_decay_per_epoch": 0.5}
    fit(module("momentum", **settings), epochs=1).save_checkpoint(tmp_path / "one.ckpt")
    fit(resumed := module("momentum", **settings), ckpt_path=tmp_path / "one.ckpt", weights_only=True)
    fit(whole := module("momentum", **settings))
    assert torch.equal(state(resumed), state(whole))


def test_it_is_loaded_from_its_checkpoint(tmp_path: Path) -> None:
    fit(trained := module("augmented", depth=1), epochs=1).save_checkpoint(tmp_path / "one.ckpt")
    loaded = LocalLearning.load_from_checkpoint(tmp_path / "one.ckpt", model=network(), weights_only=True)
    assert torch.equal(state(loaded), state(trained)) and loaded.hparams["depth"] == 1


def test_memory_is_gained_by_backpropagating_each_alone() -> None:
    x, labels = images().tensors

    def peak(backward_each: bool | None) -> int:
        trained = module("pool", backward_each=bool(backward_each))
        if backward_each is None:
            return peak_of_saved(lambda: F.cross_entropy(trained.model(x), labels).backward())
        trainer = silent_trainer("auto", max_epochs=1)
        return peak_of_saved(lambda: trainer.fit(trained, DataLoader(TensorDataset(x, labels), len(x))))

    assert peak(True) < 0.7 * peak(None) <= 0.7 * peak(False)


@pytest.fixture
def ddp() -> Iterator[DDPStrategy]:
    yield DDPStrategy(process_group_backend="gloo")
    dist.destroy_process_group()


@pytest.mark.integration
@pytest.mark.parametrize("kind", KINDS)
def test_the_sum_of_losses_trains_under_ddp(kind: str, ddp: DDPStrategy) -> None:
    """Whose reducer waits for each parameter once a step."""
    fit(plain := module(kind))
    fit(wrapped := module(kind), strategy=ddp, use_distributed_sampler=False)
    assert torch.equal(state(wrapped), state(plain))


@pytest.mark.integration
def test_backpropagating_each_alone_under_ddp_is_refused(ddp: DDPStrategy) -> None:
    with pytest.raises(ValueError, match="backward_each=True under DDP"):
        fit(module("pool", backward_each=True), strategy=ddp)


@pytest.mark.parametrize(
    "settings", [{"accumulate_grad_batches": 2}, {"gradient_clip_val": 1.0}, {"callbacks": [SharpnessAware()]}]
)
def test_what_needs_automatic_optimization_is_refused(settings: Any) -> None:
    with pytest.raises((ValueError, MisconfigurationException), match=r"(?i)manual|automatic"):
        fit(module("pool", backward_each=True), **settings)


# --------------------------------------------------------------------------------------------------------- networks


@pytest.mark.integration
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("name", "settings", "blocks"),
    [
        ("resnet10t", {}, ["layer1", "layer2", "layer3", "layer4"]),
        ("vit_tiny_patch16_224", {"img_size": 32, "depth": 3}, ["blocks.0", "blocks.1", "blocks.2"]),
        ("convnext_atto", {"depths": (1, 1, 1, 1), "dims": (8, 8, 16, 16)}, [f"stages.{k}" for k in range(4)]),
    ],
)
def test_timms_networks_are_cut_where_they_say(kind: Any, name: str, settings: Any, blocks: list[str]) -> None:
    trained = LocalLearning(
        model=timm.create_model(name, num_classes=10, **settings), auxiliary=kind, reconstruct="input"
    )
    assert trained.block_names == blocks
    data = TensorDataset(torch.randn(4, 3, 32, 32), torch.arange(4))
    before = state(trained.model)
    silent_trainer("auto", max_epochs=1).fit(trained, DataLoader(data, 4))
    assert not torch.equal(state(trained.model), before)
    assert all(parameter.grad is not None for parameter in trained.parameters() if parameter.requires_grad)


def test_blocks_that_cannot_be_found() -> None:
    def refusal(model: Any, **settings: Any) -> str:
        with pytest.raises(ValueError) as error:
            LocalLearning(model=model, **{"input_shape": (1, 8, 8), **settings})
        return str(error.value)

    assert "are too few in SmallConvNet" in refusal("small_convnet")
    assert "no module 'layers.33'" in (message := refusal("small_convnet", blocks=["layers.0", "layers.33"]))
    assert "'layers.3'" in message
    assert "calls ['layers.0', 'layers.3']" in refusal("small_convnet", blocks=["layers.3", "layers.0"])
    message = refusal("small_convnet", blocks=["layers.0", "layers.3"], input_shape=[3, 8, 8])
    assert "input_shape=[3, 8, 8] is not a valid input shape" in message
    swin = timm.create_model("swin_tiny_patch4_window7_224", depths=(1, 1), embed_dim=8, num_heads=(1, 1))
    assert "channels last" in refusal(swin, input_shape=(3, 224, 224))


# ------------------------------------------------------------------------------------------------------ federations


@pytest.mark.integration
@pytest.mark.parametrize("kind", KINDS)
def test_clients_learn_locally_one_by_one_and_in_waves(kind: str) -> None:
    def rows(backward_each: bool = False, **settings: Any) -> Tensor:
        trained = module(kind, backward_each=backward_each)
        strategy = FedAvgStrategy(num_clients=3, **settings)
        # In float32, one ReLU input that rounds to the other side of zero changes the weights by 1e-4.
        silent_trainer(strategy, max_epochs=2, limit_val_batches=0, precision="64-true").fit(
            trained, DigitsDataModule(num_clients=3, batch_size=64)
        )
        return state(trained)

    alone = rows(clients_per_step=1)
    assert torch.equal(alone, rows(backward_each=True, clients_per_step=1))
    if kind == "momentum":
        with pytest.warns(UserWarning, match=r"one by one: LocalLearning\.on_before_optimizer_step needs access"):
            assert torch.equal(rows(clients_per_step=3), alone)
    else:
        torch.testing.assert_close(rows(clients_per_step=3), alone, rtol=0, atol=1e-10)


@pytest.mark.integration
def test_auxiliary_networks_may_stay_with_their_clients() -> None:
    sent = []
    for own in (None, "auxiliary.*"):
        strategy = FedAvgStrategy(num_clients=3, own_parameters=own)
        data = DigitsDataModule(num_clients=3, batch_size=64)
        silent_trainer(strategy, max_epochs=1, limit_val_batches=0).fit(trained := module("augmented"), data)
        sent.append(strategy.exchange.total_bytes)
    of_network = sum(parameter.numel() for parameter in trained.model.parameters())
    of_all = sum(parameter.numel() for parameter in trained.parameters())
    assert sent[0] > sent[1] and sent[0] - sent[1] == 2 * 3 * 4 * (of_all - of_network)


def test_the_slow_copy_follows_in_bfloat16() -> None:
    layers = nn.Sequential(nn.Flatten(), nn.Linear(64, 2), nn.Linear(2, 10))
    nn.init.ones_(layers[2].weight)
    trained = LocalLearning(model=layers, auxiliary="momentum", input_shape=(1, 8, 8), lr=0.0)
    nn.init.constant_(layers[2].weight, 1.5)
    fit(trained, epochs=10, precision="bf16-true")
    slow = trained.auxiliary[0].slow
    assert float(slow.weight.mean()) == pytest.approx(1.5 - 0.5 * 0.995**40, abs=0.015)
    assert torch.equal(slow.bias, layers[2].bias)


@pytest.mark.parametrize("step", [2, 4])
def test_resuming_from_a_step_keeps_the_decay(step: int, tmp_path: Path) -> None:
    settings: Any = {"backward_each": True, "lr_decay_per_epoch": 0.5}
    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
    fit(module("pool", **settings), epochs=1, enable_checkpointing=True, callbacks=[saver])
    trainer = fit(module("pool", **settings), ckpt_path=tmp_path / f"step={step}.ckpt")
    assert trainer.optimizers[0].param_groups[0]["lr"] == LR / 4


def test_a_layer_after_a_block_may_work_in_place():
    def gradient(inplace):
        torch.manual_seed(0)
        layers = nn.Conv2d(1, 4, 3), nn.ReLU(inplace), nn.Conv2d(4, 4, 3), nn.Flatten(), nn.Linear(64, 10)
        module = LocalLearning(["0", "2"], model=nn.Sequential(*layers), input_shape=(1, 8, 8))
        silent_trainer("auto", max_steps=1, limit_val_batches=0).fit(module, DigitsDataModule(num_clients=1))
        return layers[0].weight.grad

    assert torch.equal(gradient(True), gradient(False))
