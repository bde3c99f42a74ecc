"""One client of the reference loop: a network with its own optimizers, in plain PyTorch."""

from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy, one_hot

from tests.generated import problem
from tests.generated.problem import BATCH, CLASSES

RHO = 0.05


def flatten(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors] or [torch.zeros(0)])


def assign(tensors, vector):
    for tensor, part in zip(tensors, vector.split([tensor.numel() for tensor in tensors])):
        tensor.data.copy_(part.view_as(tensor))


class Learner:
    def __init__(self, p, lr_scale=1.0):
        self.p, self.lr_scale, self.net = p, lr_scale, problem.network(p).to(problem.dtype_of(p))
        named = problem.optimized_parameters(p, self.net)
        self.weights = list(named.values())
        self.personal = [named.pop("head.bias")] if "own_parameters" in p else []
        self.shared = list(named.values())
        self.buffers = [buffer for buffer in self.net.buffers() if buffer.is_floating_point()]
        self.autocast = partial(torch.autocast, "cpu", torch.bfloat16, p.get("precision") == "bf16-mixed")
        self.window = []  # minibatches since the last optimizer step
        self.reset()

    def reset(self):
        self.optimizers, self.slow_gradients = problem.optimizers(self.p, self.net), {}

    def start_round(self):
        self.start = {weight: weight.detach().clone() for weight in self.shared}

    def loss(self, x, y, generator_state):
        if generator_state is not None:
            torch.set_rng_state(generator_state)
        self.net.norm.train(len(x) > 1 or self.net.body == "convolution")  # one value has no batch statistics
        with self.autocast():
            return cross_entropy(self.net(x), y) / self.p.get("accumulate_grad_batches", 1)

    def gradients(self, weights, minibatches, statistics):
        """``statistics`` gets the buffers before each minibatch, or restores them if it has them already."""
        parts = []
        for number, minibatch in enumerate(minibatches):
            assign(self.buffers, statistics.setdefault(number, flatten(self.buffers)))
            parts.append(torch.autograd.grad(self.loss(*minibatch), weights))
        return [sum(of_weight) for of_weight in zip(*parts)]

    def backward(self, weights, minibatches):
        """Set the gradients of an accumulation window. SAM perturbs once, along their sum."""
        weights = [weight for weight in weights if weight.requires_grad]
        minibatches = [(x, y, torch.get_rng_state() if state is None else state) for x, y, state in minibatches]
        gradients = self.gradients(weights, minibatches, seen := {})
        if "sam" in self.p or self.p["strategy"] == "dfedsam":
            origin, statistics, direction = flatten(weights), flatten(self.buffers), flatten(gradients)
            assign(weights, origin + RHO * direction / direction.norm())
            gradients = self.gradients(weights, minibatches, seen)
            assign(weights, origin)
            assign(self.buffers, statistics)
        for weight, gradient in zip(weights, gradients):
            weight.grad = gradient

    def step(self, number, hyperparameters):
        """Step one optimizer, with the scheduled hyperparameters."""
        optimizer = self.optimizers[number]
        group = optimizer.param_groups[0]
        own = {key: group[key] for key in ("params", "steps_taken") if key in group}
        group.update(hyperparameters, **own, lr=hyperparameters["lr"] * self.lr_scale)
        weights = [weight for weight in group["params"] if weight.grad is not None]
        for weight in weights:
            if "mu" in self.p and weight in self.start:
                weight.grad = weight.grad + self.p["mu"] * (weight.data - self.start[weight])
            if "grokfast" in self.p:
                self.slow_gradients[weight] = 0.8 * self.slow_gradients.get(weight, weight.grad) + 0.2 * weight.grad
                weight.grad = weight.grad + 0.5 * self.slow_gradients[weight]
        if self.p.get("clip") == "norm":
            nn.utils.clip_grad_norm_(weights, 0.3)
        elif "clip" in self.p:
            nn.utils.clip_grad_value_(weights, 0.05)
        optimizer.step()
        optimizer.zero_grad()

    def train_on_window(self, groups):
        """One local step. With ``groups=None`` it only computes the gradients."""
        window, self.window = self.window, []
        if self.p.get("two_optimizers") == "in_turn":
            ((x, y, state),) = window
            for number, optimizer in enumerate(self.optimizers):
                self.backward(optimizer.param_groups[0]["params"], [(x, y, None if number else state)])
                self.step(number, groups[number])
            return
        self.backward(self.weights, window)
        for number, group in enumerate(groups or ()):
            self.step(number, group)

    def scores(self):
        p, (x, y) = self.p, problem.validation_samples(self.p)
        if limit := p.get("overfit_batches", p.get("limit_val_batches")):  # clients' loaders follow each other
            parts = y.tensor_split(problem.num_clients(p) if "client_validation" in p else 1)
            size = sum([len(batch) for part in parts for batch in part.split(BATCH)][:limit])
            x, y = x[:size], y[:size]
        with torch.no_grad(), self.autocast():
            logits = self.net.eval()(x.to(problem.dtype_of(p)) if x.is_floating_point() else x)
            loss = cross_entropy(logits, y)
        self.net.train()
        predicted, true = one_hot(logits.argmax(dim=1), CLASSES), one_hot(y, CLASSES)
        hits = (predicted * true).sum(dim=0)
        f1 = (2 * hits / (predicted + true).sum(dim=0)).nanmean()
        return {"val_loss": float(loss), "val_acc": float(hits.sum() / len(y)), "val_f1": float(f1)}
