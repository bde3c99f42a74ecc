"""A program's data, network, optimizers and schedulers: plain PyTorch, shared by the fit and the reference loop."""

import random
from collections import defaultdict
from functools import cache, partial
from itertools import accumulate

import torch
from torch import nn
from torch.jit._script import script, script_method  # torch 2.16 does not export them
from torch.nn.utils import parametrizations
from torch.optim import lr_scheduler

CLASSES, FEATURES, HIDDEN, BATCH, VALIDATION_SAMPLES = 4, 6, 8, 8, 13
PER_STEP = ("cosine", "one_cycle", "warm_up", "sequential", "cyclic", "restarts")


def num_clients(p):
    return p.get("clients", 4)


def max_epochs(p):
    return p.get("max_epochs", 3)


def has_statistics(p):
    return "batchnorm" in p or p.get("layer") in ("instance_norm", "cumulative_norm")


def dtype_of(p):
    return torch.float32 if "precision" in p else torch.float64


def shards(p):
    """The sample numbers of each client."""
    rng, bounds = random.Random(p.get("unequal")), (4, 56) if "skewed" in p else (9, 26)
    sizes = [rng.randint(*bounds) if "unequal" in p else 20 for _ in range(num_clients(p))]
    return [list(range(end - size, end)) for size, end in zip(sizes, accumulate(sizes))]


@cache
def _samples(are_tokens, count, seed):
    generator = torch.Generator().manual_seed(seed)
    if are_tokens:  # distinct sequences, so that an input identifies its sample
        numbers = torch.randperm(CLASSES**FEATURES, generator=generator)[:count, None]
        x = numbers // CLASSES ** torch.arange(FEATURES) % CLASSES
        return x, x[:, 0].clone()
    x = torch.randn(count, FEATURES, generator=generator)
    return x, x[:, :CLASSES].argmax(dim=1)


def training_samples(p):
    copies = num_clients(p) if "identical" in p else 1
    x, y = _samples(p.get("body") == "embedding", sum(map(len, shards(p))) // copies, 1)
    return x.repeat(copies, 1), y.repeat(copies)


def validation_samples(p):
    return _samples(p.get("body") == "embedding", VALIDATION_SAMPLES, 2)


def halve(layer, inputs, output):
    return output / 2


class Recurrent(nn.GRU):
    def forward(self, x):
        return super().forward(x[None])[0][0]


class OnTokens(nn.Sequential):
    def forward(self, x):
        return super().forward(x.view(len(x), 2, -1)).flatten(1)


def scripted_scale():
    class ScriptedScale(torch.jit.ScriptModule):
        """A subclass whose compiled code assigns its buffer anew."""

        def __init__(self):
            super().__init__()
            self.gain = nn.Parameter(torch.ones(HIDDEN))
            self.register_buffer("level", torch.ones(HIDDEN))

        @script_method
        def forward(self, x):
            if self.training:
                self.level = 0.9 * self.level + 0.1 * x.detach().abs().mean(dim=0)
            return x * self.gain / self.level

    return ScriptedScale()


LAYERS = {
    "scripted": lambda: script(nn.Sequential(nn.Linear(HIDDEN, HIDDEN))),
    "scripted_scale": scripted_scale,
    "attention": lambda: OnTokens(nn.TransformerEncoderLayer(HIDDEN // 2, 2, 4, dropout=0.0, batch_first=True)),
    "instance_norm": lambda: OnTokens(nn.InstanceNorm1d(2, affine=True, track_running_stats=True)),
    "cumulative_norm": lambda: OnTokens(nn.BatchNorm1d(2, momentum=None)),
    "orthogonal": lambda: parametrizations.orthogonal(nn.Linear(HIDDEN, HIDDEN)),
    "prelu": nn.PReLU,
    "layer_norm": partial(nn.LayerNorm, HIDDEN),
    "recurrent": partial(Recurrent, HIDDEN, HIDDEN),
    "weight_norm": lambda: parametrizations.weight_norm(nn.Linear(HIDDEN, HIDDEN)),
    "spectral_norm": lambda: parametrizations.spectral_norm(nn.Linear(HIDDEN, HIDDEN)),
}


class Network(nn.Module):
    def __init__(self, p):
        super().__init__()
        self.body, has_norm = p.get("body"), "batchnorm" in p
        if self.body == "embedding":
            self.embedding = nn.Embedding(CLASSES, HIDDEN)
        if self.body == "convolution":
            self.encoder, norm = nn.Conv2d(1, 2, (1, 2), bias=not has_norm), nn.BatchNorm2d(2)
        else:
            width = FEATURES * HIDDEN if self.body else FEATURES
            self.encoder, norm = nn.Linear(width, HIDDEN, bias=not has_norm), nn.BatchNorm1d(HIDDEN)
        self.norm = norm if has_norm else nn.Identity()
        self.dropout = nn.Dropout(0.2) if "dropout" in p else nn.Identity()
        self.hidden, self.twin, self.head = nn.Linear(HIDDEN, HIDDEN), None, nn.Linear(HIDDEN, CLASSES)
        if "tied" in p and self.body == "embedding":
            self.head.weight = self.embedding.weight
        elif "tied" in p:
            self.twin = nn.Linear(HIDDEN, HIDDEN)
            self.twin.weight = self.hidden.weight
        if "layer" in p:
            self.twin = LAYERS[p["layer"]]()
        self.encoder.requires_grad_("encoder" not in p)
        self.needs_hook, self.first_scale = "lazy_hook" in p, 2 if p.get("lazy_hook") == "scales_once" else None

    def forward(self, x):
        if self.needs_hook:  # as transformers does when it is first asked for hidden states
            self.dropout.register_forward_hook(halve)
            self.needs_hook = False
            x = x if self.first_scale is None else x * self.first_scale
        if self.body:
            x = self.embedding(x).flatten(1) if self.body == "embedding" else x.reshape(-1, 1, 2, 3)
        x = self.hidden(self.dropout(self.norm(self.encoder(x)).relu().flatten(1))).tanh()
        return self.head(x if self.twin is None else self.twin(x).tanh())


def network(p):
    torch.default_generator.manual_seed(0)
    return Network(p)


class CountingSGD(torch.optim.SGD):
    """SGD with its own warm-up, whose counter is outside of its ``state``."""

    def __init__(self, parameters, lr, place="attribute"):
        super().__init__(parameters, lr=lr)
        self.place = place
        self.counters()["steps_taken"] = torch.zeros(()) if place == "tensor" else 0

    def counters(self):
        return {"attribute": vars(self), "defaults": self.defaults}.get(self.place, self.param_groups[0])

    def step(self, closure=None):
        loss = None if closure is None else closure()
        self.counters()["steps_taken"] += 1
        warm_up = min(1, int(self.counters()["steps_taken"]) / 4)
        with torch.no_grad():
            for group in self.param_groups:
                for weight in (weight for weight in group["params"] if weight.grad is not None):
                    weight.add_(weight.grad, alpha=-group["lr"] * warm_up)
        return loss


class Lookahead(torch.optim.Optimizer):
    """A wrapper that skips ``Optimizer.__init__``, as most published ones do."""

    def __init__(self, parameters, inner=None):
        self.inner = OPTIMIZERS[inner](parameters) if inner else torch.optim.SGD(parameters, lr=0.05, momentum=0.9)
        self.state = defaultdict(dict)
        self.param_groups, self.defaults = self.inner.param_groups, self.inner.defaults

    def step(self, closure=None):
        loss = self.inner.step(closure)
        for weight in (weight for group in self.param_groups for weight in group["params"] if weight.grad is not None):
            slow = self.state[weight].setdefault("slow", weight.detach().clone())
            weight.data.copy_(slow.lerp_(weight.data, 0.8))
        return loss

    def zero_grad(self, set_to_none=True):
        self.inner.zero_grad(set_to_none)

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.param_groups = self.inner.param_groups


class ListedLookahead(Lookahead):
    """Keeps the inner optimizer in a list, as wrappers that combine several do."""

    inner = property(lambda self: self.optimizers[0], lambda self, inner: setattr(self, "optimizers", [inner]))


class Langevin(torch.optim.SGD):
    def step(self, closure=None):
        loss = super().step(closure)
        for weight in (weight for group in self.param_groups for weight in group["params"] if weight.grad is not None):
            weight.data.add_(torch.randn_like(weight), alpha=1e-3)
        return loss


COUNTING = {f"counting_{x}": partial(CountingSGD, lr=0.1, place=x) for x in ("group", "tensor", "defaults")}
OPTIMIZERS = {
    None: partial(torch.optim.SGD, lr=0.1),
    "momentum": partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=5e-4),
    "adam": partial(torch.optim.Adam, lr=0.01),
    "adamw": partial(torch.optim.AdamW, lr=0.01, weight_decay=0.05),
    "counting": partial(CountingSGD, lr=0.1),
    "rmsprop": partial(torch.optim.RMSprop, lr=0.003, eps=1e-3, momentum=0.5, centered=True),
    "adagrad": partial(torch.optim.Adagrad, lr=0.05, initial_accumulator_value=0.1, lr_decay=0.1),
    "nesterov": partial(torch.optim.SGD, lr=0.05, momentum=0.9, nesterov=True),
    "lookahead": Lookahead,
    "listed_lookahead": ListedLookahead,
    "wrapped_counting": partial(Lookahead, inner="counting_group"),
    **COUNTING,
    "adamax": partial(torch.optim.Adamax, lr=0.01),
    "asgd": partial(torch.optim.ASGD, lr=0.1),
    "fused": partial(torch.optim.AdamW, lr=0.01, fused=True),
    "foreach": partial(torch.optim.Adam, lr=0.01, foreach=True, amsgrad=True),
    "radam": partial(torch.optim.RAdam, lr=0.05),
    "nadam": partial(torch.optim.NAdam, lr=0.01),
    "adadelta": partial(torch.optim.Adadelta, lr=1.0, eps=1e-4),
    "adafactor": partial(torch.optim.Adafactor, lr=0.02),
}
NO_MOMENTUM = ("counting", *COUNTING, "adagrad", "asgd", "adadelta", "adafactor")


def optimized_parameters(p, net):
    takes_all = p.get("encoder") == "unfrozen_later"
    return {name: weight for name, weight in net.named_parameters() if weight.requires_grad or takes_all}


def optimizers(p, net):
    groups = {False: [], True: []}
    for name, weight in optimized_parameters(p, net).items():
        groups["two_optimizers" in p and ("head" in name or "lora_B" in name)].append(weight)
    make = partial(Langevin, lr=0.1) if "noisy_update" in p else OPTIMIZERS[p.get("optimizer")]
    return [make(by_rate(p, group)) for group in groups.values() if group]


def by_rate(p, weights):
    """The parameters of an optimizer, perhaps in two groups."""
    if "param_groups" not in p or len(weights) < 2:
        return weights
    return [{"params": weights[1:]}, {"params": weights[:1], "lr": 0.003}]


def scheduler(p, optimizer, total_steps):
    """``total_steps`` is a function, since most schedulers do not need the length of the fit."""
    return {
        "cosine": lambda: lr_scheduler.CosineAnnealingLR(optimizer, total_steps()),
        "one_cycle": lambda: lr_scheduler.OneCycleLR(
            optimizer, optimizer.defaults["lr"], total_steps(), cycle_momentum=p.get("optimizer") not in NO_MOMENTUM
        ),
        "warm_up": lambda: lr_scheduler.LinearLR(optimizer, 0.2, total_iters=12),
        "sequential": lambda: lr_scheduler.SequentialLR(
            optimizer, [lr_scheduler.LinearLR(optimizer, 0.2, 1, 4), lr_scheduler.ExponentialLR(optimizer, 0.9)], [4]
        ),
        "cyclic": lambda: lr_scheduler.CyclicLR(optimizer, 0.003, 0.02, 3, cycle_momentum=False),
        "restarts": lambda: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 4, eta_min=0.001),
        "epochs": lambda: lr_scheduler.StepLR(optimizer, 1, 0.6),
        "plateau": lambda: lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.05),
    }[p["scheduler"]]()
