"""Sub-model strategies against plain PyTorch loops over networks that really are narrower, shallower or pruned."""

import math
from copy import deepcopy
from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import timm
import torch
from federations import silent_trainer
from torch import nn
from torch.nn.functional import cross_entropy, scaled_dot_product_attention
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DynamicReductionStrategy, FedP3Strategy, HeteroFLStrategy, InCoStrategy, client_models
from lightning_fed.data import ClientLoaders, FederatedDataset

N, ROUNDS, CLASSES, WIDTHS = 3, 2, 4, (1.0, 0.6, 0.25)
SHARDS = np.arange(N * 8).reshape(N, 2, 4)
IMAGES = torch.randn(N * 8, 2, 4, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([0, 1, 2, 0] * 2 + [0, 1] * 4 + [1, 2] * 4)  # no client holds class 3
SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=0.1)


class Module(pl.LightningModule):
    def __init__(self, net):
        super().__init__()
        self.net = net

    def training_step(self, batch, batch_idx):
        return cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return SGD(self.parameters())


def fit(strategy, net):
    trainer = silent_trainer(strategy, max_epochs=ROUNDS, precision="64-true")
    dataset = FederatedDataset(TensorDataset(IMAGES, LABELS), [*SHARDS.reshape(N, -1)])
    trainer.fit(Module(deepcopy(net)), DataLoader(dataset, 4))
    return trainer.lightning_module.net.state_dict(), trainer.strategy.exchange.total_bytes


def train(net, client, logit_mask=1):
    optimizer = SGD(net.parameters())
    for batch in SHARDS[client]:
        optimizer.zero_grad()
        cross_entropy(net(IMAGES[batch]) * logit_mask, LABELS[batch]).backward()
        optimizer.step()
    return {name: value for name, value in net.state_dict().items() if value.is_floating_point()}


def assert_equal(found, expected):
    names = [name for name in expected if "num_batches" not in name]
    torch.testing.assert_close({n: found[n] for n in names}, {n: expected[n] for n in names}, rtol=0, atol=1e-10)


def seeded(make, *args):
    torch.manual_seed(0)
    return make(*args).double()


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


def mlp(width=1.0):
    a, b = math.ceil(7 * width), math.ceil(6 * width)
    return nn.Sequential(
        nn.Flatten(), nn.Linear(32, a), nn.Sigmoid(), nn.Linear(a, b), nn.ReLU(), nn.Linear(b, CLASSES)
    )


def convnet(width=1.0):
    a, b = math.ceil(6 * width), math.ceil(7 * width)
    stem = nn.Conv2d(2, a, 3, padding=1), nn.BatchNorm2d(a), nn.ReLU(inplace=True), nn.MaxPool2d(2)
    block = Residual(nn.Conv2d(a, a, 3, padding=1, groups=a), nn.BatchNorm2d(a), nn.PReLU(a), nn.Conv2d(a, a, 1))
    return nn.Sequential(*stem, block, nn.Conv2d(a, b, 1), nn.Tanh(), nn.Flatten(), nn.Linear(4 * b, CLASSES))


def resnet18(width=1.0):
    """timm's ResNet-18 with few channels."""
    channels = [math.ceil(count * width) for count in (5, 6, 7, 8)]
    net = timm.models.ResNet(timm.models.resnet.BasicBlock, (2, 2, 2, 2), CLASSES, 2, channels=channels)
    net.conv1, net.bn1 = nn.Conv2d(2, channels[0], 3, padding=3, bias=False), nn.BatchNorm2d(channels[0])
    net.maxpool, net.layer1[0].conv1 = nn.Identity(), nn.Conv2d(channels[0], channels[0], 3, padding=1, bias=False)
    net.layer1[0].downsample = None
    net.conv1.padding = (5, 5)  # leaves 2x2 pixels after three strides
    return net


class Attention(nn.Module):
    def __init__(self, is_fused):
        super().__init__()
        self.q, self.k, self.v, self.out = (nn.Linear(8, 8) for _ in range(4))
        self.is_fused = is_fused

    def forward(self, x):
        q, k, v = (layer(x).unflatten(-1, (4, 2)).transpose(1, 2) for layer in (self.q, self.k, self.v))
        mixed = scaled_dot_product_attention(q, k, v) if self.is_fused else (q @ k.mT).softmax(dim=-1) @ v
        return self.out(mixed.transpose(1, 2).flatten(2))


def transformer(width=1.0):
    """Four kinds of attention, each followed by an MLP whose first layer has at most 7 outputs."""
    hidden = math.ceil(7 * width)
    blocks = [timm.models.vision_transformer.Block(8, 2, mlp_ratio=hidden / 8)]
    for is_fused in (False, True):
        feedforward = nn.Linear(8, hidden), nn.GELU(), nn.Linear(hidden, 8)
        blocks += [Residual(nn.LayerNorm(8), Attention(is_fused)), Residual(nn.LayerNorm(8), *feedforward)]
    return around(nn.Sequential(*blocks, nn.TransformerEncoderLayer(8, 2, hidden, dropout=0.0, batch_first=True)))


def heterofl(make):
    server, sent = seeded(make), 0
    x = {name: value.detach() for name, value in server.named_parameters()}
    for _ in range(ROUNDS):
        totals, counts = ({name: torch.zeros_like(value) for name, value in x.items()} for _ in range(2))
        for client, width in enumerate(WIDTHS):
            net, held = seeded(make, width), torch.isin(torch.arange(CLASSES), LABELS[SHARDS[client]])
            corners = {name: tuple(map(slice, value.shape)) for name, value in net.named_parameters()}
            net.load_state_dict({name: x[name][corner] for name, corner in corners.items()}, strict=False)
            for layer, whole in zip(net.modules(), server.modules()):
                if isinstance(layer, (nn.Linear, nn.Conv2d)) and len(layer.weight) < len(whole.weight):
                    layer.register_forward_hook(lambda layer, args, output, width=width: output / width)
            trained = train(net, client, held)
            for name, corner in corners.items():
                mask = torch.ones_like(trained[name])
                if name in [*corners][-2:]:
                    mask[~held] = 0
                totals[name][corner] += mask * trained[name]
                counts[name][corner] += mask
                sent += 2 * 8 * int(mask.sum())
        for name, value in x.items():
            value.copy_(torch.where(counts[name] > 0, totals[name] / counts[name], value))
    torch.optim.swa_utils.update_bn([IMAGES[batch] for batch in SHARDS.reshape(-1, 4)], server)
    return server.state_dict(), sent


@pytest.mark.parametrize(("make", "vectorized"), [(mlp, 1), (convnet, 1), (convnet, 3), (resnet18, 1)])
def test_heterofl_trains_narrower_networks(make, vectorized):
    found, sent = fit(HeteroFLStrategy(num_clients=N, widths=WIDTHS, clients_per_step=vectorized), seeded(make))
    expected, expected_bytes = heterofl(make)
    assert_equal(found, expected)
    assert sent == expected_bytes


def test_heterofl_narrows_only_the_mlps_of_a_transformer():
    with pytest.warns(UserWarning, match="Only 4 of 20 hidden layers are narrowed"):
        found, sent = fit(HeteroFLStrategy(num_clients=N, widths=WIDTHS), seeded(transformer))
    expected, expected_bytes = heterofl(transformer)
    assert_equal(found, expected)
    assert sent == expected_bytes


@pytest.mark.parametrize("kind", [HeteroFLStrategy, FedP3Strategy])
def test_personal_models_are_evaluated_restored_and_exported(kind, tmp_path):
    class Validated(Module):
        def validation_step(self, batch, batch_idx):
            found.append(self.net(batch[0]))

    make, path, found = partial(kind, num_clients=N, evaluate="personal"), tmp_path / "run.ckpt", []
    own = ClientLoaders([TensorDataset(IMAGES[shard], LABELS[shard]) for shard in SHARDS[:, 0]], batch_size=4)
    dataset = FederatedDataset(TensorDataset(IMAGES, LABELS), [*SHARDS.reshape(N, -1)])
    trainer = silent_trainer(make(), max_epochs=ROUNDS, precision="64-true")
    trainer.fit(Validated(seeded(mlp)), DataLoader(dataset, 4), own)
    trainer.save_checkpoint(path)
    silent_trainer(make(), precision="64-true").validate(Validated(seeded(mlp)), own, path, verbose=False)
    module, exported = Module(seeded(mlp)), []
    for client, shard in enumerate(SHARDS[:, 0]):
        module.load_state_dict(client_models(path)[client])
        exported.append(module.net(IMAGES[shard]).detach())
        if kind is HeteroFLStrategy:
            assert exported[-1][0].nonzero().flatten().tolist() == LABELS[SHARDS[client]].unique().tolist()
    torch.testing.assert_close(found[-2 * N :], 2 * exported, rtol=0, atol=1e-10)


def deep(depth=3):
    blocks = [Residual(nn.Conv2d(3, 3, 3, padding=1, bias=False), nn.BatchNorm2d(3), nn.Tanh()) for _ in range(depth)]
    skipped = [nn.Identity()] * (3 - depth)
    return nn.Sequential(nn.Conv2d(2, 3, 1), *blocks, *skipped, nn.Flatten(), nn.Linear(48, CLASSES))


def layerwise_mean(uploads):
    return {
        name: torch.stack([each[name] for each in uploads if name in each]).mean(0) for name in set().union(*uploads)
    }


def size_of(tensors):
    return 8 * sum(value.numel() for value in tensors.values())


def normalized(g, g0):
    theta = min(5, abs((g0 * g).sum()) / ((g0 * g0).sum() + 1e-7))
    return (g / (g.norm() + 1e-7) + theta * g0 / (g0.norm() + 1e-7)) * (g.norm() + g0.norm()) / 2


@pytest.mark.parametrize("vectorized", [1, 3])
def test_inco_trains_shallower_networks(vectorized):
    x, sent = seeded(deep).state_dict(), 0
    for _ in range(ROUNDS):
        nets = [seeded(deep, depth) for depth in (3, 2, 1)]
        for net in nets:
            net.load_state_dict(x, strict=False)
        uploads = [train(net, client) for client, net in enumerate(nets)]
        mean, sent = layerwise_mean(uploads), sent + 2 * sum(map(size_of, uploads))
        for name, kernel in ((name, kernel) for name in ("2.0.weight", "3.0.weight") for kernel in np.ndindex(3, 3)):
            g0, g = ((mean[each] - x[each])[kernel] for each in ("1.0.weight", name))
            mean[name][kernel] = x[name][kernel] + normalized(g, g0).clamp(-0.01, 0.01)
        x = mean
    options = {"skipped": [[], ["net.3"], ["net.[23]"]], "max_change": 0.01, "clients_per_step": vectorized}
    found, found_bytes = fit(InCoStrategy(num_clients=N, **options), seeded(deep))
    assert_equal(found, x)
    assert found_bytes == sent


@pytest.mark.parametrize("rule", ["normalized", "projection"])
def test_inco_applies_its_rule_to_only_the_chosen_layers(rule):
    x = seeded(deep).state_dict()
    for _ in range(ROUNDS):
        nets = [seeded(deep) for _ in range(N)]
        for net in nets:
            net.load_state_dict(x, strict=False)
        mean = layerwise_mean([train(net, client) for client, net in enumerate(nets)])
        for kernel in np.ndindex(3, 3):
            g0, g = ((mean[name] - x[name])[kernel] for name in ("2.0.weight", "3.0.weight"))
            new = normalized(g, g0) if rule == "normalized" else g - min(0, (g0 * g).sum()) / (g0 * g0).sum() * g0
            mean["3.0.weight"][kernel] = x["3.0.weight"][kernel] + new
        x = mean
    strategy = InCoStrategy(num_clients=N, layers="net.[23].0.weight", rule=rule, max_change=None)
    assert_equal(fit(strategy, seeded(deep))[0], x)


def test_the_layers_of_fedp3_are_evenly_spaced_and_wrap_around():
    strategy = FedP3Strategy(num_clients=N, layers_per_client=3, density=1.0)
    fit(strategy, nn.Sequential(nn.Conv2d(2, 2, 1), *deep()))
    layers = [{name.split(".")[1] for name in strategy.uploaded_by(client)} for client in range(N)]
    assert layers == [{*"0126"}, {*"1236"}, {*"3406"}]
    assert strategy.select(0).received.all() and strategy.select(0).index_bytes == 0


@pytest.mark.parametrize("personal_head", [False, True])
def test_fedp3_prunes_the_layers_that_a_client_does_not_upload(personal_head):
    x, sent, heads = seeded(deep).state_dict(), 0, [{}] * N
    for _ in range(ROUNDS):
        uploads = []
        for client, own in enumerate(("015", "125", "235")):
            net = seeded(deep)
            net.load_state_dict(x | heads[client], strict=False)
            for name, weight in net.state_dict().items():
                if weight.dim() > 1 and name[0] not in own:
                    weight[weight.abs() < weight.abs().flatten().topk(math.ceil(0.7 * weight.numel())).values[-1]] = 0
                    sent += 8 * int(weight.count_nonzero()) + math.ceil(weight.numel() / 8)
                elif weight.is_floating_point():
                    sent += 8 * weight.numel()
            uploads.append({n: value for n, value in train(net, client).items() if n[0] in own or "running" in n})
        x, sent = layerwise_mean(uploads), sent + sum(map(size_of, uploads))
        if personal_head:  # the global model has the mean head, which is never sent
            heads = [{name: each[name] for name in ("5.weight", "5.bias")} for each in uploads]
            sent -= 2 * sum(map(size_of, heads))
    found, found_bytes = fit(FedP3Strategy(num_clients=N, density=0.7, personal_head=personal_head), seeded(deep))
    assert_equal(found, x)
    assert found_bytes == sent


def test_rotating_masks_cover_every_weight():
    strategy = DynamicReductionStrategy(num_clients=N, densities=[0.5, 0.25, 0.25], masks="rotating")
    fit(strategy, seeded(mlp))
    assert torch.stack([strategy.select(client).sent for client in range(N)]).any(dim=0).all()


def around(layer):
    return nn.Sequential(nn.Flatten(2), nn.Linear(16, 8), layer, nn.Flatten(), nn.Linear(16, CLASSES))


def grouped(layer):
    return nn.Sequential(nn.Conv2d(2, 4, 1), layer, nn.Flatten(), nn.Linear(64, CLASSES))


class Recomputed(nn.Tanh):
    def __init__(self, reentrant):
        super().__init__()
        self.reentrant = reentrant

    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=self.reentrant)


@pytest.mark.parametrize("net", [around(nn.LayerNorm(8)), grouped(nn.GroupNorm(2, 4))], ids=["layer", "group"])
def test_normalization_across_channels_needs_consent(net):
    with pytest.raises(ValueError, match=r"normalizes across channels.*allow_inexact=True"):
        fit(HeteroFLStrategy(num_clients=N), net)
    strategy = HeteroFLStrategy(num_clients=N, allow_inexact=True, mask_classes=False)
    assert all(value.isfinite().all() for value in fit(strategy, net)[0].values())
    *_, scale, _, head, _ = strategy.parameters_in(strategy.select(1).sent).values()
    assert scale.double().mean() == head.double().mean() == 0.5


@pytest.mark.parametrize(
    ("make", "net", "message"),
    [
        (HeteroFLStrategy, around(nn.TransformerEncoderLayer(8, 2, 1)), r"'net.2.self_attn'.*mixes channels"),
        (HeteroFLStrategy, around(nn.Softmax(dim=2)), "mixes channels"),
        (HeteroFLStrategy, grouped(nn.Conv2d(4, 4, 1, groups=2)), "has groups of several channels"),
        (partial(HeteroFLStrategy, widths=[0.5]), mlp(), "leaves some channels untrained"),
        (partial(HeteroFLStrategy, widths=[0.5, 0.5, 0.5, 1]), mlp(), "gives none of the 3 clients"),
        (partial(HeteroFLStrategy, evaluate="clients"), mlp(), "evaluates only the global model"),
        (partial(FedP3Strategy, layers_per_client=1), deep(), "never upload some of the 4 layers. Set it to 2"),
        (partial(FedP3Strategy, max_update_norm=1.0), mlp(), "averages parts of models"),
        (partial(InCoStrategy, skipped=[[], ["net.9"]]), deep(), "matches no submodule"),
        (partial(InCoStrategy, skipped=[["net.3"]]), deep(), "All clients skip 'net.3'"),
        (partial(InCoStrategy, skipped=[[], ["net.0"]]), deep(), "changes the shape of its input"),
    ],
)
def test_errors(make, net, message):
    with pytest.raises(ValueError, match=message):
        fit(make(num_clients=N), net)


@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing_is_rejected(reentrant):
    with pytest.raises(RuntimeError, match="without the client's mask"):
        fit(DynamicReductionStrategy(num_clients=N), around(Recomputed(reentrant)))


def test_a_transposed_convolution_has_its_output_channels_second():
    strategy = HeteroFLStrategy(num_clients=N)
    fit(strategy, nn.Sequential(nn.ConvTranspose2d(2, 2, 1), nn.Flatten(), nn.Linear(32, CLASSES)))
    assert strategy.parameters_in(strategy.select(1).sent)["net.0.weight"].squeeze().tolist() == [[True, False]] * 2


@pytest.mark.filterwarnings("ignore:`torch.nn.utils.weight_norm` is deprecated")
@pytest.mark.parametrize("normalized", [nn.utils.weight_norm, nn.utils.parametrizations.weight_norm])
@pytest.mark.parametrize(
    "strategy",
    [
        partial(FedP3Strategy, density=0.05, layers_per_client=2),
        partial(DynamicReductionStrategy, densities=[0.05]),
        partial(DynamicReductionStrategy, densities=[0.05], masks="rotating"),
    ],
)
def test_pruning_leaves_every_normalized_row_a_direction(strategy, normalized):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Flatten(), nn.Linear(32, 8), normalized(nn.Linear(8, 8)), nn.Linear(8, CLASSES)).double()
    data = ClientLoaders([TensorDataset(IMAGES[own], LABELS[own]) for own in SHARDS.reshape(N, -1)], batch_size=4)
    silent_trainer(strategy(), max_epochs=2, precision="64-true").fit(Module(net), data)
    assert net(IMAGES).isfinite().all()
