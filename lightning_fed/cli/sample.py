"""``lightning-fed sample``: save a grid of images from a trained generator.

Sample from a checkpoint, and export it as a diffusers pipeline::

    lightning-fed sample --checkpoint run.ckpt --num 64 --out grid.png --export generator

Sample from an exported pipeline::

    lightning-fed sample --checkpoint generator --num 10 --labels 0 1 2 --out grid.png

Both give the same images for the same seed, if diffusers implements the module's sampler.

Also report the FID of 50,000 samples against a training set::

    lightning-fed sample --checkpoint run.ckpt --out grid.png --fid cifar10

A latent model uses the autoencoder and text encoders of a base pipeline::

    lightning-fed sample --checkpoint run.ckpt --base stable-diffusion-v1-5/stable-diffusion-v1-5 \\
        --prompts "a fox in the snow" --num 4 --out grid.png --export generator
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import diffusers
import torch
from torch import Tensor
from tqdm import tqdm

from lightning_fed.callbacks.generators.sample_grid import write_grid
from lightning_fed.checks import first_line
from lightning_fed.cli.errors import ConciseParser
from lightning_fed.cli.fid import frechet_distance, reference_images
from lightning_fed.metrics import InceptionFeatures
from lightning_fed.modules.diffusion.denoisers.denoiser import NO_CLASS_KEY
from lightning_fed.modules.diffusion.diffusion_module import CLASS_KEY, DiffusionModule
from lightning_fed.modules.diffusion.pipelines import PipelineCalls, saved_calls
from lightning_fed.modules.diffusion.pretrained import read_checkpoint

# Of Euler's method, for a pipeline that does not say: as many steps as EDM's own sampler takes for CIFAR-10.
EULER_STEPS = 18
# Schedulers that modules are exported with in a DDPMPipeline.
FOR_DDPM = "FlowMatchEulerDiscreteScheduler", "DPMSolverMultistepScheduler", "LCMScheduler"
# From the indices of images, which select their labels and prompts, and a seed to images [B, C, H, W] in [-1, 1].
Sampler = Callable[[range, int], Tensor]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``lightning-fed sample``; returns the exit status.

    Args:
        arguments: what follows ``sample``; None for those of the process.
    """
    parser = _parser()
    options = parser.parse_args(arguments)
    diffusers.utils.logging.disable_progress_bar()
    try:
        _check(options)
        device = _device(options.device)
        draw = _sampler(options, device)
        images = draw(range(options.num), options.seed)
        save_grid(images, options.out)
        print(f"{'images:':<13}{options.out}")
        if options.export is not None:
            print(f"{'pipeline:':<13}{options.export}")
        if options.fid is not None:
            _report_fid(options, draw, images.shape[1:], device)
    except (ValueError, OSError, ModuleNotFoundError) as error:
        parser.error(str(error))
    return 0


def _sampler(options: argparse.Namespace, device: torch.device) -> Sampler:
    """Load the generator, and export it if requested."""
    if Path(options.checkpoint).is_dir():
        pipeline, calls = _pipeline(options.checkpoint, device), saved_calls(options.checkpoint)
        return partial(_from_pipeline, pipeline, calls, options.labels, options.steps)
    module = load_module(options.checkpoint).to(device)
    if options.export is not None:
        module.save_pretrained(options.export, base=options.base)
    if options.base is not None:
        pipeline = module.to_pipeline(base=options.base).to(device)
        return partial(_from_latents, module, pipeline, options.prompts, options.labels, options.steps)
    labels = options.labels or range(module.generator.num_classes or 0)

    def draw(indices: range, seed: int) -> Tensor:
        return module.sample(len(indices), _turns(labels, indices) if labels else None, options.steps, seed)

    return draw


def _report_fid(options: argparse.Namespace, draw: Sampler, shape: torch.Size, device: torch.device) -> None:
    num, size = options.fid_num, options.fid_batch_size
    reference = reference_images(options.fid, options.fid_root, shape)
    extractor = InceptionFeatures(options.inception_weights)
    starts = tqdm(range(0, num, size), "Samples", disable=None)
    # Runs with different seeds share no batch.
    samples = (draw(range(num)[start : start + size], (options.seed * num + start) % 2**63) for start in starts)
    distance = frechet_distance(samples, reference, extractor, size, device)
    print(f"{'FID:':<13}{distance:.4f} ({num:,} samples, {len(reference):,} real images)")


def _parser() -> argparse.ArgumentParser:
    parser = ConciseParser(
        prog="lightning-fed sample", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--checkpoint", required=True, help="a checkpoint (.ckpt), or a folder of a diffusers pipeline")
    parser.add_argument("--out", required=True, help="output image (.png); its folder is created")
    parser.add_argument("--num", type=int, default=64, help="images (default: 64)")
    parser.add_argument("--steps", type=int, help="number of sampling steps (default: the model's own)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the noise (default: 0)")
    parser.add_argument("--labels", type=int, nargs="+", help="class labels to cycle through (default: all)")
    parser.add_argument("--base", help="pipeline (folder or hub name) that provides the autoencoder of a latent model")
    parser.add_argument(
        "--prompts", nargs="+", help="prompts to cycle through, for text-conditional models; requires --base"
    )
    parser.add_argument("--device", help="cpu, cuda or cuda:1 (default: cuda if there is one)")
    parser.add_argument("--export", help="also export the checkpoint as a diffusers pipeline to this folder")
    fid = parser.add_argument_group("FID (needs torch-fidelity)")
    fid.add_argument("--fid", metavar="DATASET", help="a dataset's name, such as cifar10, or a folder of images")
    fid.add_argument("--fid-num", type=int, default=50_000, help="samples to compare with it (default: 50000)")
    fid.add_argument("--fid-root", default="data", help="folder of a named dataset (default: data)")
    fid.add_argument("--fid-batch-size", type=int, default=64, help="images per batch (default: 64)")
    fid.add_argument("--inception-weights", metavar="FILE", help="use this file instead of downloading the weights")
    return parser


def _check(options: argparse.Namespace) -> None:
    """Refuse what can be refused before anything is loaded."""
    if options.num < 1:
        raise ValueError(f"--num {options.num}: it must be at least 1.")
    if options.steps is not None and options.steps < 1:
        raise ValueError(f"--steps {options.steps}: it must be at least 1.")
    if options.fid_num < 2:
        raise ValueError(f"--fid-num {options.fid_num}: it must be at least 2.")
    if options.fid_batch_size < 1:
        raise ValueError(f"--fid-batch-size {options.fid_batch_size}: it must be at least 1.")
    if options.inception_weights is not None and options.fid is None:
        raise ValueError("--inception-weights needs a dataset to compare with: name it by --fid.")
    if Path(options.out).suffix.lower() != ".png":
        raise ValueError(f"--out {options.out}: its name must end in .png.")
    if Path(options.out).is_dir():
        raise ValueError(f"--out {options.out} is a folder: name a file in it.")
    if options.export is not None and Path(options.checkpoint).is_dir():
        raise ValueError(f"--export {options.export}: {options.checkpoint} is a folder of diffusers already.")
    if options.base is not None and Path(options.checkpoint).is_dir():
        raise ValueError(f"--base {options.base}: {options.checkpoint} is a folder of diffusers, which needs none.")
    if options.prompts is not None and options.base is None:
        raise ValueError("--prompts need a pipeline with text encoders: name it by --base.")
    folder = Path(options.out).parent
    folder.mkdir(parents=True, exist_ok=True)
    if not os.access(folder, os.W_OK):
        raise ValueError(f"--out {options.out}: nothing can be written in {folder}.")


def _turns[Choice](choices: Sequence[Choice], indices: range) -> list[Choice]:
    return [choices[image % len(choices)] for image in indices]


def _device(name: str | None) -> torch.device:
    name = name or ("cuda" if torch.cuda.is_available() else "cpu")
    try:
        return torch.empty(0, device=name).device
    except (RuntimeError, AssertionError) as error:  # torch asserts that it was built for CUDA
        raise ValueError(f"--device {name} cannot be used: {first_line(error)}") from error


def load_module(path: str | Path) -> DiffusionModule:
    """The module that a checkpoint holds, on the CPU, loaded without running code.

    Its class is the one that the checkpoint names, among those of this package and others that are imported.

    Raises:
        ValueError: if there is no such file, or it holds no such module.
    """
    checkpoint = read_checkpoint(path, "checkpoint")
    name, known = checkpoint.get(CLASS_KEY), diffusion_modules()
    if name not in known:
        raise ValueError(
            f"checkpoint={str(path)!r} holds {name or 'no diffusion module'}: samples are drawn from one of "
            f"{', '.join(sorted(known))}, or of a module that derives from DiffusionModule and is imported."
        )
    try:
        return known[name].load_from_checkpoint(path, map_location="cpu", weights_only=True)
    except (ValueError, TypeError, RuntimeError) as error:
        raise ValueError(
            f"checkpoint={str(path)!r} of {name} cannot be loaded here: {error} In Python, "
            f"{name}.load_from_checkpoint(path, ...) takes what is missing."
        ) from error


def diffusion_modules() -> dict[str, type[DiffusionModule]]:
    """The classes that are known to derive from :class:`DiffusionModule`, by name."""
    found: dict[str, type[DiffusionModule]] = {}
    families = [DiffusionModule]
    while families:
        for derived in families.pop().__subclasses__():
            found[derived.__name__] = derived
            families.append(derived)
    return found


def pipeline_images(pipeline: Any, **call: Any) -> Tensor:
    """Call a diffusers pipeline and return its images as ``[B, C, H, W]`` in [0, 1]."""
    images = pipeline(output_type="pt", **call).images
    # In older diffusers releases, the DDPM and DiT pipelines return channels-last arrays for this output type.
    return images if isinstance(images, Tensor) else torch.from_numpy(images).permute(0, 3, 1, 2)


def from_folder(
    folder: str | Path,
    num: int,
    class_labels: Sequence[int] | None = None,
    steps: int | None = None,
    seed: int = 0,
    device: torch.device | str = "cpu",
) -> Tensor:
    """Draw with the pipeline of a folder, as plain diffusers does.

    Args:
        folder: folder of a pipeline that draws images without a text.
        num: images, B.
        class_labels: ``[B]`` for a network that knows classes; by default they take turns.
        steps: of its scheduler; None for what its model card says (see
            :meth:`~lightning_fed.modules.diffusion.DiffusionModule.pipeline_calls`), or else one step of a consistency
            model and 18 of another one.
        seed: random seed for the noise, which is drawn on the CPU.
        device: to draw on.

    Returns:
        ``[B, C, H, W]`` in [-1, 1], on the CPU.

    Raises:
        ValueError: if the folder is incomplete, or its pipeline is not such a one.
    """
    if class_labels is not None and len(class_labels) != num:
        raise ValueError(f"class_labels={list(class_labels)} must be {num} integers.")
    return _from_pipeline(_pipeline(folder, device), saved_calls(folder), class_labels, steps, range(num), seed)


def _from_pipeline(
    pipeline: Any,
    calls: PipelineCalls,
    class_labels: Sequence[int] | None,
    steps: int | None,
    indices: range,
    seed: int,
) -> Tensor:
    num = len(indices)
    if steps is None:
        is_consistency = type(pipeline.scheduler).__name__ == "CMStochasticIterativeScheduler"
        steps = next(iter(calls), 1 if is_consistency else EULER_STEPS)
    call = _call(pipeline, calls, steps)
    classes = pipeline.unet.config.num_class_embeds
    if classes is None and class_labels is not None:
        raise ValueError("class_labels were given, but the network is not class-conditional. Remove them.")
    if classes is not None:
        told = pipeline.unet.config.get(NO_CLASS_KEY, classes)  # the last label may mean no class
        labels = _turns(range(told) if class_labels is None else class_labels, indices)
        if not 0 <= min(labels) <= max(labels) < classes:
            raise ValueError(f"class_labels={labels} must be {num} integers in 0 .. {classes - 1}.")
        call["class_labels"] = torch.tensor(labels)
    source = torch.Generator().manual_seed(seed)
    return pipeline_images(pipeline, batch_size=num, generator=source, **call).float().cpu() * 2 - 1


def _from_latents(
    module: DiffusionModule,
    pipeline: Any,
    prompts: Sequence[str] | None,
    class_labels: Sequence[int] | None,
    steps: int | None,
    indices: range,
    seed: int,
) -> Tensor:
    """Draw images with the pipeline that a latent model is exported as, cycling through the prompts or labels."""
    pipeline.set_progress_bar_config(disable=True)
    calls, denoiser = module.pipeline_calls(), module.generator
    steps = next(iter(calls)) if steps is None else steps
    # Flux is told a guidance. Others are guided by a second evaluation, which the module does not make.
    call = _call(pipeline, calls, steps) | ({} if denoiser.is_flux else {"guidance_scale": 1.0})
    if denoiser.text_shapes:
        if not prompts:
            raise ValueError("the network is text-conditional. Pass --prompts.")
        call["prompt"] = _turns(prompts, indices)
    else:
        call["class_labels"] = _turns(class_labels or range(denoiser.num_classes or 1), indices)
    # Some pipelines draw the noise of further steps from the default generator, whichever they are given.
    with torch.random.fork_rng([module.device] if module.device.type == "cuda" else []):
        return pipeline_images(pipeline, generator=torch.manual_seed(seed), **call).float().cpu() * 2 - 1


def _call(pipeline: Any, calls: PipelineCalls, steps: int) -> dict[str, Any]:
    """The arguments for so many steps; a student of several knows no other noise levels than its own."""
    config = pipeline.scheduler.config
    if calls and steps not in calls and (config.get("stochastic_sampling") or "original_inference_steps" in config):
        raise ValueError(f"steps={steps}: this student's pipeline takes {' or '.join(map(str, sorted(calls)))} steps.")
    return dict(calls.get(steps, {"num_inference_steps": steps}))


def _pipeline(folder: str | Path, device: torch.device | str) -> Any:
    """The pipeline of a folder."""
    if not Path(folder, "model_index.json").is_file():
        raise ValueError(f"checkpoint={str(folder)!r} is not a diffusers pipeline: it has no model_index.json.")
    parts = diffusers.DiffusionPipeline.load_config(str(folder))
    kind, scheduler = parts.get("_class_name"), parts.get("scheduler", ["", ""])[1]
    if kind != "ConsistencyModelPipeline" and not (kind == "DDPMPipeline" and scheduler in FOR_DDPM):
        raise ValueError(
            f"checkpoint={str(folder)!r} is a {kind}: only a ConsistencyModelPipeline, or a DDPMPipeline with a "
            f"{' or a '.join(FOR_DDPM)}, as exported by this package, is supported. Call other pipelines in Python."
        )
    try:
        pipeline = diffusers.DiffusionPipeline.from_pretrained(str(folder), low_cpu_mem_usage=False)
    except Exception as error:
        raise ValueError(f"checkpoint={str(folder)!r} cannot be loaded: {error}") from error
    pipeline.set_progress_bar_config(disable=True)
    return pipeline.to(device)


def save_grid(images: Tensor, path: str | Path) -> None:
    """Write images ``[B, C, H, W]`` in [-1, 1] as one PNG; see :func:`.write_grid`.

    Raises:
        ValueError: if a PNG cannot show them.
    """
    if images.ndim != 4 or images.shape[1] not in (1, 3):
        raise ValueError(
            f"samples are {list(images.shape[1:])} each: a picture needs one channel or three. Latents become images "
            "by the autoencoder of --base."
        )
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    write_grid(images.float().cpu(), Path(path))
