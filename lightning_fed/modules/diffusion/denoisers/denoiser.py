"""A network of diffusers as a denoiser, whatever it was trained to predict.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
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
    BetaSchedule,
    BetaTable,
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
# Further settings of a flow's schedule, with their defaults. They are stored only if they differ.
SPACINGS = {
    "time_shift_type": "exponential",
    "shift_terminal": None,
    "use_karras_sigmas": False,
    "use_exponential_sigmas": False,
    "use_beta_sigmas": False,
}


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
        parametrisation: input scaling, time input and prediction type of F, one of :mod:`.parametrisations`: ``"edm"``
            as EDM's checkpoints, ``"consistency"`` as diffusers' pipeline of consistency models, ``"flow"`` (rectified
            flow), ``"trigflow"``, ``"epsilon"``, ``"v_prediction"`` or ``"sample"`` (the image).
        boundary: whether the denoiser is the identity at ``sigma_min``, exactly, as consistency models are.

    Attributes:
        text_shapes: shapes of the text embeddings that the network expects, by name, see
            :func:`.conditions.text_shapes`.

    Shapes:
        x ``[B, C, H, W]``, sigma ``[B]`` or a number; the condition is class labels int64 ``[B]``, embeddings of texts
        by name, or None. The estimate is like x, in float32 at least. A DiT that is given no labels uses its null
        class.

    Raises:
        ValueError: if an argument is out of range, or the network needs other inputs, has an unsupported time
            embedding, or has a sample size that does not fit its downsampling.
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
        from diffusers.models.embeddings import LabelEmbedding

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
        """The ``class_embed_type`` required of U-Nets, which differs if there is a second time input."""
        return None

    @property
    def is_flux(self) -> bool:
        """Whether the network reads images as tokens, see :mod:`.flux`."""
        return type(self.network).__name__ == FLUX

    @property
    def betas(self) -> BetaSchedule:
        """DDPM's schedule, in which networks that predict noise, v or the image are told the noise level."""
        return betas_of(self.network)

    @property
    def schedule(self) -> BetaSchedule | None:
        """The same, and None for other networks."""
        return self.betas if self.parametrisation in DDPM else None

    @property
    def num_classes(self) -> int | None:
        """The number of classes, excluding the null class; None if the network is not class-conditional."""
        config = network_config(self.network)
        return config.get(NO_CLASS_KEY) or config.get("num_class_embeds") or config.get("num_embeds_ada_norm") or None

    @property
    def no_class(self) -> int | None:
        """The label of the null class, which follows the other labels; None if there is none.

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
                f"label_dropout: the network has num_class_embeds={config.get('num_class_embeds')}. Set it to the "
                "number of classes plus one, for the null class."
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
            raise ValueError(
                f"augmented_dimensions={dimensions} is stored in the network's configuration. Use a diffusers network."
            )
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
        """Check an image shape ``(C, H, W)`` against the network's configuration.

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
            of_squares = ", for patches of 2 x 2" if self.is_flux else ""
            raise ValueError(f"images have {shape[0]} channels, the network has in_channels={channels}{of_squares}.")
        # Each level but the last halves the image, and each patch is a square of it.
        patch = config.get("patch_size")
        patch = patch if isinstance(patch, int) else 1
        divisor = 2 ** (len(config.get("block_out_channels", [0])) - 1) * patch * packed
        if any(side % divisor for side in shape[1:]):
            raise ValueError(
                f"images of {' x '.join(map(str, shape[1:]))} do not fit the network's downsampling: height and width "
                f"must be multiples of {divisor}. Resize or pad them, or use fewer levels."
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
                f"the network returns shape {list(output.shape[1:])} for images of shape {list(x.shape[1:])}. Set "
                "out_channels equal to in_channels (no learned variance), and use an image size divisible by its "
                "downsampling factor."
            )
        return output.to(x.dtype)

    def scalings(self, sigma: Tensor) -> Scalings:
        """c_skip, c_out and c_in, each of sigma's shape."""
        return scalings(self.parametrisation, sigma, self.sigma_data, self.sigma_min if self.boundary else 0.0)

    def time(self, sigma: Tensor) -> Tensor:
        """The network's time input for the noise levels, ``[B]``.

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
                f"the network, {name}, has an unsupported form of text conditioning. Use one of "
                f"{', '.join(TEXT_ARGUMENTS)}, or a custom module with text_shapes."
            )
        taken = list(call.arguments)
        if config and len(taken) >= 2 and not self._names_time and "time" not in taken[1]:
            raise ValueError(f"{as_we_do} it takes {taken[0]} and {taken[1]}.")
        embedding = config.get("time_embedding_type", "positional")
        if embedding != "positional":
            raise ValueError(
                f"the network has time_embedding_type={embedding!r}, which cannot embed negative or fractional times. "
                "Use 'positional'. For Fourier features, add _fourier_scale to the configuration."
            )
        if config and (kind := config.get("class_embed_type")) != self.class_embed_type:
            raise ValueError(
                f"the network has class_embed_type={kind!r}: here it must be {self.class_embed_type!r}. Use only "
                "num_class_embeds for class conditioning. MeanFlow sets class_embed_type itself when given a "
                "configuration."
            )
        channels, out_channels = config.get("in_channels"), config.get("out_channels")
        if None not in (channels, out_channels) and channels != out_channels and not self._learns_variance:
            raise ValueError(
                f"the network has in_channels={channels} and out_channels={out_channels}: they must be equal (no "
                "learned variance)."
            )
        if self.num_classes is not None and self.text_shapes:
            raise ValueError(
                f"the network is conditioned on both {self.num_classes} classes and text, but only one condition is "
                "supported. Remove num_class_embeds."
            )
        if config.get("time_cond_proj_dim") is not None:
            raise ValueError(
                f"the network has time_cond_proj_dim={config['time_cond_proj_dim']}: guidance scale embeddings, as in "
                "latent consistency models, are not supported. Remove time_cond_proj_dim."
            )
        if config.get("addition_embed_type") not in (None, "text_time"):
            raise ValueError(
                f"the network has addition_embed_type={config['addition_embed_type']!r}, which is not supported. Use "
                "None, or SDXL's 'text_time' with text conditioning."
            )
        if self.sample_shape is not None:
            self.check_images(self.sample_shape)


def remember_in(network: nn.Module, **training: Any) -> None:
    """Let the configuration of a network of diffusers hold something of its training; others have none."""
    if hasattr(network, "register_to_config"):
        network.register_to_config(**training)  # type: ignore[operator]


def betas_of(network: nn.Module) -> BetaSchedule:
    """DDPM's schedule of a network, as its configuration remembers it."""
    stored = network_config(network).get(BETAS_KEY, [])
    if stored and stored[0] not in ("linear", "scaled_linear", "table"):
        warnings.warn(
            f"The network's {BETAS_KEY} has the unknown kind {stored[0]!r}, which is read as 'scaled_linear'. Use "
            "'linear', 'scaled_linear', or ['table', [...]] with the beta of each step.",
            stacklevel=1,
        )
    return BetaTable("table", tuple(stored[1])) if stored and stored[0] == "table" else Betas(*stored)


def like_images(values: Tensor, images: Tensor) -> Tensor:
    """``[B]`` to ``[B, 1, 1, 1]``."""
    return values.view(-1, *[1] * (images.ndim - 1))


def _widest(device: torch.device) -> torch.dtype:
    return torch.float32 if device.type == "mps" else torch.float64
