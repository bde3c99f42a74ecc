"""``lightning-fed merge``: merge models that share an initialization.

Average the clients of a federated checkpoint, or several checkpoints, uniformly::

    lightning-fed merge --checkpoints last.ckpt --out soup.ckpt
    lightning-fed merge --checkpoints a.ckpt b.ckpt c.ckpt --out soup.ckpt

Keep only the models that improve the validation metric, using the module and data of a training config::

    lightning-fed merge --checkpoints last.ckpt --method greedy --config config.yaml --out soup.ckpt
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from copy import deepcopy
from pathlib import Path

import torch

from lightning_fed.checks import check_counts, given
from lightning_fed.cli.errors import ConciseParser
from lightning_fed.comparison.metric import direction_of
from lightning_fed.configuration.federated_cli import ReadyToFit
from lightning_fed.configuration.last_run import EXPERIMENT
from lightning_fed.federation.checkpoints.client_models import client_models
from lightning_fed.federation.checkpoints.manifest import peek
from lightning_fed.federation.checkpoints.saving import KEY
from lightning_fed.merging.average import Models, Weights, weighted_sum
from lightning_fed.merging.judge import Judge
from lightning_fed.merging.picture import draw_models
from lightning_fed.merging.soups import diwa, frank_wolfe_soup, greedy_soup, learned_soup, uniform_soup
from lightning_fed.modules.diffusion.pretrained import read_checkpoint

JUDGED: dict[str, Callable[..., Weights]] = {
    "greedy": greedy_soup,
    "diwa": diwa,
    "learned": learned_soup,
    "frank-wolfe": frank_wolfe_soup,
}
# Of a checkpoint, what belongs to one training and not to a model.
OF_A_RUN = ("callbacks", "lr_schedulers", "optimizer_states", "averaging_state", "current_model_state", KEY, EXPERIMENT)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``lightning-fed merge``; returns the exit status.

    Args:
        arguments: what follows ``merge``; None for those of the process.
    """
    parser = _parser()
    options = parser.parse_args(arguments)
    try:
        _merge(options)
    except (ValueError, OSError) as error:
        parser.error(str(error))
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = ConciseParser(
        prog="lightning-fed merge", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--checkpoints", nargs="+", required=True, help="one federated checkpoint, or several checkpoints of any kind"
    )
    parser.add_argument("--out", required=True, help="output checkpoint (.ckpt); its folder is created")
    parser.add_argument("--method", choices=["uniform", *JUDGED], default="uniform", help="(default: uniform)")
    parser.add_argument("--steps", type=int, help="number of steps of --method frank-wolfe (default: 50)")
    parser.add_argument(
        "--config",
        help="training config with the model and validation data that score candidates; required unless "
        "--method is uniform",
    )
    parser.add_argument(
        "--metric", default="val/acc", help="validation metric that scores candidates (default: val/acc)"
    )
    parser.add_argument(
        "--mode",
        choices=["max", "min"],
        help="whether to maximize or minimize the metric (default: inferred from its name)",
    )
    parser.add_argument("--picture", help="also plot the metric between the models to this .png; requires --config")
    return parser


def _merge(options: argparse.Namespace) -> None:
    """Merge, write and tell.

    Raises:
        ValueError: if options or checkpoints do not go together.
        OSError: if a file cannot be read or written.
    """
    paths, out = options.checkpoints, Path(options.out)
    _check(options)
    content = read_checkpoint(paths[0], "checkpoints")
    models: Models = client_models(paths[0]) if len(paths) == 1 else paths
    judge = None
    if options.config is not None:
        cli = ReadyToFit([options.config])
        judge = Judge(cli.model, cli.datamodule, options.metric, direction_of(options.metric, options.mode))
    if judge is None or options.method == "uniform":
        weights = uniform_soup(models)
    else:
        weights = JUDGED[options.method](models, judge, **given(steps=options.steps))
    state = weighted_sum(models, weights)
    if judge is not None:
        print(f"{options.metric + ':':<13}{judge.measure(state):.4f}")
        new = judge.module.state_dict()  # BatchNorm's statistics
        state.update({name: deepcopy(new.get(name, value)) for name, value in state.items()})
    elif any(name.endswith("running_var") for name in state):
        print(f"{'BatchNorm:':<13}statistics were averaged; pass --config to recompute them")
    for name, weight in weights.items():
        print(f"{weight:<13.4f}{f'client {name}' if len(paths) == 1 else paths[name]}")
    out.parent.mkdir(parents=True, exist_ok=True)
    kept = {key: value for key, value in content.items() if key not in OF_A_RUN}
    torch.save({**kept, "state_dict": dict(state)}, out)
    print(f"{'checkpoint:':<13}{out}")
    if judge is not None and options.picture is not None:
        Path(options.picture).parent.mkdir(parents=True, exist_ok=True)
        draw_models(models, judge).savefig(options.picture, dpi=150)
        print(f"{'picture:':<13}{options.picture}")


def _check(options: argparse.Namespace) -> None:
    """Refuse what can be refused before anything is loaded."""
    out = Path(options.out)
    if out.suffix != ".ckpt":
        raise ValueError(f"--out {out}: its name must end in .ckpt.")
    if out.is_dir():
        raise ValueError(f"--out {out} is a folder: name a file in it.")
    if out.exists() and any(Path(path).exists() and out.samefile(path) for path in options.checkpoints):
        raise ValueError(f"--out {out} is one of the checkpoints to merge, which would be lost: name another file.")
    if out.is_file():
        peek(out)  # a checkpoint of a newer format is never replaced
    if options.config is None and (options.method != "uniform" or options.picture is not None):
        raise ValueError(
            "--picture and all methods except uniform need validation data: add --config with the training config."
        )
    if options.steps is not None and options.method != "frank-wolfe":
        raise ValueError(f"--method {options.method} takes no --steps. Remove it, or use --method frank-wolfe.")
    check_counts(**given(steps=options.steps))
    if options.picture is not None and Path(options.picture).suffix.lower() != ".png":
        raise ValueError(f"--picture {options.picture}: its name must end in .png.")
    if options.picture is not None and len(options.checkpoints) == 2:
        raise ValueError("--picture needs at least three models. Add a model, or remove --picture.")
