"""Format 1 to 2: checkpoints of diffusion modules."""

from __future__ import annotations

from typing import Any

OPTIMIZER_FIELDS = ("lr", "fake_lr", "discriminator_lr", "betas", "weight_decay", "accumulate", "gradient_clip")
# FDistill's grouped arguments: for each field, the flat argument that it replaces.
GROUPS = {
    "optimizers": {name: name for name in OPTIMIZER_FIELDS},
    "ratio": {"bounds": "ratio_bounds", "bins": "ratio_bins", "rate": "ratio_rate"},
    "gan": {"weight": "gan_weight", "r1_weight": "r1_weight", "r1_scale": "r1_scale"},
    "discriminator": {"features": "features", "layers": "feature_layers", "shape": "shape"},
}


def migrate_diffusion(checkpoint: dict[str, Any]) -> None:
    """Rename and regroup the hyperparameters, and record how the network's output is interpreted."""
    is_one_step, settings = checkpoint.pop("one_step_generator"), checkpoint.get("hyper_parameters", {})
    for denoiser in (settings, *map(settings.get, ("teacher", "student", "fake_score"))):
        if isinstance(denoiser, dict) and "time_embedding" in denoiser:
            denoiser["parametrisation"] = denoiser.pop("time_embedding")
    if isinstance(settings.get("network"), dict):
        settings["network"] = {**settings["network"], "_one_step_generator": is_one_step}
    if is_distilled := "fake_score" in settings:
        for group, fields in GROUPS.items():
            values = {new: settings.pop(old) for new, old in fields.items() if old in settings}
            settings[group] = settings.get(group) or values  # keeps the marker of a custom discriminator
    names = ("sigma_data", "sigma_min", "sigma_max", "parametrisation")
    meaning = {name: settings[name] for name in names if settings.get(name) is not None}
    boundary = meaning.get("parametrisation") == "consistency" if is_distilled else is_one_step
    checkpoint["diffusion_network"] = {**meaning, "boundary": boundary}
