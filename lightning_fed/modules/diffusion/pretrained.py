"""Where a denoiser comes from: a network, its configuration, a folder or hub name of diffusers, or a checkpoint."""

from __future__ import annotations

import difflib
import inspect
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import first_line
from lightning_fed.compat.storage import upgrade_checkpoint
from lightning_fed.modules.diffusion.denoisers.adapters import (
    ADAPTER_KEY,
    adapted_network,
    adapter_setting,
    add_adapter,
    merged_copy,
)
from lightning_fed.modules.diffusion.denoisers.conditions import network_config
from lightning_fed.modules.diffusion.denoisers.denoiser import (
    AUGMENTED_KEY,
    BETAS_KEY,
    NO_CLASS_KEY,
    ONE_STEP_KEY,
    SHIFT_KEY,
    EDMDenoiser,
    betas_of,
    remember_in,
)
from lightning_fed.modules.diffusion.denoisers.fourier import FOURIER_KEY, add_fourier_features
from lightning_fed.modules.diffusion.denoisers.parametrisations import DDPM, Betas, BetaSchedule, Parametrisation
from lightning_fed.modules.diffusion.diffusion_module import CLASS_KEY, MEANING_KEY, DiffusionModule
from lightning_fed.modules.diffusion.model_parallel import check_single_file
from lightning_fed.modules.diffusion.pipelines import PIPELINES
from lightning_fed.modules.diffusion.schedulers import noise_of

# Of Karras et al. 2022, where nothing else is said.
DEFAULTS: dict[str, Any] = {"sigma_data": 0.5, "sigma_min": 0.002, "sigma_max": 80.0, "parametrisation": "edm"}
# What a configuration holds that is not the network's, but of its training.
OURS = (NO_CLASS_KEY, ONE_STEP_KEY, BETAS_KEY, SHIFT_KEY, AUGMENTED_KEY, FOURIER_KEY)
# The networks of a pipeline, and of a module's checkpoint: its average before what was trained last.
NETWORKS = ("unet", "transformer")
AVERAGE, TRAINED = "average.module.network.", "denoiser.network."


def load_denoiser(
    source: nn.Module | Mapping[str, Any] | str | Path,
    sigma_data: float | None = None,
    sigma_min: float | None = None,
    sigma_max: float | None = None,
    parametrisation: Parametrisation | None = None,
    boundary: bool = False,
    betas: BetaSchedule | None = None,
    setting: str = "network",
    kind: type[EDMDenoiser] = EDMDenoiser,
) -> EDMDenoiser:
    """Make or load a denoiser.

    Args:
        source: one of

            - a network, or an :class:`EDMDenoiser`, whose network is then used as it is;
            - a module of this package, whose ``generator`` is copied;
            - the configuration of a diffusers model, with its ``_class_name``: a new network with random weights;
            - a folder, or a name on the hub, of a diffusers pipeline, whose scheduler defines the noise levels and the
              parametrisation, or of a bare diffusers model, which does not;
            - a Lightning checkpoint (``.ckpt``) of a module of this package; its average, if it has one.
        sigma_data: standard deviation of the data. None uses the source's value, or EDM's default.
        sigma_min: smallest noise level, with the same fallback.
        sigma_max: largest noise level, with the same fallback.
        parametrisation: see :class:`EDMDenoiser`.
        boundary: see :class:`EDMDenoiser`.
        betas: DDPM's schedule of the teacher, which a bare network takes over; None without one.
        setting: name of the argument that supplied ``source``, for error messages.
        kind: the class of the denoiser.

    Raises:
        ValueError: if there is no such source, it is not one of these, it was trained with another setting, or its
            schedule has other noise levels.
    """
    given = {
        "sigma_data": sigma_data,
        "sigma_min": sigma_min,
        "sigma_max": sigma_max,
        "parametrisation": parametrisation,
    }
    network, known = _network_and_settings(source, setting)
    if parametrisation is None and not known:
        _check_bare(network, setting)
    settings: dict[str, Any] = {}
    defaults = DEFAULTS
    if (parametrisation or known.get("parametrisation")) in DDPM:
        if betas is not None:
            _follow_schedule(network, betas, setting, is_bare=not known)
        levels = _levels_of(betas_of(network))
        defaults = DEFAULTS | levels
        if "sigma_max" in known and network_config(network).get(ONE_STEP_KEY):
            known |= levels  # a student's lower start belongs to its run
        given |= _as_scheduled(levels, given)
    for name, value in given.items():
        if value is not None and name in known and value != known[name]:
            raise ValueError(
                f"{name}={value!r}, but {_name(source)} was trained with {known[name]!r}. Use that value, or start "
                "from another model."
            )
        settings[name] = known.get(name, defaults[name]) if value is None else value
    return kind(network, **settings, boundary=boundary)


def _check_bare(network: nn.Module, setting: str) -> None:
    """Do not take a trained network for one of EDM in silence; those of latents hardly ever are, and are refused."""
    if origin := network_config(network).get("_name_or_path"):
        what = (
            f"{setting} is the bare {type(network).__name__} of {str(origin)!r}, which does not record its prediction "
            f"type: name its whole pipeline, or pass {setting}=load_denoiser(..., parametrisation=...)."
        )
        if type(network).__name__ in PIPELINES:
            raise ValueError(what)
        rank_zero_warn(f"{what} Assuming {DEFAULTS['parametrisation']!r}.")


def _follow_schedule(network: nn.Module, betas: BetaSchedule, setting: str, is_bare: bool) -> None:
    """Let a bare network remember the schedule of its teacher, unless it has one of its own.

    Raises:
        ValueError: if that is another one.
    """
    if is_bare and betas != Betas() and BETAS_KEY not in network_config(network):
        remember_in(network, **{BETAS_KEY: list(betas)})
    if (own := betas_of(network)) != betas:
        ours, theirs = (tuple(each) if isinstance(each, Betas) else each for each in (own, betas))
        raise ValueError(
            f"{setting} was trained with DDPM's schedule {ours}, the teacher with {theirs}: take one like "
            f"the teacher, or leave {setting} out to start from a copy of it."
        )


def _levels_of(betas: BetaSchedule) -> dict[str, float]:
    """The smallest and the largest noise level of DDPM's schedule."""
    sigmas = betas.sigmas()
    return {"sigma_min": float(sigmas[0]), "sigma_max": float(sigmas[-1])}


def _as_scheduled(levels: Mapping[str, float], given: Mapping[str, Any]) -> dict[str, float]:
    """The noise levels that are given, with all digits of those of the schedule.

    Raises:
        ValueError: if they are others: the network could not be told them, and diffusers would not draw with them.
    """
    for name, level in levels.items():
        if given[name] is not None and not math.isclose(given[name], level, rel_tol=1e-3):
            raise ValueError(
                f"{name}={given[name]!r}, but the network uses DDPM's schedule, which has {name}={level:.6g}. Use "
                "that value, or omit the argument."
            )
    return {name: level for name, level in levels.items() if given[name] is not None}


def is_one_step_generator(source: Any, denoiser: EDMDenoiser) -> bool:
    """Whether a source of a denoiser is a consistency model or a distilled student, which cannot teach others.

    Args:
        source: what :func:`load_denoiser` was given.
        denoiser: what it returned.
    """
    if isinstance(source, DiffusionModule):
        return source.is_one_step_generator
    if isinstance(source, EDMDenoiser):
        return source.boundary
    remembered = network_config(denoiser.network).get(ONE_STEP_KEY)
    if remembered is not None or not isinstance(source, (str, Path)):
        return bool(remembered)
    # Of others' pipelines, those of consistency models are; bare models do not tell.
    return denoiser.parametrisation == "consistency" and not Path(source, "config.json").is_file()


def network_setting(denoiser: EDMDenoiser) -> dict[str, Any] | None:
    """The configuration that :func:`load_denoiser` makes a like network of; None if it is not one of diffusers."""
    network = denoiser.network
    if _model_class(type(network).__name__) is not type(network):
        return None
    # What begins with an underscore is where the network came from, and which settings were left at their defaults.
    settings = {key: value for key, value in network_config(network).items() if not key.startswith("_")}
    ours: dict[str, Any] = {key: network_config(network)[key] for key in OURS if key in network_config(network)}
    if adapter := adapter_setting(network):
        ours[ADAPTER_KEY] = adapter
    return {"_class_name": type(network).__name__, **_plain({**settings, **ours})}


def _network_and_settings(source: Any, setting: str) -> tuple[nn.Module, dict[str, Any]]:
    """The network, and what is known of the noise that it was trained with."""
    if isinstance(source, DiffusionModule):
        if setting == "teacher" and source.denoiser.augmented_dimensions and not source.generator.augmented_dimensions:
            rank_zero_warn(
                "The teacher was trained with augmented_dimensions, but distillation uses Gaussian noise. Train a "
                "teacher without augmented_dimensions."
            )
        source = source.generator.copy(boundary=False)
    if isinstance(source, EDMDenoiser):
        return source.network, {name: source.settings[name] for name in DEFAULTS}
    if isinstance(source, nn.Module):
        return adapted_network(source), {}
    if isinstance(source, Mapping):
        return _from_config(source, setting), {}
    if not isinstance(source, (str, Path)):
        raise ValueError(
            f"{setting}={source!r}: pass a network, a diffusers configuration, a folder, a hub name or a checkpoint. A "
            "network that is not one of diffusers is not in the checkpoint, and must be given again when it is loaded."
        )
    if Path(source).suffix == ".ckpt":
        return _from_checkpoint(Path(source), setting)
    return _from_diffusers(str(source), setting)


def _model_class(name: Any) -> Any:
    """The class of diffusers' models with this name, or None."""
    import diffusers

    model: Any = getattr(diffusers, name, None) if isinstance(name, str) else None
    return model if isinstance(model, type) and issubclass(model, diffusers.ModelMixin) else None


def _from_config(config: Mapping[str, Any], setting: str) -> nn.Module:
    import diffusers

    name, model = config.get("_class_name"), _model_class(config.get("_class_name"))
    if model is None:
        near = difflib.get_close_matches(str(name), [name for name in dir(diffusers) if name.endswith("Model")], n=2)
        offer = f" Did you mean {' or '.join(map(repr, near))}?" if near else ""
        raise ValueError(
            f"{setting}: a configuration needs _class_name, the name of a diffusers model such as 'UNet2DModel'; got "
            f"{name!r}.{offer}"
        )
    settings = {key: value for key, value in config.items() if not key.startswith("_")}
    # Which diffusers would ignore.
    known = list(inspect.signature(model.__init__).parameters)[1:]
    for unknown in sorted(settings.keys() - set(known)):
        near = difflib.get_close_matches(unknown, known, n=2)
        offer = f" Did you mean {' or '.join(map(repr, near))}?" if near else ""
        raise ValueError(f"{setting}: {name} of diffusers {diffusers.__version__} has no setting {unknown!r}.{offer}")
    network = model(**settings)
    network.register_to_config(**{key: config[key] for key in OURS if key in config})
    add_fourier_features(network)
    add_adapter(network, config.get(ADAPTER_KEY, {}))
    return network


def _from_diffusers(source: str, setting: str) -> tuple[nn.Module, dict[str, Any]]:
    """Of a pipeline only the network is loaded, after a look at the scheduler: the others may be large."""
    import diffusers

    if Path(source).is_dir() and not any(Path(source, name).is_file() for name in ("model_index.json", "config.json")):
        raise ValueError(
            f"{setting}={source!r} is not a diffusers folder: it has neither model_index.json (a pipeline) nor "
            "config.json (a model)."
        )
    # A name on the hub is "model" or "owner/model".
    if not Path(source).is_dir() and (source.startswith((".", "/", "~")) or source.count("/") > 1):
        raise ValueError(f"{setting}={source!r}: there is no such folder.")
    try:
        parts = diffusers.DiffusionPipeline.load_config(source)
    except OSError as no_pipeline:
        try:
            config = diffusers.UNet2DModel.load_config(source)
        except OSError:
            raise ValueError(
                f"{setting}={source!r} cannot be loaded: {_one_line(no_pipeline)} It must be a diffusers pipeline or "
                "model, in a folder or on the hub, or a checkpoint that ends in .ckpt."
            ) from no_pipeline
        return _pretrained(source, config.get("_class_name"), setting), {}
    # Of each part, its library and class; an optional one may have neither.
    names = [name for name in NETWORKS if parts.get(name, [None, None])[1]]
    kind = parts.get("scheduler", [None, None])[1]
    if not names or kind is None:
        raise ValueError(f"{setting}={source!r} is a {parts.get('_class_name')} without a network or a scheduler.")
    scheduler = getattr(diffusers, kind)
    try:
        scheduler = scheduler.from_pretrained(source, subfolder=_subfolder(source, "scheduler", scheduler))
        known = noise_of(scheduler)
    except OSError as error:
        raise ValueError(
            f"{setting}={source!r} cannot be loaded, its scheduler is incomplete: {_one_line(error)}"
        ) from error
    except ValueError as error:
        raise ValueError(f"{setting}={source!r} cannot be used: {error}") from error
    network: Any = _pretrained(source, parts[names[0]][1], setting, names[0])
    clips = scheduler.config.get("clip_sample") or scheduler.config.get("thresholding")
    if clips and setting == "network" and known["parametrisation"] == "epsilon":
        rank_zero_warn(
            f"The scheduler of {source!r} clips its estimates, but sample() and exported pipelines do not, so images "
            "can leave [-1, 1] by far. If they do, give the exported pipeline the original scheduler."
        )
    if SHIFT_KEY in network_config(network):  # the scheduler may be another one by now
        known.setdefault(SHIFT_KEY, {})
    if network_config(network).get(ONE_STEP_KEY) and known.get(BETAS_KEY, [None])[0] == "table":
        del known[BETAS_KEY]  # an exported student's scheduler ends at its start; its network has the whole schedule
    network.register_to_config(**{key: known.pop(key) for key in OURS if key in known})
    return network, known


def _subfolder(source: str, part: str, kind: Any) -> str | None:
    """Where a part of a pipeline is: in a folder of its own, or, in the first ones, beside the others (None)."""
    for subfolder in (part, None):
        try:
            kind.load_config(source, subfolder=subfolder)
        except OSError:
            continue
        return subfolder
    return part


def _pretrained(source: str, class_name: Any, setting: str, part: str | None = None) -> nn.Module:
    import diffusers

    model = _model_class(class_name)
    if model is None:
        raise ValueError(
            f"{setting}={source!r} is a {class_name}, which is not a model class in diffusers {diffusers.__version__}."
        )
    subfolder = _subfolder(source, part, model) if part else None
    where = f"its folder {subfolder!r}" if subfolder else "it"
    try:
        # Without the setting, diffusers misses another package, at length.
        network, found = model.from_pretrained(
            source, subfolder=subfolder, low_cpu_mem_usage=False, output_loading_info=True
        )
    except OSError as error:
        raise ValueError(f"{setting}={source!r} cannot be loaded, {where} is incomplete: {_one_line(error)}") from error
    except (RuntimeError, ValueError) as error:
        raise ValueError(f"{setting}={source!r} cannot be loaded, {where} is damaged: {_one_line(error)}") from error
    # Which diffusers would leave random.
    if missing := found["missing_keys"]:
        raise ValueError(
            f"{setting}={source!r} cannot be loaded, {where} does not hold {len(missing)} of the weights of "
            f"{class_name}, such as {min(missing)!r}."
        )
    add_fourier_features(network)
    return network


def _from_checkpoint(path: Path, setting: str) -> tuple[nn.Module, dict[str, Any]]:
    checkpoint = read_checkpoint(path, setting)
    settings, state = checkpoint.get("hyper_parameters", {}), checkpoint["state_dict"]
    prefix = AVERAGE if int(state.get("average.n_averaged", 0)) else TRAINED
    if checkpoint.get(CLASS_KEY) == "MeanFlow":
        raise ValueError(
            f"{setting}={str(path)!r} holds a mean flow, whose network takes two time inputs. Load it with MeanFlow."
        )
    weights = {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}
    if not weights or settings.get("network") is None or not DEFAULTS.keys() <= settings.keys():
        raise ValueError(
            f"{setting}={str(path)!r} is not a checkpoint of a diffusion module with a diffusers network: train one "
            "with DiffusionTraining, or pass the network itself."
        )
    network = _from_config(settings["network"], setting)
    network.load_state_dict(weights)
    return merged_copy(network), {name: settings[name] for name in DEFAULTS}


def settings_of_weights(checkpoint: Mapping[str, Any]) -> dict[str, Any]:
    """Of a diffusion module's checkpoint, the settings by which its weights mean what they do; empty for others."""
    known = dict(checkpoint.get(MEANING_KEY, {}))
    if "lora_alpha" in (adapter := known.pop("adapter", None) or {}):  # whose rank may be another
        known["the adapter's scale"] = adapter["lora_alpha"] / adapter["r"] ** (0.5 if "use_rslora" in adapter else 1.0)
        patterns = {name: adapter[name] for name in ("alpha_pattern", "rank_pattern") if name in adapter}
        known["scales of single layers"] = patterns and {"r": adapter["r"], **patterns}
    return known


def with_average(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """The state of a module in which an average that has not begun, as in federations, is what was trained."""
    if int(state.get("average.n_averaged", 1)):
        return state
    trained = {f"average.module.{name.removeprefix('denoiser.')}": value for name, value in state.items()}
    begun = {name: trained[name] for name in state if name in trained}
    return {**state, **begun, "average.n_averaged": torch.ones_like(state["average.n_averaged"])}


def read_checkpoint(path: str | Path, setting: str) -> dict[str, Any]:
    """What a Lightning checkpoint holds, on the CPU, loaded without running code.

    Args:
        path: of the file.
        setting: that it was given as, for the errors.

    Raises:
        ValueError: if there is no such file, or it is no checkpoint of Lightning.
    """
    check_single_file(path)
    if not Path(path).is_file():
        raise ValueError(f"{setting}={str(path)!r}: there is no such checkpoint.")
    try:
        checkpoint = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:
        # Torch explains for many lines how one would load it unsafely.
        raise ValueError(
            f"{setting}={str(path)!r} cannot be loaded as a checkpoint of plain values: {first_line(error)}"
        ) from error
    if not isinstance(checkpoint, dict) or "state_dict" not in checkpoint:
        raise ValueError(f"{setting}={str(path)!r} is not a Lightning checkpoint: it has no state_dict.")
    return upgrade_checkpoint(checkpoint, path)


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())


def _plain(value: Any) -> Any:
    """Without the containers of diffusers, which checkpoints could not load safely."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    return value


def _name(source: Any) -> str:
    return str(source) if isinstance(source, (str, Path)) else "the given denoiser"
