"""The optimizer recipes under FedAvg equal hand-written loops over their equations, in float64."""

import pytest
import torch
from federations import silent_trainer
from recipe_files import recipe
from torch import nn
from torch.autograd.functional import hessian, jacobian
from torch.nn.functional import cross_entropy, pad
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.modules import ImageClassifier

X = torch.randn(20, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = torch.arange(20) % 3
CLIENTS, ROUNDS = [torch.arange(8), torch.arange(8, 20)], 2
SIZES = [6, 3, 9, 3]  # of the parameters of network()


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 3)).double()


def weights(module):
    return parameters_to_vector(module.parameters()).detach()


def linear(w, x):
    return x @ w[:-3].view(3, -1).T + w[-3:]


def loss_on(batch):
    return lambda w: cross_entropy(linear(w[9:], linear(w[:9], X[batch]).tanh()), Y[batch])


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-10)


def assert_fedavg_follows(step, module, callbacks=None, **options):
    """``step(w, batch, state)`` returns a client's next weights; ``state["global"]`` is the round's global model."""
    x, states = weights(module), [{} for _ in CLIENTS]
    for _ in range(ROUNDS):
        mean = 0
        for indices, kept in zip(CLIENTS, states):
            state = kept if options.get("optimizer_state") == "keep" else {}
            w = state["global"] = x
            for batch in indices.split(4):
                w = step(w, batch, state)
            mean = mean + len(indices) / len(X) * w
        x = mean
    strategy = FedAvgStrategy(num_clients=len(CLIENTS), **options)
    trainer = silent_trainer(strategy, max_epochs=ROUNDS, precision="64-true", callbacks=callbacks)
    trainer.fit(module, DataLoader(FederatedDataset(TensorDataset(X, Y), [each.numpy() for each in CLIENTS]), 4))
    assert_close(weights(module), x)
    return trainer


@pytest.mark.parametrize("clients_per_step", [1, 2])
def test_tract(clients_per_step):
    def step(w, batch, state):
        g = jacobian(loss_on(batch), w)
        moment = sum(x.outer(x) for x in X[batch]) / 4 + 0.1 * torch.eye(2).double()
        g[:6] = torch.linalg.solve(moment, g[:6].view(3, 2), left=False).flatten()
        return w - 0.2 * g

    model = network()
    model[0] = recipe("tract.py")["TrAct"](model[0])
    assert_fedavg_follows(step, ImageClassifier(model, lr=0.2), clients_per_step=clients_per_step)


def test_tract_uses_the_patches_of_a_convolution():
    torch.manual_seed(0)
    layer, images = nn.Conv2d(2, 3, 2, stride=3, padding=1, dilation=2).double(), torch.randn(4, 2, 5, 5).double()
    padded = pad(images, [1] * 4)
    patches = torch.cat([padded[..., i : i + 3 : 2, j : j + 3 : 2].flatten(1) for i in (0, 3) for j in (0, 3)])
    plain, changed = (
        torch.autograd.grad(each(images).square().sum(), layer.weight)[0].flatten(1)
        for each in (layer, recipe("tract.py")["TrAct"](layer, damping=0.5))
    )
    assert_close(changed @ (patches.T @ patches / 16 + 0.5 * torch.eye(8)), plain)
    assert_close(recipe("tract.py")["TrAct"](layer).eval()(images), layer(images))


@pytest.mark.parametrize("option", [{"groups": 2}, {"padding": "same"}, {"padding_mode": "reflect"}])
def test_tract_rejects_convolutions_with_other_patches(option):
    with pytest.raises(ValueError, match="use groups=1, and zero padding"):
        recipe("tract.py")["TrAct"](nn.Conv2d(2, 2, 3, **option))


def test_local_forward_gradient(tmp_path):
    def step(w, batch, state):
        first, second, last, *heads = w.requires_grad_().split([9, 12, 12, 12, 12])
        hidden = [linear(first, X[batch]).tanh()]
        hidden.append(linear(second, hidden[0]).tanh())
        loss = cross_entropy(linear(last, hidden[1]), Y[batch])
        *targets, of_last = torch.autograd.grad(loss, [*hidden, last], retain_graph=True)
        of_blocks, of_heads = [], []
        for block, head, h, target in zip((first, second), heads, hidden, targets):
            local_loss = cross_entropy(linear(head, h), Y[batch])
            guess, of_head = torch.autograd.grad(local_loss, [h, head], retain_graph=True)
            projection = torch.stack([(g @ q) / (q @ q) * q for g, q in zip(target, guess)])
            of_blocks += torch.autograd.grad(h, block, projection, retain_graph=True)
            of_heads.append(of_head)
        return w.detach() - 0.2 * torch.cat([*of_blocks, of_last, *of_heads])

    model = nn.Sequential(network()[:2], nn.Sequential(nn.Linear(3, 3), nn.Tanh()), nn.Linear(3, 3))
    module = recipe("local_forward_gradient.py")["LocalForwardGradient"](
        model, [nn.Linear(3, 3), nn.Linear(3, 3)], lr=0.2
    )
    assert_fedavg_follows(step, module.double()).save_checkpoint(tmp_path / "last.ckpt")
    assert "heads.1.bias" in torch.load(tmp_path / "last.ckpt", weights_only=True)["state_dict"]


def test_smb():
    accepted = set()

    def step(w, batch, state):
        loss = loss_on(batch)
        gradient = jacobian(loss, w)
        trial = w - 4 * gradient
        is_enough = bool(loss(trial) <= loss(w) - 0.1 * 4 * gradient @ gradient)
        accepted.add(is_enough)
        steps = []
        for g, y in zip(gradient.split(SIZES), (jacobian(loss, trial) - gradient).split(SIZES)):
            s = -4 * g
            sigma = (s.norm() * (y.norm() + g.norm() / 0.99) - y @ s) / 2
            model = (2 * sigma * torch.eye(len(g)).double() + y.outer(s) + s.outer(y)) / (s @ s)
            steps.append(torch.linalg.solve(model, -g))
        return trial if is_enough else w + torch.cat(steps)

    assert_fedavg_follows(step, recipe("smb.py")["Classifier"](network(), lr=4.0))
    assert accepted == {True, False}


@pytest.mark.parametrize(("lr", "is_accepted"), [(1.79, True), (1.81, False)])
def test_smb_requires_sufficient_decrease_over_all_groups(lr, is_accepted):
    """On ``|w|^2 / 2`` the condition is ``lr <= 2 (1 - c)``. A tensor with zero gradient stays in place."""
    w = [torch.tensor([value], requires_grad=True) for value in (1.0, 2.0, 0.0)]
    optimizer = recipe("smb.py")["SMB"]([{"params": [each]} for each in w], lr=lr)

    def closure():
        optimizer.zero_grad()
        loss = torch.cat(w).square().sum() / 2
        loss.backward()
        return loss

    assert optimizer.step(closure) == 2.5
    assert (w[0].item() == pytest.approx(1 - lr)) == is_accepted
    assert w[2] == 0


@pytest.mark.parametrize("optimizer_state", ["reset", "keep"])
def test_adamomentum(optimizer_state):
    def average(values, beta):
        return (1 - beta) * sum(beta**age * value for age, value in enumerate(reversed(values)))

    def step(w, batch, state):
        state.setdefault("gradients", []).append(jacobian(loss_on(batch), w))
        t = len(state["gradients"])
        momenta = [average(state["gradients"][: k + 1], 0.9) for k in range(t)]
        v = average([m**2 + 1e-16 / 0.001 for m in momenta], 0.999)
        return (1 - 0.01 * 0.3) * w - 0.01 * (1 - 0.999**t) ** 0.5 / (1 - 0.9**t) * momenta[-1] / v.sqrt()

    module = recipe("adamomentum.py")["Classifier"](network(), lr=0.01, weight_decay=0.3)
    assert_fedavg_follows(step, module, optimizer_state=optimizer_state)


@pytest.mark.parametrize("rank", [5, sum(SIZES)])
def test_saddle_free_newton(rank):
    smallest = []

    def step(w, batch, state):
        h = hessian(loss_on(batch), w)
        if rank < len(w):
            sketch = h @ torch.randn(len(w), rank, dtype=w.dtype, generator=torch.Generator().manual_seed(0))
            projection = sketch @ sketch.pinverse()
            h = projection @ h @ projection
        smallest.append(torch.linalg.eigvalsh(h)[0])
        u, singular_values, _ = torch.linalg.svd(h)
        return w - 0.7 * torch.linalg.solve(u @ (singular_values + 0.3).diag() @ u.T, jacobian(loss_on(batch), w))

    module = recipe("saddle_free_newton.py")["SaddleFreeNewton"](network(), lr=0.7)
    module.rank, module.damping = rank, 0.3
    assert_fedavg_follows(step, module)
    assert min(smallest) < -0.01


@pytest.mark.parametrize(("nesterov", "max_lr"), [(False, 10.0), (True, 10.0), (False, 0.05)])
def test_hessian_lr(nesterov, max_lr):
    class Classifier(ImageClassifier):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), momentum=0.5, weight_decay=0.1, nesterov=nesterov)

    def step(w, batch, state):
        largest = torch.linalg.eigvalsh(hessian(loss_on(slice(None)), state["global"]))[-1] + 0.1
        lr = min(0.2 * (1.5 if nesterov else 3) / largest, max_lr)
        g = jacobian(loss_on(batch), w) + 0.1 * w
        state["m"] = 0.5 * state.get("m", 0) + g
        return w - lr * (g + 0.5 * state["m"] if nesterov else state["m"])

    rate = recipe("hessian_lr.py")["HessianLearningRate"](0.2, max_lr, steps=sum(SIZES), probes=2, batch_size=len(X))
    assert_fedavg_follows(step, Classifier(network()), [rate])


def test_hessian_lr_needs_sgd():
    rate = recipe("hessian_lr.py")["HessianLearningRate"](top=1, steps=4, probes=2)
    trainer = silent_trainer("auto", callbacks=[rate], limit_val_batches=0)
    with pytest.raises(ValueError, match="stability limit of SGD"):
        trainer.fit(ImageClassifier(network(), optimizer="adamw"), DataLoader(TensorDataset(X, Y), 10))


@pytest.mark.parametrize(
    "name", ["adamomentum", "hessian_lr", "local_forward_gradient", "saddle_free_newton", "smb", "tract"]
)
def test_script_runs(name, in_tmp_path, monkeypatch):
    monkeypatch.setenv("PL_TRAINER_FAST_DEV_RUN", "2")
    assert recipe(f"{name}.py", "__main__")["trainer"].callback_metrics["val/loss"].isfinite()
