"""What the monitors say of a network on the digits, with right and with wrong labels; what callbacks cost a ResNet.

``values``: data and network are those of `sharpness.py`: 1,000 training images, MLP 64-128-128-10, SGD with learning
rate 0.05 (cosine to zero), momentum 0.9, weight decay 5e-4, batches of 64, 150 epochs.

``costs``: timm's ResNet-18 on random images of 3x32x32, one CPU thread. All callbacks have their default settings and
take turns: each fit has a few steps and one measurement, and a profiler adds up the CPU time of all hooks of the
callback. An epoch has the 50,000 images of CIFAR-10. Monitors that go through all training samples cost as large a
share of an epoch of any length.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from statistics import median
from time import process_time
from typing import Any

import timm
import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.profilers import Profiler
from torch.utils.data import DataLoader

from benchmarks.callbacks.sharpness import Classifier, TestAccuracy, digits, mlp, train
from benchmarks.quiet import QUIET, quieten
from benchmarks.speed.overhead import Gathered, as_it_is
from lightning_fed.callbacks import (
    GradientCoherence,
    GradientWeightAlignment,
    Grokfast,
    HealthMonitor,
    HessianSpectrum,
    LocalLipschitz,
    MedianGradient,
    NeuralCollapseMonitor,
    OrthogonalGradient,
    SharpnessAware,
    SharpnessMonitor,
)
from lightning_fed.callbacks.geometry.geometry_report import draw_panels
from lightning_fed.callbacks.geometry.loss_monitor import LossMonitor, Measured

SHOWN = {
    GradientCoherence: ("m_coherence", "noise_scale"),
    GradientWeightAlignment: ("mean",),
    HealthMonitor: ("softmax_collapse", "radial", "logit_norm", "update_ratio"),
    HessianSpectrum: ("largest", "outliers", "gradient_in_top"),
}
EPOCHS = (0, 1, 3, 10, 20, 50, 150)


class Clock:
    """Adds up the CPU time of a monitor's measurements."""

    def __init__(self, monitor: LossMonitor) -> None:
        self.seconds, self.measurements, self._measure = 0.0, 0, monitor.measure
        monitor.measure = self  # type: ignore[method-assign,assignment]

    def __call__(self, *arguments: Any) -> Measured:
        start = process_time()
        found = self._measure(*arguments)
        self.seconds, self.measurements = self.seconds + process_time() - start, self.measurements + 1
        return found


def run(noise: float, seed: int, plot: str | None = None) -> None:
    """One fit; prints the values after some epochs, and draws all."""
    data, test = digits(seed, noise)
    monitors = [kind(num_batches=1, batch_size=1000) for kind in (GradientWeightAlignment, HealthMonitor)]
    monitors += [GradientCoherence(), HessianSpectrum(num_batches=1, batch_size=1000, every_n_epochs=50)]
    clocks = [Clock(monitor) for monitor in monitors]
    accuracy = TestAccuracy(test)
    seed_everything(seed, verbose=False)
    start = process_time()
    train(Classifier(mlp(), EPOCHS[-1]), data, EPOCHS[-1], accuracy, *monitors)
    total = process_time() - start

    print(f"\n{noise:.0%} of the labels wrong, seed {seed}\n")
    print("| after epoch | " + " | ".join(map(str, EPOCHS)) + " |\n|" + " --- |" * (len(EPOCHS) + 1))
    after = dict(enumerate(accuracy.accuracies, start=1))
    print("| test accuracy | " + " | ".join(f"{after[done]:.3f}" if done else "" for done in EPOCHS) + " |")
    for monitor in monitors:
        for name in SHOWN[type(monitor)]:
            values = dict(monitor.curves[name])
            cells = (f"{values[done]:.3g}" if done in values else "" for done in EPOCHS)
            print(f"| {monitor.prefix}/{name} | " + " | ".join(cells) + " |")
    best, aligned = (max(curve, key=lambda point: point[1])[0] for curve in (after.items(), monitors[0].curves["mean"]))
    print(f"\nBest test accuracy {after[best]:.3f} after epoch {best}; ", end="")
    print(f"alignment is largest after epoch {aligned}: {after[max(aligned, 1)]:.3f}; last {after[EPOCHS[-1]]:.3f}.")
    training = (total - sum(clock.seconds for clock in clocks)) / EPOCHS[-1]
    print(f"CPU time: an epoch {1000 * training:.0f} ms; a measurement of ", end="")
    costs = zip(monitors, clocks)
    print(", ".join(f"{type(m).__name__} {1000 * c.seconds / c.measurements:.0f} ms" for m, c in costs))
    if plot is not None:
        draw_panels([panel for monitor in monitors for panel in monitor.draw()]).savefig(plot, dpi=80)


# --------------------------------------------------------------------------------------------------------------- costs

STEPS = 8  # of a fit here: as many batches as monitors look at
EPOCH = 50_000  # images of the epoch that costs are compared with
MONITORS: dict[str, Callable[[], Any]] = {
    "GradientWeightAlignment": GradientWeightAlignment,
    "GradientCoherence": GradientCoherence,
    "HealthMonitor": HealthMonitor,
    "LocalLipschitz": LocalLipschitz,
    "SharpnessMonitor": SharpnessMonitor,
    "HessianSpectrum": HessianSpectrum,
    "NeuralCollapseMonitor": partial(NeuralCollapseMonitor, plots=False),
}
AT_EVERY_STEP: dict[str, Callable[[], Callback]] = {
    "plain": Callback,
    "Grokfast": Grokfast,
    "MedianGradient": partial(MedianGradient, 0.001),
    "OrthogonalGradient": OrthogonalGradient,
    "SharpnessAware": SharpnessAware,
}


class HookTimes(Profiler):
    """CPU times of all that Lightning profiles, by its name there."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self._started: dict[str, float] = {}

    def start(self, action_name: str) -> None:
        self._started[action_name] = process_time()

    def stop(self, action_name: str) -> None:
        self.seconds[action_name].append(process_time() - self._started.pop(action_name))

    def step(self) -> float:
        """Of the median training step; the first one warms up."""
        return median(self.seconds["run_training_batch"][1:])

    def callback(self, name: str) -> float:
        """Of all hooks of a callback."""
        return sum(sum(times) for hook, times in self.seconds.items() if hook.startswith(f"[Callback]{name}"))


def timed(callback: Any, batch: int) -> HookTimes:
    """A fit of one short epoch, which ends with a measurement if the callback measures."""
    torch.manual_seed(0)
    samples = batch * STEPS
    data = Gathered(torch.randn(samples, 3, 32, 32), torch.randint(10, (samples,)))
    if isinstance(callback, LossMonitor):  # as after a resume, which does not measure at the start
        callback.load_state_dict({"curves": {"before": [(0, 0.0)]}, "profiles": []})
    times = HookTimes()
    trainer = Trainer(accelerator="cpu", devices=1, max_epochs=1, callbacks=[callback], profiler=times, **QUIET)
    network = timm.create_model("resnet18", num_classes=10)
    trainer.fit(Classifier(network, 1), DataLoader(data, batch, collate_fn=as_it_is))
    return times


def costs(names: list[str], batch: int, repeats: int) -> None:
    """Print what monitors cost at their default interval, and what callbacks cost that act at every step."""
    timed(Callback(), batch)  # warms up
    epoch_steps = EPOCH / batch
    found: dict[str, list[float]] = defaultdict(list)  # in training steps, or seconds of a step
    for _ in range(repeats):
        for name in names:
            times = timed(MONITORS[name](), batch)
            # A pass through the data grows with the epoch.
            scale = epoch_steps / STEPS if name == "NeuralCollapseMonitor" else 1
            found[name].append(scale * times.callback(name) / times.step())
        for name, make in AT_EVERY_STEP.items():
            found[name].append(timed(make(), batch).step())
    print("| monitor | a measurement, in training steps | spread | every ... epochs | share of the training |")
    print("|---|---|---|---|---|")
    for name in names:
        every, steps = MONITORS[name]().every_n_epochs, median(found[name])
        spread = f"{min(found[name]):.1f} - {max(found[name]):.1f}"
        print(f"| `{name}` | {steps:.1f} | {spread} | {every} | {steps / epoch_steps / every:.1%} |")
    print("\n| at every step | times a plain step | spread |\n|---|---|---|")
    for name in list(AT_EVERY_STEP)[1:]:
        ratios = [ours / plain for ours, plain in zip(found[name], found["plain"])]
        print(f"| `{name}` | {median(ratios):.2f} | {min(ratios):.2f} - {max(ratios):.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["values", "costs"], nargs="*", default=["values", "costs"])
    parser.add_argument("--noise", type=float, nargs="+", default=[0.0, 0.4], help="shares of wrong labels")
    parser.add_argument("--seeds", type=int, default=1, help="fits of each")
    parser.add_argument("--plot", help="file for a picture of the first fit with the last share of wrong labels")
    parser.add_argument("--monitors", choices=list(MONITORS), nargs="+", default=list(MONITORS), help="of the costs")
    parser.add_argument("--batch", type=int, default=128, help="images of a step, and of a monitor's batch")
    parser.add_argument("--repeats", type=int, default=3, help="fits of each of them")
    args = parser.parse_args()
    quieten()
    if "values" in args.what:
        for noise in args.noise:
            for seed in range(args.seeds):
                run(noise, seed, args.plot if (noise, seed) == (args.noise[-1], 0) else None)
    if "costs" in args.what:
        costs(args.monitors, args.batch, args.repeats)


if __name__ == "__main__":
    main()
