"""A network of diffusers as a denoiser, whatever it was trained to predict.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from diffusers.models.embeddings import LabelEmbedding
from torch import Tensor, nn

from lightning_fed.checks import check_choice, check_flags, check_kinds, check_numbers
from lightning_fed.modules.diffusion.denoisers.adapters import merged_copy
from lightning_fed.modules.diffusion.denoisers.conditions import (
    SIZES,
    TEXT_ARGUMENTS,
    VECTOR,
    Condition,
    network_config,
    text_arguments,
    text_shapes,
    unread_arguments,
)
from lightning_fed.modules.diffusion.denoisers.flux import FLUX, SIDE, flux_on_images
from lightning_fed.modules.diffusion.denoisers.parametrisations import (
    DDPM,
    NAMES,
    Betas,
    Parametrisation,
    Scalings,
    scalings,
    time_of,
)

# What a network's configuration remembers of its training. Diffusers keeps it, and reads past the underscore.
NO_CLASS_KEY = "_no_class"  # the label that means no class, of a U-Net
AUGMENTED_KEY = "_augmented_dimensions"  # of PFGM++, whose noise is not normal
ONE_STEP_KEY = "_one_step_generator"  # whether it makes images in one step, and so cannot teach others
BETAS_KEY = "_betas"  # DDPM's schedule, if it was another than the default
SHIFT_KEY = "_shift"  # settings by which a flow's scheduler moves its steps towards noise


class EDMDenoiser(nn.Module):
    """``D(x; sigma) = c_skip x + c_out F(c_in x, time)``: the estimated clean image of ``x = image + sigma noise``.

    This is EDM's notation (Karras et al. 2022, eq. 7), and holds for every parametrisation of the network F.

    Args:
        network: F, a diffusers model that takes images and a time (``UNet2DModel``), and classes
            (``DiTTransformer2DModel``) or texts (``UNet2DConditionModel``, ``SD3Transformer2DModel``,
            ``FluxTransformer2DModel``), or any module with such a ``forward(x, time, ...)``; see :mod:`.conditions`. It
            runs in the precision of its weights.
        sigma_data: standard deviation of the data, 0.5 for photographs in [-1, 1].
        sigma_min: the smallest noise level, 0.002 in the papers.
        sigma_max: the largest, 80 in the papers.
        parametrisation: what F sees, is told and predicts, one of :mod:`.parametrisations`: ``"edm"`` as EDM's
            checkpoints, ``"consistency"`` as diffusers' pipeline of consistency models, ``"flow"`` (rectified flow),
            ``"trigflow"``, ``"epsilon"``, ``"v_prediction"`` or ``"sample"`` (the image).
        boundary: let the denoiser be the identity at ``sigma_min``, exactly, as consistency models are.

    Attributes:
        text_shapes: of the embeddings that the network reads, by name, see :func:`.conditions.text_shapes`.

    Shapes:
        x ``[B, C, H, W]``, sigma ``[B]`` or a number; the condition is class labels int64 ``[B]``, embeddings of texts
        by name, or None. The estimate is like x, in float32 at least. A DiT that is given no labels is told its class
        of no class.

    Raises:
        ValueError: if a setting is out of range, or the network needs something else than images, a time and these,
            embeds time in a way that cannot work, or is for images that do not fit its own levels.
    """

    def __init__(
        self,
        network: nn.Module,
        sigma_data: float = 0.5,
        sigma_min: float = 0.002,
        sigma_max: float = 80.0,
        parametrisation: Parametrisation = "edm",
        boundary: bool = False,
    ) -> None:
        super().__init__()
        check_kinds(nn.Module, network=network)
        check_numbers("(0, inf)", sigma_data=sigma_data, sigma_min=sigma_min, sigma_max=sigma_max)
        check_choice("parametrisation", parametrisation, *NAMES)
        check_flags(boundary=boundary)
        if boundary and parametrisation == "sample":
            raise ValueError(
                "parametrisation='sample': a network that predicts the image itself has no boundary condition, which "
                "one-step generators need. Take 'edm' or 'consistency'."
            )
        if not 0 < sigma_min < sigma_max:
            raise ValueError(f"sigma_min={sigma_min}, sigma_max={sigma_max}: it must be 0 < sigma_min < sigma_max.")
        self.network = network
        for layer in network.modules():
            if isinstance(layer, LabelEmbedding):  # of which a DiT has one in each block, and each would drop others
                layer.dropout_prob = 0.0
        self.sigma_data, self.sigma_min, self.sigma_max = float(sigma_data), float(sigma_min), float(sigma_max)
        self.parametrisation: Parametrisation = parametrisation
        self.boundary = boundary
        self.text_shapes = text_shapes(network)
        self._unread = unread_arguments(network)
        self._names_time = bool(text_arguments(network))
        self._check_network()

    @property
    def settings(self) -> dict[str, Any]:
        """The arguments of the constructor but the network."""
        names = ("sigma_data", "sigma_min", "sigma_max", "parametrisation", "boundary")
        return {name: getattr(self, name) for name in names}

    @property
    def class_embed_type(self) -> str | None:
        """That of U-Nets; another one where a second time is told."""
        return None

    @property
    def is_flux(self) -> bool:
        """Whether the network reads images as tokens, see :mod:`.flux`."""
        return type(self.network).__name__ == FLUX

    @property
    def betas(self) -> Betas:
        """DDPM's schedule, in which networks that predict noise, v or the image are told the noise level."""
        return betas_of(self.network)

    @property
    def schedule(self) -> Betas | None:
        """The same, and None for other networks."""
        return self.betas if self.parametrisation in DDPM else None

    @property
    def num_classes(self) -> int | None:
        """Classes that the network can be told, without that of no class; None if it knows none."""
        config = network_config(self.network)
        return config.get(NO_CLASS_KEY) or config.get("num_class_embeds") or config.get("num_embeds_ada_norm") or None

    @property
    def no_class(self) -> int | None:
        """The label that means no class, after those of the classes; None if there is none.

        A DiT has one. A U-Net has one if it was trained with dropped labels, see :meth:`learn_no_class`.
        """
        config = network_config(self.network)
        return config.get("num_embeds_ada_norm", config.get(NO_CLASS_KEY))

    def learn_no_class(self) -> None:
        """Let the last of a U-Net's ``num_class_embeds`` mean no class; its configuration remembers it.

        A DiT has a label of no class already.

        Raises:
            ValueError: if the network is not a U-Net with at least two of them.
        """
        if NO_CLASS_KEY in (config := network_config(self.network)):
            return
        if config.get("num_embeds_ada_norm"):
            return
        if (embeddings := config.get("num_class_embeds") or 0) < 2:
            raise ValueError(
                f"label_dropout: the network has num_class_embeds={config.get('num_class_embeds')}: it must be one "
                "more than there are classes, for images without a label."
            )
        self.network.register_to_config(**{NO_CLASS_KEY: embeddings - 1})  # type: ignore[operator]

    @property
    def augmented_dimensions(self) -> int | None:
        """Those of the noise that the network was trained with, see :func:`.noise.heavy_tailed`; None: it is normal."""
        return network_config(self.network).get(AUGMENTED_KEY)

    @augmented_dimensions.setter
    def augmented_dimensions(self, dimensions: int | None) -> None:
        if dimensions == self.augmented_dimensions:
            return
        if not network_config(self.network):
            raise ValueError(f"augmented_dimensions={dimensions} needs a network of diffusers, which remembers it.")
        self.network.register_to_config(**{AUGMENTED_KEY: dimensions})  # type: ignore[operator]

    @property
    def sample_shape(self) -> tuple[int, int, int] | None:
        """``(C, H, W)`` of an image, if the network tells."""
        config = network_config(self.network)
        size, channels = config.get("sample_size"), config.get("in_channels")
        if size is None or channels is None:
            return None
        height, width = (size, size) if isinstance(size, int) else size
        return int(channels), int(height), int(width)

    def check_images(self, shape: tuple[int, ...]) -> None:
        """Refuse images ``(C, H, W)`` that the network cannot take, as far as it tells.

        Raises:
            ValueError: naming both sizes and the setting.
        """
        config, expected = network_config(self.network), self.sample_shape
        if expected is not None and tuple(shape) != expected:
            raise ValueError(
                f"images are {list(shape)}, the network is for {list(expected)} (channels, height, width): set its "
                "in_channels, out_channels and sample_size, or transform the data."
            )
        channels, packed = config.get("in_channels"), SIDE if self.is_flux else 1
        if channels is not None and shape[0] * packed**2 != channels:
            of_squares = ", for squares of 2 x 2" if self.is_flux else ""
            raise ValueError(f"images have {shape[0]} channels, the network has in_channels={channels}{of_squares}.")
        # Each level but the last halves the image, and each patch is a square of it.
        patch = config.get("patch_size")
        patch = patch if isinstance(patch, int) else 1
        divisor = 2 ** (len(config.get("block_out_channels", [0])) - 1) * patch * packed
        if any(side % divisor for side in shape[1:]):
            raise ValueError(
                f"images of {' x '.join(map(str, shape[1:]))} do not fit the network, which halves and doubles them: "
                f"height and width must be multiples of {divisor}. Resize or pad them, or take fewer levels."
            )

    def copy(self, boundary: bool) -> EDMDenoiser:
        """A denoiser with the same weights in parameters of its own, which can be trained; adapters are merged."""
        network = merged_copy(self.network).requires_grad_(True)
        return EDMDenoiser(network, **{**self.settings, "boundary": boundary})

    def forward(self, x: Tensor, sigma: Tensor | float, condition: Condition | None = None) -> Tensor:
        # The factors differ by 10^4 at sigma_max, so only the network may be in half precision.
        dtype = torch.promote_types(x.dtype, torch.float32)
        # A level that is given as a number keeps its digits until its logarithm is taken.
        sigma = torch.as_tensor(sigma, dtype=_widest(x.device), device=x.device).expand(len(x))
        level, x = like_images(sigma.to(dtype), x), x.to(dtype)
        c_skip, c_out, c_in = self.scalings(level)
        return c_skip * x + c_out * self.predict(c_in * x, self.time(sigma), condition)

    def predict(self, x: Tensor, time: Tensor, condition: Condition | None = None) -> Tensor:
        """F itself, in the type of x: of images scaled as the network sees them, and times ``[B]`` as it is told."""
        if condition is None and self.no_class is not None:
            condition = torch.full((len(x),), self.no_class, device=x.device)
        dtype = next(self.network.parameters(), x).dtype
        if isinstance(condition, dict):
            told = {name: value.to(dtype) for name, value in condition.items()}
        else:
            told = {} if condition is None else {"class_labels": condition}
        network = partial(flux_on_images, self.network) if self.is_flux else self.network
        output = self._call(network, x.to(dtype), time.to(x.dtype), **told, **self._unread)
        output = output if isinstance(output, Tensor) else output[0]
        if self._learns_variance:
            output = output[:, : x.shape[1]]
        if output.shape != x.shape:
            raise ValueError(
                f"the network makes {list(output.shape[1:])} of images {list(x.shape[1:])}: it must have "
                "out_channels equal to in_channels (no learned variance) and a size that its levels divide."
            )
        return output.to(x.dtype)

    def scalings(self, sigma: Tensor) -> Scalings:
        """c_skip, c_out and c_in, each of sigma's shape."""
        return scalings(self.parametrisation, sigma, self.sigma_data, self.sigma_min if self.boundary else 0.0)

    def time(self, sigma: Tensor) -> Tensor:
        """What the network is told of the noise levels, ``[B]``.

        In float64 where there is one: a rounding of ``250 log(sigma)`` is a phase in the sine embedding.
        """
        return time_of(self.parametrisation, sigma.to(_widest(sigma.device)), self.sigma_data, self.betas)

    def _call(self, function: Callable[..., Any], images: Any, time: Any, **told: Any) -> Any:
        """Networks for text may have it before the time, which goes by its name then."""
        if not self._names_time:
            return function(images, time, **told)
        if SIZES in told:
            told["added_cond_kwargs"] = {name: told.pop(name) for name in (VECTOR, SIZES)}
        return function(images, timestep=time, **told)

    @property
    def _learns_variance(self) -> bool:
        """Whether the network predicts a variance too, after the image, as the published DiTs do; it is not used."""
        config = network_config(self.network)
        is_dit = type(self.network).__name__ == "DiTTransformer2DModel"
        return is_dit and config["out_channels"] == 2 * config["in_channels"]

    def _check_network(self) -> None:
        config, name = network_config(self.network), type(self.network).__name__
        as_we_do = f"the network, {name}, cannot be called with images and a time, as UNet2DModel is:"
        second_time = {} if self.class_embed_type is None else {"class_labels": "time"}
        try:
            signature = inspect.signature(self.network.forward)
            call = self._call(signature.bind, "images", "time", **second_time, **self.text_shapes, **self._unread)
        except TypeError as error:
            raise ValueError(f"{as_we_do} {error}.") from error
        if config and "encoder_hidden_states" in signature.parameters and not text_arguments(self.network):
            raise ValueError(
                f"the network, {name}, reads text in another way than those that can be used: "
                f"{', '.join(TEXT_ARGUMENTS)}, and modules of yours with text_shapes."
            )
        taken = list(call.arguments)
        if config and len(taken) >= 2 and not self._names_time and "time" not in taken[1]:
            raise ValueError(f"{as_we_do} it takes {taken[0]} and {taken[1]}.")
        embedding = config.get("time_embedding_type", "positional")
        if embedding != "positional":
            raise ValueError(
                f"the network has time_embedding_type={embedding!r}: its time is a number here that may be "
                "negative and is not whole, which only 'positional' can embed."
            )
        if config and (kind := config.get("class_embed_type")) != self.class_embed_type:
            raise ValueError(
                f"the network has class_embed_type={kind!r}: here it must be {self.class_embed_type!r}. Classes are "
                "told by num_class_embeds alone, and mean flows set it themselves in a configuration."
            )
        channels, out_channels = config.get("in_channels"), config.get("out_channels")
        if None not in (channels, out_channels) and channels != out_channels and not self._learns_variance:
            raise ValueError(
                f"the network has in_channels={channels} and out_channels={out_channels}: they must be equal (no "
                "learned variance)."
            )
        if self.num_classes is not None and self.text_shapes:
            raise ValueError(
                f"the network knows {self.num_classes} classes and reads text: it can be told one of them. Make it "
                "without num_class_embeds."
            )
        if config.get("time_cond_proj_dim") is not None:
            raise ValueError(
                f"the network has time_cond_proj_dim={config['time_cond_proj_dim']}: it wants to be told a scale of "
                "guidance, as latent consistency models are, and nobody tells it here. Make it without."
            )
        if config.get("addition_embed_type") not in (None, "text_time"):
            raise ValueError(
                f"the network has addition_embed_type={config['addition_embed_type']!r}: it can be told sizes of "
                "images beside a text, 'text_time', as SDXL's, and nothing else."
            )
        if self.sample_shape is not None:
            self.check_images(self.sample_shape)


def remember_in(network: nn.Module, **training: Any) -> None:
    """Let the configuration of a network of diffusers hold something of its training; others have none."""
    if hasattr(network, "register_to_config"):
        network.register_to_config(**training)  # type: ignore[operator]


def betas_of(network: nn.Module) -> Betas:
    """DDPM's schedule of a network, as its configuration remembers it."""
    return Betas(*network_config(network).get(BETAS_KEY, ()))


def like_images(values: Tensor, images: Tensor) -> Tensor:
    """``[B]`` to ``[B, 1, 1, 1]``."""
    return values.view(-1, *[1] * (images.ndim - 1))


def _widest(device: torch.device) -> torch.dtype:
    return torch.float32 if device.type == "mps" else torch.float64
