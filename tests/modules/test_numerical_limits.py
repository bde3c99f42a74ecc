"""Losses, metrics and callbacks on tiny gradients, small batches, ignored labels and half precision."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.demos.boring_classes import BoringModel
from small_denoisers import batches, unet_config
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import GenerativeMetrics, GradientWeightAlignment, Grokfast
from lightning_fed.metrics import KernelDistance, Memorization
from lightning_fed.modules import BalancedAccuracyLoss, ClassNormalizedLoss
from lightning_fed.modules.diffusion import ConsistencyTraining, DiffusionTraining, FDistill


def test_a_fitted_class_has_a_gradient_of_norm_at_most_one():
    logits = nn.Parameter(torch.tensor([[60.0, 0.0]]))
    ClassNormalizedLoss()(logits, torch.tensor([0]), [logits]).backward()
    assert logits.grad.norm() <= 1


def test_a_binary_loss_warns_of_other_labels():
    with pytest.warns(UserWarning, match="labels outside"):
        BalancedAccuracyLoss()(torch.zeros(2), torch.tensor([-1, 1]))


def test_metrics_keep_their_own_copy_of_samples():
    values = []
    for copy in (torch.clone, torch.detach):
        metric, samples = KernelDistance(), torch.eye(8)
        metric.update(copy(samples), True)
        metric.update(copy(samples.add_(3)), False)
        values.append(metric.compute())
    torch.testing.assert_close(*values)


def test_memorization_does_not_hide_what_it_cannot_know():
    metric = Memorization()
    metric.update(torch.eye(4), True)
    metric.update(torch.full((4, 4), torch.nan), False)
    assert metric.compute().isnan()
    with pytest.warns(UserWarning, match="misses copies"):
        GenerativeMetrics(max_batches=1)


class Slope(BoringModel):
    def training_step(self, batch, batch_idx):
        self.log("acc", 1.0)
        return self.layer.bias.sum() * (1 if batch_idx else 1.125)

    def on_before_optimizer_step(self, optimizer):
        self.gradient = self.layer.bias.grad[0].item()


def test_grokfast_starts_anew_for_another_model():
    callback = Grokfast(stop_monitor="acc")
    for module in (Slope(), Slope()):
        silent_trainer("auto", max_steps=1, callbacks=callback).fit(module)
        assert module.gradient == 3 * 1.125
    callback.load_state_dict(callback.state_dict())  # which has stopped filtering
    silent_trainer("auto", max_steps=1, callbacks=callback).fit(module := Slope())
    assert module.gradient == 1.125


@pytest.mark.parametrize("filter", ["ema", "ma"])
def test_the_average_of_grokfast_moves_in_bfloat16(filter):
    callback = Grokfast(filter=filter, window=10)
    silent_trainer("auto", max_steps=51, callbacks=callback, precision="bf16-true").fit(module := Slope())
    assert module.gradient == pytest.approx(3 + 0.25 * 0.98**50 * (filter == "ema"), abs=0.02)


def test_alignment_leaves_out_ignored_labels():
    class Tagger(BoringModel):
        def training_step(self, batch, batch_idx):
            return F.cross_entropy(self(batch[0]), batch[1])

    def mean(labels):
        torch.manual_seed(0)
        monitor, samples = GradientWeightAlignment(), TensorDataset(torch.eye(32)[: len(labels)], torch.tensor(labels))
        silent_trainer("auto", max_steps=1, limit_val_batches=0, callbacks=monitor).fit(
            Tagger(), DataLoader(samples, 4)
        )
        return monitor.curves["mean"][0][1]

    assert mean([0, 1, -100, -100]) == pytest.approx(mean([0, 1]))


def test_f_distill_warns_if_a_batch_is_too_small_for_its_ratios():
    with pytest.warns(UserWarning, match="normalized over 4 samples"):
        silent_trainer("auto", max_steps=1).fit(FDistill(DiffusionTraining(unet_config())), batches())


def test_the_warm_up_of_f_distill_ends_although_clients_are_sampled_rarely():
    module = FDistill(DiffusionTraining(unet_config()), ratio={"warmup": 2}, student_every=2)
    strategy = FedAvgStrategy(num_clients=24, cohort_size=1, local_steps=2, seed=0)
    with pytest.warns(UserWarning, match="normalized over") as caught:
        silent_trainer(strategy, max_epochs=3).fit(module, batches(96))
    assert not [each for each in caught if "last_step" in str(each.message)]
    assert (module.ratio.bin_means != 1).any()


def test_f_distill_warns_of_a_small_batch_after_resuming(tmp_path):
    first, resumed = (FDistill(DiffusionTraining(unet_config()), student_every=2) for _ in range(2))
    (trainer := silent_trainer("auto", max_steps=2)).fit(first, batches())
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    with pytest.warns(UserWarning, match="normalized over 4 samples"):
        silent_trainer("auto", max_steps=3).fit(resumed, batches(), ckpt_path=tmp_path / "last.ckpt")


def test_consistency_training_warns_of_bfloat16():
    with pytest.warns(UserWarning, match="two close outputs"):
        silent_trainer("auto", max_steps=1, precision="bf16-mixed").fit(ConsistencyTraining(unet_config()), batches())
