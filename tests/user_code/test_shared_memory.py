"""Buffers that share memory, or only seem to."""

import pytest
import torch
from gpu.training import SaveAfter, assert_same, fit, strategy
from gpu_behavior import OddNet


def with_buffers(make, after_step=lambda module: None):
    class Module(OddNet):
        def __init__(self):
            super().__init__()
            first, second = make()
            self.register_buffer("first", first)
            self.net.register_buffer("second", second)

        def on_train_batch_end(self, *_):
            after_step(self)

    return Module


def aliases():
    values = torch.zeros(2)
    return values, values.detach()


@pytest.mark.parametrize("name", ["fedavg", "dfedsam"])
def test_identical_views_follow_each_others_writes(name, tmp_path):
    module, path = with_buffers(aliases, lambda module: module.first.add_(1)), tmp_path / "run.ckpt"
    whole = fit(strategy(name), "cpu", module, callbacks=[SaveAfter(path)])
    torch.testing.assert_close(whole.lightning_module.net.second, torch.full((2,), 4.0))
    assert_same(fit(strategy(name), "cpu", module, path), whole, tolerance=0)


def test_assigning_one_of_them_warns():
    module = with_buffers(aliases, lambda module: setattr(module, "first", module.first + 1))
    with pytest.warns(UserWarning, match="'first' of Module was assigned a new tensor"):
        fit(strategy("fedavg"), "cpu", module)


@pytest.mark.parametrize(
    "make",
    [lambda: torch.arange(8.0).view(4, 2).unbind(1), lambda: [part.expand(9) for part in torch.arange(2.0)]],
    ids=["columns", "expanded"],
)
def test_disjoint_views_are_accepted(make):
    module = fit(strategy("fedavg"), "cpu", with_buffers(make)).lightning_module
    torch.testing.assert_close([module.first, module.net.second], [*make()])


def test_partly_overlapping_views_are_rejected():
    values = torch.zeros(3)
    with pytest.raises(ValueError, match="share memory"):
        fit(strategy("fedavg"), "cpu", with_buffers(lambda: (values[:2], values[1:])))
