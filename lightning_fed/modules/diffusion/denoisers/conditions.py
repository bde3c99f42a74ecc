"""What a network is told of an image beside its noise level: a class, or a text as its encoders have embedded it.

Shapes: B = samples, T = tokens, E = width of an embedding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

# Class labels int64 [B], or embeddings by the names of the network's arguments.
Condition = Tensor | dict[str, Tensor]

# Of diffusers' networks for text: each argument that is an embedding, and the setting that tells its width.
TEXT_ARGUMENTS = {
    "UNet2DConditionModel": {"encoder_hidden_states": "cross_attention_dim"},
    "SD3Transformer2DModel": {
        "encoder_hidden_states": "joint_attention_dim",
        "pooled_projections": "pooled_projection_dim",
    },
}
TEXT_ARGUMENTS["FluxTransformer2DModel"] = TEXT_ARGUMENTS["SD3Transformer2DModel"]

# What the U-Net of SDXL is told beside: a vector of the text, and the heights and widths of the original image, of what
# was cut off above and left of it, and of the image itself, in pixels.
VECTOR, SIZES, NUM_SIZES = "text_embeds", "time_ids", 6


def network_config(network: nn.Module) -> dict[str, Any]:
    """The configuration of a diffusers model, empty for other modules."""
    config: Any = getattr(network, "config", None)
    return dict(config) if hasattr(config, "items") else {}


def text_shapes(network: nn.Module) -> dict[str, tuple[int | None, ...]]:
    """The embeddings of a text that a network reads, by the names of its arguments; empty if it reads none.

    Their shapes are those of one text: ``(None, E)`` for any number of tokens, ``(E,)`` for one vector. A module of
    yours tells them in an attribute of this name.
    """
    if hasattr(network, "text_shapes"):
        return dict(network.text_shapes)  # type: ignore[arg-type]
    config = network_config(network)
    shapes: dict[str, tuple[int | None, ...]] = {}
    for name, setting in text_arguments(network).items():
        width = config[setting] if isinstance(config[setting], int) else config[setting][0]
        shapes[name] = (width,) if name.startswith("pooled") else (None, width)
    shapes = {} if unread_arguments(network) else shapes
    if config.get("addition_embed_type") == "text_time":
        width = config["projection_class_embeddings_input_dim"] - NUM_SIZES * config["addition_time_embed_dim"]
        shapes |= {VECTOR: (width,), SIZES: (NUM_SIZES,)}
    return shapes


def text_arguments(network: nn.Module) -> dict[str, str]:
    """Its entry in ``TEXT_ARGUMENTS``."""
    return TEXT_ARGUMENTS.get(type(network).__name__, {})


def unread_arguments(network: nn.Module) -> dict[str, None]:
    """The embeddings that a U-Net must be given, although none of its layers reads them."""
    if type(network).__name__ != "UNet2DConditionModel":
        return {}
    reads = any(getattr(module, "is_cross_attention", False) for module in network.modules())
    return {} if reads else dict.fromkeys(text_arguments(network))


def check_text(text: Any, shapes: Mapping[str, tuple[int | None, ...]], num: int, given_by: str) -> dict[str, Tensor]:
    """The embeddings of ``num`` texts, by name.

    Args:
        text: a mapping; or a tensor, if the network reads one embedding only.
        shapes: of one text, see :func:`text_shapes`.
        num: texts, B.
        given_by: who gave the text, for errors.

    Raises:
        ValueError: if an embedding is missing, or has another shape than the network reads.
    """
    wanted = ", ".join(f"{name} {['B', *('T' if size is None else size for size in shapes[name])]}" for name in shapes)
    wanted = wanted.replace("'", "")
    found = {next(iter(shapes)): text} if isinstance(text, Tensor) and len(shapes) == 1 else text
    if not isinstance(found, Mapping) or found.keys() != shapes.keys():
        got = sorted(found) if isinstance(found, Mapping) else "none" if text is None else type(text).__name__
        raise ValueError(
            f"the network expects the text embeddings {wanted}, but {given_by} have {got}. Use the text encoders that "
            "it was trained with, for example through a pipeline's encode_prompt."
        )
    for name, shape in shapes.items():
        value, expected = found[name], (num, *shape)
        fits = isinstance(value, Tensor) and value.ndim == len(expected)
        if not fits or any(size not in (None, has) for size, has in zip(expected, value.shape)):
            has = list(value.shape) if isinstance(value, Tensor) else type(value).__name__
            raise ValueError(f"{given_by} have {name} {has} for {num} images, but the network reads {wanted}.")
    return dict(found)


def empty_text(shapes: Mapping[str, tuple[int | None, ...]], like: Tensor) -> dict[str, Tensor]:
    """Embeddings of one text without meaning, to try a network."""
    return {name: like.new_zeros(1, *(size or 1 for size in shape)) for name, shape in shapes.items()}


def drop_labels(condition: Condition | None, share: float, no_class: int | None) -> Condition | None:
    """Class labels of which about this share mean no class, so that a model can be guided; texts stay as they are."""
    if not share or not isinstance(condition, Tensor):
        return condition
    dropped = torch.rand(len(condition), device=condition.device) < share
    return condition.masked_fill(dropped, no_class)  # type: ignore[arg-type]


def joined(conditions: Sequence[Any]) -> Any:
    """The conditions of several batches, one after the other; None if they are None."""
    if isinstance(conditions[0], dict):
        return {name: torch.cat([condition[name] for condition in conditions]) for name in conditions[0]}
    return None if conditions[0] is None else torch.cat(list(conditions))
