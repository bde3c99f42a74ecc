"""Gives a single rank a default process group during each Trainer call, as ``DDPStrategy`` does."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from typing import Any

import torch.distributed as dist

from lightning_fed._lightning import PACKAGE, Trainer
from lightning_fed._lightning.patches import patched
from lightning_fed.federation.exchange.process_groups import destroy_groups
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.single_rank_group import init_single_rank_group
from lightning_fed.federation.extensions.sites.extension import metrics_within
from lightning_fed.federation.trainer.checkpoint_lookup import InProcessLauncher


class SingleRankLauncher(InProcessLauncher):
    """A launcher encloses the whole call, including the hooks that run after the strategy's teardown."""

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        if dist.is_initialized():  # the user's group, or that of an enclosing Trainer call
            return function(*args, **kwargs)
        with ExitStack() as stack:
            stack.callback(destroy_groups)
            init_single_rank_group()
            # Synchronizing stacks or concatenates a metric's states, which code for one device does not expect.
            stack.enter_context(metrics_within(Ranks()))
            # Around `prepare_data`, Lightning would create a gloo group, which listens on the network.
            data_connector = sys.modules[f"{PACKAGE}.trainer.connectors.data_connector"]
            stack.enter_context(patched(data_connector, "_InfiniteBarrier", nullcontext))
            return function(*args, **kwargs)
