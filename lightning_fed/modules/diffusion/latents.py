"""Latent images: what an autoencoder of diffusers makes of images, scaled as the networks for latents know them.

Shapes: B = samples, C, H, W = channels, height and width of an image, c, h, w = those of its latent image.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, Dataset

from lightning_fed.checks import check_kinds
from lightning_fed.data.tensor_file import TensorSamples
from lightning_fed.modules.diffusion.denoisers.conditions import joined
from lightning_fed.modules.diffusion.diffusion_module import check_pixels

if TYPE_CHECKING:
    from diffusers import AutoencoderKL


@torch.no_grad()
def encode_images(autoencoder: AutoencoderKL, images: Tensor) -> Tensor:
    """Encode images as ``(z - shift_factor) scaling_factor``, sampling z with torch's default generator.

    For autoencoders with ``latents_mean`` and ``latents_std``, the result is
    ``(z - latents_mean) scaling_factor / latents_std``.

    Args:
        autoencoder: autoencoder of the pipeline to train or distil.
        images: ``[B, C, H, W]`` in [-1, 1].

    Returns:
        ``[B, c, h, w]``, of variance near 1, in the precision of the images.

    Raises:
        ValueError: if the autoencoder has no ``scaling_factor``.
    """
    scale, shift = (value.to(images) for value in _scale_and_shift(autoencoder))
    return (_run(autoencoder, lambda model, x: model.encode(x).latent_dist.sample(), images) - shift) * scale


@torch.no_grad()
def decode_latents(autoencoder: AutoencoderKL, latents: Tensor) -> Tensor:
    """Decode latents ``[B, c, h, w]``, such as a module's samples, into images ``[B, C, H, W]``.

    Raises:
        ValueError: as :func:`encode_images`.
    """
    scale, shift = (value.to(latents) for value in _scale_and_shift(autoencoder))
    return _run(autoencoder, lambda model, z: model.decode(z).sample, latents / scale + shift)


class _InFloat32(TorchFunctionMode):
    """Casts the float16 arguments of each operation, so a model is neither copied nor changed."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map_only(Tensor, lambda x: x.float() if x.dtype == torch.half else x, (args, kwargs or {}))
        return func(*args, **kwargs)


def _run(autoencoder: Any, call: Callable[[Any, Tensor], Tensor], values: Tensor) -> Tensor:
    """Run an autoencoder in its own precision, and again in float32 if it overflows in float16, as SDXL's does."""
    weights = next(autoencoder.parameters())
    found = call(autoencoder, values.to(weights))
    if weights.dtype == torch.float16 and not found.isfinite().all():
        with _InFloat32():
            found = call(autoencoder, values.to(weights.device, torch.float32))
    return found.to(values)


def _scale_and_shift(autoencoder: AutoencoderKL) -> tuple[Tensor, Tensor]:
    config: Any = autoencoder.config
    if not config.get("scaling_factor"):
        raise ValueError(
            f"the autoencoder has scaling_factor={config.get('scaling_factor')}: it must be 1 over the standard "
            "deviation of its latents. Set it by autoencoder.register_to_config(scaling_factor=...)."
        )
    scale, shift = torch.tensor(config["scaling_factor"]), torch.tensor(config.get("shift_factor") or 0.0)
    mean, deviation = (config.get(f"latents_{name}") for name in ("mean", "std"))
    if mean is None or deviation is None:
        return scale, shift
    return scale / torch.tensor(deviation).view(-1, 1, 1), torch.tensor(mean).view(-1, 1, 1)


class LatentDataset(Dataset[tuple[Any, ...]]):
    """Wraps a dataset and encodes its images into latents on every access.

    Args:
        samples: a dataset of images ``[C, H, W]`` in [-1, 1], or of tuples that begin with one.
        autoencoder: see :func:`encode_images`.

    Raises:
        ValueError: if the samples have another form, or the autoencoder has no ``scaling_factor``.
    """

    def __init__(self, samples: Dataset[Any], autoencoder: AutoencoderKL) -> None:
        from diffusers import AutoencoderKL

        check_kinds(Dataset, samples=samples)
        check_kinds(AutoencoderKL, autoencoder=autoencoder)
        _scale_and_shift(autoencoder)
        self.samples, self.autoencoder = samples, autoencoder.eval()
        self._has_looked = False

    def __len__(self) -> int:
        return len(self.samples)  # type: ignore[arg-type]

    def __getitem__(self, index: int) -> tuple[Any, ...]:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[tuple[Any, ...]]:
        """A batch goes through the autoencoder at once."""
        found = [self.samples[index] for index in indices]
        images, *others = zip(*(sample if isinstance(sample, (tuple, list)) else (sample,) for sample in found))
        pixels = torch.stack(images)
        if not self._has_looked:
            self._has_looked = True
            check_pixels(pixels)
        return list(zip(encode_images(self.autoencoder, pixels).cpu(), *others))

    def cached(self, batch_size: int = 16) -> TensorSamples:
        """All samples, encoded once; its ``save`` writes them for ``TensorFileDataModule``.

        Raises:
            ValueError: if a sample has more than one entry besides the image.
        """
        latents, *known = zip(*DataLoader(self, batch_size))
        if len(known) > 1:
            raise ValueError(
                f"samples have {len(known)} entries besides the image, but only one can be cached with the latents. "
                "Encode them during training, without cached()."
            )
        return TensorSamples(torch.cat(latents), joined(known[0]) if known else None)
