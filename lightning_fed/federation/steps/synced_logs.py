"""Pairs the ``sync_dist=True`` logs of callbacks' batch hooks while a rank is idle, whose step has no outputs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.steps.callback_hooks import CallbackHooks
from lightning_fed.federation.steps.hooks_in_use import END, START
from lightning_fed.module_state.shared_values import is_users

Call = tuple[str, Tensor, dict[str, Any]]  # the name, the value and the options of a log
HELD = "held back"  # stands for the hook in the keys of Lightning's results
FLAGS = "prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx", "enable_graph", "sync_dist"


class SyncedLogs:
    """Holds such logs back until the hook has returned. Then all ranks log the same names, with the busy ranks' values.

    Args:
        module: in its Trainer.
        ranks: which all take part.
        idle: tells whether some but not all ranks are idle in the present step, and whether this one is.
    """

    def __init__(self, module: LightningModule, ranks: Ranks, idle: Callable[[], tuple[bool, bool]]) -> None:
        self._module, self._ranks, self._idle = module, ranks, idle

    def install(self, hooks: CallbackHooks, patches: Patches) -> None:
        """Wrap the callbacks in the first step, when it is known which of them run for each client instead."""
        wrap_once = cache(partial(self._wrap, hooks, patches))

        def begin_step(start: Callable[..., int | None], *args: Any) -> int | None:
            wrap_once()
            return start(*args)

        patches.wrap_hook(self._module, START, begin_step)

    def _wrap(self, hooks: CallbackHooks, patches: Patches) -> None:
        """Wrap the hooks of the user's callbacks that all ranks have; a collective call."""
        per_client = {id(each) for each, _ in hooks.per_client[END]}
        callbacks = [each for each in vars(self._module.trainer)["callbacks"] if id(each) not in per_client]
        callbacks = [each for each in callbacks if is_users(getattr(type(each), END).__module__)]
        names = [type(each).__qualname__ for each in callbacks]
        of_ranks = self._ranks.gather_plain(names)
        for callback, name in zip(callbacks, names):
            if all(theirs.count(name) == names.count(name) for theirs in of_ranks):
                patches.hide_from_copies(callback)
                patches.wrap(callback, END, self._run)

    def _run(self, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        (is_uneven, is_idle), results = self._idle(), self._module.trainer._results
        if not is_uneven or results is None or self._module._current_fx_name != END:
            return hook(*args, **kwargs)
        calls: list[Call] = []
        with Patch(results, "log", partial(hold_back, calls, results.log)):
            answer = hook(*args, **kwargs)
        for key in [key for key in results if key.startswith(HELD)]:
            del results[key]
        for name, value, options in self._paired(calls, is_idle):
            results.log(END, name, value, **options)
        return answer

    def _paired(self, calls: list[Call], is_idle: bool) -> list[Call]:
        """The calls of all ranks, in the same order on each; a collective call."""
        counts, own = Counter[str](), dict[str, Call]()
        for call in calls:
            counts[call[0]] += 1
            own[f"{call[0]} {counts[call[0]]}"] = call
        answers = self._ranks.gather_plain([is_idle, {key: plain(*call) for key, call in own.items()}])
        paired = []
        for key in dict.fromkeys(chain(*(theirs for _, theirs in answers))):
            of_all = [theirs[key] for _, theirs in answers if key in theirs]
            of_busy = [theirs[key] for idle, theirs in answers if key in theirs and not idle]
            paired.append(own[key] if key in own and not (is_idle and of_busy) else self._neutral(of_busy or of_all))
        return paired

    def _neutral(self, others: list[Any]) -> Call:
        """A call that leaves the reduction of the others' values unchanged, over a step and over an epoch."""
        name, _, is_double, options = others[0]
        value = 0.0 if options["reduce_fx"] == "sum" else sum(each[1] for each in others) / len(others)
        tensor = torch.tensor(value, dtype=torch.float64 if is_double else torch.float32, device=self._module.device)
        return name, tensor, options | {"batch_size": 0, "sync_dist_fn": self._module.trainer.strategy.reduce}


def hold_back(calls: list[Call], log: Callable[..., None], hook: str, name: str, value: Any, **options: Any) -> None:
    """Keep a call of Lightning's ``log`` that would wait for all ranks, and meanwhile log this rank's value."""
    waits = options.get("sync_dist") and not options["rank_zero_only"] and options["sync_dist_group"] is None
    if waits and isinstance(value, Tensor):
        calls.append((name, value, options))
        hook, options = HELD, options | {"sync_dist": False}
    log(hook, name, value, **options)


def plain(name: str, value: Tensor, options: dict[str, Any]) -> list[Any]:
    """As JSON can hold it. Lightning reduces float32 and float64 as they are, and others in the default dtype."""
    dtype = value.dtype if value.dtype in (torch.float32, torch.float64) else torch.get_default_dtype()
    reduction = str(getattr(options["reduce_fx"], "__name__", options["reduce_fx"])).lower()
    return [name, float(value), dtype == torch.float64, {key: options[key] for key in FLAGS} | {"reduce_fx": reduction}]
