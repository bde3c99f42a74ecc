"""From a denoiser to a pipeline that needs nothing but diffusers, and the folder that it is kept in."""

from __future__ import annotations

import copy
import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from lightning_fed.modules.diffusion.denoisers.adapters import merged_copy
from lightning_fed.modules.diffusion.denoisers.conditions import network_config, text_shapes
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.fourier import FOURIER_KEY
from lightning_fed.modules.diffusion.denoisers.noise import karras_positions, karras_sigmas
from lightning_fed.modules.diffusion.denoisers.parametrisations import DDPM, Parametrisation
from lightning_fed.modules.diffusion.schedulers import GRID, scheduler_of

if TYPE_CHECKING:
    import diffusers

# Networks that need other parts, and the parametrisations that their pipelines can draw with: that of DiTs takes a step
# from the scaled image, and only those of SD3 and Flux do without an initial scale.
PIPELINES: dict[str, tuple[Parametrisation, ...]] = {
    "DiTTransformer2DModel": DDPM,
    "UNet2DConditionModel": (*DDPM, "edm", "consistency"),
    "SD3Transformer2DModel": ("flow",),
    "FluxTransformer2DModel": ("flow",),
}
# One of diffusers, its folder, or its name on the hub. Diffusers makes its classes unseen by type checkers.
Base = Any
MODEL_CARD = "README.md"
# Begins the line of the model card's head that says how the pipeline is called: JSON, which YAML reads too.
CALLS_KEY = "pipeline_calls"

# The arguments with which a pipeline is called, by the number of its steps. The first is the one that is meant.
PipelineCalls = dict[int, dict[str, Any]]


def pipeline_of(denoiser: EDMDenoiser, base: Base | None = None, renoisings: int = 0) -> diffusers.DiffusionPipeline:
    """The pipeline that draws what this denoiser draws, with a copy of its weights, in evaluation mode.

    Its scheduler is that of :func:`.schedulers.scheduler_of`. Weights in float64 become float32, in which modules draw
    their noise: a pipeline draws it in the precision of its weights, and in another precision it is other noise.

    Args:
        denoiser: to export.
        base: a pipeline, its folder or its name on the hub, for networks of latents or texts: the new one has its
            autoencoder and text encoders.
        renoisings: see :func:`.schedulers.scheduler_of`.

    Raises:
        ValueError: if there is no scheduler for the denoiser, or no pipeline for its network: diffusers would draw
            other images, or none.
    """
    import diffusers

    network: Any = denoiser.network
    name = type(network).__name__
    if base is None and type(network) is not diffusers.UNet2DModel:
        way_out = "Name a pipeline that has its autoencoder, base=..., or s" if name in PIPELINES else "S"
        raise ValueError(
            f"the network is a {name}: without other parts, pipelines of diffusers take a UNet2DModel only. {way_out}"
            "ample from the module itself."
        )
    if network_config(network).get(FOURIER_KEY) is not None:
        raise ValueError(
            f"a network with {FOURIER_KEY} cannot be exported, because diffusers would load it with a positional time "
            "embedding. Sample from the module or its checkpoint."
        )
    scheduler = scheduler_of(denoiser, renoisings)
    if base is not None:
        return _with_parts_of(base, denoiser, scheduler)
    # Diffusers makes its classes when they are first used, unseen by type checkers.
    pipeline: Any = diffusers.ConsistencyModelPipeline
    shape = denoiser.sample_shape
    if denoiser.parametrisation in ("flow", *DDPM):
        pipeline = diffusers.DDPMPipeline
        if denoiser.num_classes is not None:
            raise ValueError(
                f"parametrisation={denoiser.parametrisation!r} with a class-conditional network has no diffusers "
                "pipeline. Sample from the module itself."
            )
    if shape is None or (shape[1] != shape[2] and pipeline is not diffusers.DDPMPipeline):
        raise ValueError(
            f"the network has sample_size={network_config(network)['sample_size']!r}, but the diffusers pipeline "
            "needs a fixed square size. Set an integer sample_size, or sample from the module itself."
        )
    exported = _exported_network(denoiser)
    if shape[1] == shape[2]:
        exported.register_to_config(sample_size=shape[1])
    return pipeline(exported, scheduler)


def _exported_network(denoiser: EDMDenoiser) -> Any:
    network: Any = merged_copy(denoiser.network).eval()
    return network.float() if network.dtype == torch.float64 else network


def _with_parts_of(base: Base, denoiser: EDMDenoiser, scheduler: Any) -> Any:
    import diffusers

    name = type(denoiser.network).__name__
    if denoiser.parametrisation not in PIPELINES.get(name, ()):
        raise ValueError(
            f"base={_short(base)} with a {name} of parametrisation={denoiser.parametrisation!r} cannot be exported. "
            f"Parametrisations that its pipeline supports: {', '.join(map(repr, PIPELINES.get(name, ()))) or 'none'}."
        )
    try:
        loaded: Any = diffusers.DiffusionPipeline.from_pretrained(base) if isinstance(base, (str, Path)) else base
    except OSError as error:
        raise ValueError(f"base={_short(base)} cannot be loaded as a pipeline: {error}") from error
    slots = [slot for slot in ("unet", "transformer") if type(getattr(loaded, slot, None)).__name__ == name]
    if not slots:
        raise ValueError(
            f"base={_short(base)} is a {type(loaded).__name__}, which has no {name}. Use a pipeline with this "
            "component."
        )
    theirs, ours = (
        {"in_channels": network_config(network)["in_channels"], **text_shapes(network)}
        for network in (getattr(loaded, slots[0]), denoiser.network)
    )
    if theirs != ours:
        raise ValueError(
            f"base={_short(base)} is for networks with the text embeddings {theirs}, not {ours}. Use the teacher's "
            "pipeline."
        )
    pipeline = copy.copy(loaded)
    pipeline.register_modules(**{slots[0]: _exported_network(denoiser), "scheduler": scheduler})
    return pipeline


def _short(base: Base) -> str:
    return repr(str(base)) if isinstance(base, (str, Path)) else type(base).__name__


def grid_timestep(denoiser: EDMDenoiser, sigma: float) -> int:
    """The nearest timestep of the exported consistency model: an index, from 0 at sigma_max to 1,280 at sigma_min."""
    position = karras_positions(torch.tensor(sigma, dtype=torch.float64), denoiser.sigma_min, denoiser.sigma_max)
    return round((1 - float(position)) * (GRID - 1))


def grid_sigma(denoiser: EDMDenoiser, timestep: int) -> float:
    """The noise level of a timestep of the exported consistency model; see :func:`grid_timestep`."""
    position = torch.tensor(1 - timestep / (GRID - 1), dtype=torch.float64)
    return float(karras_sigmas(position, denoiser.sigma_min, denoiser.sigma_max))


def consistency_call(denoiser: EDMDenoiser, sigmas: Sequence[float]) -> dict[str, Any]:
    """The call of an exported consistency model with further steps at the nearest of its noise levels."""
    if not sigmas:
        return {"num_inference_steps": 1}
    # Diffusers takes indices in descending order, and goes through them in ascending order.
    return {"num_inference_steps": None, "timesteps": [*sorted(grid_timestep(denoiser, s) for s in sigmas)[::-1], 0]}


def model_card(denoiser: EDMDenoiser, calls: PipelineCalls, trained_by: str) -> str:
    """What the README of an exported folder says: how to draw images, and what was trained."""
    # torch's default generator: some pipelines draw the noise of further steps from it, whichever they are given.
    arguments = ["batch_size=16", "generator=torch.manual_seed(0)"]
    if type(denoiser.network).__name__ in PIPELINES:
        what = 'prompt="..."' if denoiser.text_shapes else "class_labels=[0, 1]"
        # Flux is told a guidance. Others are guided by a second evaluation, which the module does not make.
        arguments = [what, *([] if denoiser.is_flux else ["guidance_scale=1.0"]), *arguments[1:]]
    elif denoiser.num_classes is not None:
        arguments.insert(1, f"class_labels=torch.arange(16) % {denoiser.num_classes}")
    meant, *others = [", ".join(f"{name}={value}" for name, value in call.items()) for call in calls.values()]
    evaluations = ", ".join(f"{steps} with `{text}`" for steps, text in zip(calls, [meant, *others]))
    return f"""---
library_name: diffusers
pipeline_tag: {"text-to-image" if denoiser.text_shapes else "unconditional-image-generation"}
tags: [lightning_fed, {trained_by}]
{CALLS_KEY}: {json.dumps(calls)}
---

# Image generator trained by `{trained_by}`

```python
import torch
from diffusers import DiffusionPipeline

pipeline = DiffusionPipeline.from_pretrained("this folder")
images = pipeline({", ".join([*arguments, meant])}).images
```

| setting | value |
| --- | --- |
| images (channels, height, width) | {denoiser.sample_shape} |
| classes | {denoiser.num_classes or "none"} |
| `sigma_data`, of pixels in [-1, 1] | {denoiser.sigma_data} |
| noise levels `sigma_min` to `sigma_max` | {denoiser.sigma_min} to {denoiser.sigma_max} |
| parametrisation of the network | {denoiser.parametrisation} |
| evaluations of the network | {evaluations} |
{_on_steps(denoiser)}"""


def _on_steps(denoiser: EDMDenoiser) -> str:
    if not denoiser.boundary:
        return ""
    timestep = grid_timestep(denoiser, 0.821)
    return f"""
Timesteps are indices of {GRID} noise levels, from 0 (`sigma_max`) to {GRID - 1} (`sigma_min`), and the one named last
comes first: `timesteps=[{timestep}, 0]` is a step at {denoiser.sigma_max:g} and one at
{grid_sigma(denoiser, timestep):.4f}. `num_inference_steps=2` would take its second step at
{grid_sigma(denoiser, GRID // 2):.4f}.
"""


def save_pipeline(
    denoiser: EDMDenoiser,
    folder: str | Path,
    calls: PipelineCalls,
    trained_by: str,
    base: Base | None = None,
    renoisings: int = 0,
) -> None:
    """Write the folder that ``diffusers.DiffusionPipeline.from_pretrained`` loads, with a model card.

    Raises:
        ValueError: before anything is written, if ``folder`` is a file or diffusers has no pipeline for the denoiser.
    """
    if Path(folder).is_file():
        raise ValueError(f"folder={str(folder)!r} is a file: name a folder.")
    pipeline: Any = pipeline_of(denoiser, base, renoisings)
    pipeline.save_pretrained(folder)
    Path(folder, MODEL_CARD).write_text(model_card(denoiser, calls, trained_by), encoding="utf-8")


def saved_calls(folder: str | Path) -> PipelineCalls:
    """How an exported folder's model card says that its pipeline is called; empty if it does not."""
    card = Path(folder, MODEL_CARD)
    for line in card.read_text(encoding="utf-8").splitlines() if card.is_file() else []:
        if line.startswith(f"{CALLS_KEY}: "):
            calls = json.loads(line.removeprefix(f"{CALLS_KEY}: "))
            return {int(steps): call for steps, call in calls.items()}
    return {}
