"""Imported by the server from which ranks fork, so that they do not each repeat this work."""

from contextlib import suppress
from importlib import import_module, metadata
from pathlib import Path

ROOT = Path(__file__).parents[1]
MODULES = [
    "diffusers.loaders.lora_base",
    "diffusers.models.autoencoders",
    "lightning_fed.callbacks",
    "lightning_fed.data",
    "lightning_fed.modules.diffusion",
    "pytest",
    "s3fs",  # Lightning imports it to check any checkpoint folder
    "sklearn.datasets",
    "timm",
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.distributed.checkpoint",
]
IMPORTED_ON_FIRST_USE = [
    *("features/fault_tolerance", "features/hub_transport", "features/sites"),
    *("federation", "module_state", "step_watchers", "strategies"),
]

for package in IMPORTED_ON_FIRST_USE:
    files = sorted((ROOT / "lightning_fed" / package).rglob("[!_]*.py"))
    MODULES += [".".join(file.relative_to(ROOT).with_suffix("").parts) for file in files]
for name in MODULES:
    with suppress(ImportError):  # an optional dependency is missing
        import_module(name)

# Cached by startup/sitecustomize.py.
metadata.entry_points(group="lightning.pytorch.callbacks_factory")
metadata.entry_points(group="torch.distributed.backends")
