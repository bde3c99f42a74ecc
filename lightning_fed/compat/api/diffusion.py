"""Deprecated keywords and hooks of the diffusion modules."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from torch import Tensor

import lightning_fed.modules.diffusion as diffusion
from lightning_fed.compat.api.deprecation import (
    DEPRECATED_KEYWORDS,
    Keyword,
    attach,
    on_subclass,
    rename_attribute,
    rename_keyword,
    temporary_signature,
    translate_constructor,
    warn,
    with_renamed_keyword,
)
from lightning_fed.modules.diffusion import pretrained
from lightning_fed.modules.diffusion.named import Grouped

TimeEmbedding = Literal["edm", "consistency"]

F_DISTILL = {
    "time_embedding": Keyword(TimeEmbedding, "parametrisation"),
    "ratio_bounds": Keyword(tuple[float, float], "ratio.bounds", (0.1, 20.0)),  # None means no bounds
    "ratio_bins": Keyword(int, "ratio.bins"),
    "ratio_rate": Keyword(float, "ratio.rate"),
    "features": Keyword(Literal["teacher", "fake"], "discriminator.features"),
    "feature_layers": Keyword(Sequence[str], "discriminator.layers"),
    "shape": Keyword(tuple[int, int, int], "discriminator.shape"),
    "gan_weight": Keyword(float, "gan.weight"),
    "r1_weight": Keyword(float, "gan.r1_weight"),
    "r1_scale": Keyword(float, "gan.r1_scale"),
    "lr": Keyword(float, "optimizers.lr"),
    "fake_lr": Keyword(float, "optimizers.fake_lr"),
    "discriminator_lr": Keyword(float, "optimizers.discriminator_lr"),
    "betas": Keyword(tuple[float, float], "optimizers.betas"),
    "weight_decay": Keyword(float, "optimizers.weight_decay"),
    "accumulate": Keyword(int, "optimizers.accumulate"),
    "gradient_clip": Keyword(float, "optimizers.gradient_clip"),
}
# Methods whose `condition` was named `class_labels`.
CONDITIONED = {
    "DiffusionModule": ("forward",),
    "DiffusionTraining": ("loss", "draw"),
    "ConsistencyTraining": ("loss", "draw"),
    "FDistill": ("student_loss", "others_loss", "draw"),
    "EDMDenoiser": ("forward",),
    "FeatureDiscriminator": ("forward", "features"),
}


def translate_f_distill(module: Any, old: dict[str, Any], arguments: dict[str, Any]) -> None:
    """Move flat keywords into their groups."""
    used = {name: F_DISTILL[name].replacement for name, value in old.items() if value != F_DISTILL[name].default}
    if used:
        warn(f"Passing {', '.join(used)} to FDistill", f"{', '.join(used.values())}, which they override")
    for name, replacement in used.items():
        argument, _, field = replacement.partition(".")
        group = arguments.get(argument)
        if not field:
            arguments[argument] = old[name]
        elif isinstance(group, Grouped):
            arguments[argument] = {**group.plain(), field: old[name]}
        elif group is None or isinstance(group, Mapping):  # a discriminator given as a module has no settings
            arguments[argument] = {**(group or {}), field: old[name]}


def save_hyperparameters(self: Any, *args: Any, frame: Any = None, **kwargs: Any) -> None:
    """Hide FDistill's deprecated keywords: Lightning expects a local variable for each name in the signature."""
    constructor = diffusion.FDistill.__init__
    with temporary_signature(constructor, inspect.signature(inspect.unwrap(constructor))):
        super(diffusion.FDistill, self).save_hyperparameters(*args, frame=frame or sys._getframe(1), **kwargs)


def adapt_loss(cls: Any) -> None:
    """Let a subclass of ``DiffusionTraining`` override ``loss`` without the argument ``held``."""
    old = cls.loss
    names = inspect.getfullargspec(old)
    if "held" in names.args + names.kwonlyargs or names.varkw:
        return
    warn(f"`{cls.__name__}.loss` without `held`", "`loss(images, sigma, noise, condition, denoiser, held)`")

    def loss(self: Any, *args: Any, held: Tensor | None = None, **kwargs: Any) -> Tensor:
        if any(value is not None for value in (held, *args[5:])):
            raise TypeError(f"noisy_data=True needs the argument `held`: add it to {cls.__name__}.loss.")
        return old(self, *args[:5], **kwargs)

    attach(cls, loss=loss)


def adapt_weighting(cls: Any) -> None:
    """Let a weighting be defined, and called, without the argument ``parametrisation``."""
    if (call := vars(cls).get("__call__")) is None:
        return
    names = inspect.getfullargspec(call)
    is_old = len(names.args) == 3 and not names.varargs
    if is_old:
        warn(f"`{cls.__name__}.__call__(sigma, sigma_data)`", "`__call__(sigma, sigma_data, parametrisation)`")
    elif not cls.__module__.startswith("lightning_fed."):
        return

    def __call__(self: Any, sigma: Tensor, sigma_data: float, parametrisation: str = "edm") -> Tensor:
        return call(self, sigma, sigma_data) if is_old else call(self, sigma, sigma_data, parametrisation)

    attach(cls, __call__=__call__)


def install() -> None:
    """Call once, at the end of ``lightning_fed.modules.diffusion``."""
    translate_constructor(diffusion.FDistill, F_DISTILL, translate_f_distill)
    attach(diffusion.FDistill, save_hyperparameters=save_hyperparameters)
    rename_keyword(diffusion.EDMDenoiser, "__init__", "time_embedding", "parametrisation", TimeEmbedding)
    load = with_renamed_keyword(pretrained.load_denoiser, "time_embedding", "parametrisation", TimeEmbedding)
    diffusion.load_denoiser = pretrained.load_denoiser = load
    # These two declare the keyword themselves: a wrapper would hide a subclass's arguments from their hyperparameters.
    for constructor in (diffusion.DiffusionTraining.__init__, diffusion.ConsistencyTraining.__init__):
        DEPRECATED_KEYWORDS[constructor] = ("time_embedding",)
    for name, methods in CONDITIONED.items():
        for method in methods:
            rename_keyword(getattr(diffusion, name), method, "class_labels", "condition", Tensor)
    rename_attribute(diffusion.EDMDenoiser, "time_embedding", "parametrisation")
    rename_attribute(diffusion.DiffusionModule, "images_and_labels", "images_and_condition")
    for weighting in diffusion.Weighting.members().values():
        adapt_weighting(weighting)
    on_subclass(diffusion.Weighting, adapt_weighting)
    on_subclass(diffusion.DiffusionTraining, adapt_loss)
