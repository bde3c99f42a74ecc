"""Completes an epoch's results if ranks have had unequal numbers of minibatches, or one has had no client."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, partialmethod
from itertools import chain, zip_longest
from typing import Any

import torch
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_cat
from torchmetrics.utilities.distributed import gather_all_tensors

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.checks.hook_logs import HookLogs
from lightning_fed.federation.clients.logs import LogEntry, logged_dtype, merge_logs
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.uneven_gathers import gather_padded, with_uneven_gathers
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.federation.trainer.borrowed_results import run_with_results

HOOK = "on_train_epoch_end"


def allow_uneven_ranks(fit: Fit, module: LightningModule) -> None:
    HookLogs(fit.federation, module.trainer, fit.patches)
    fit.patches.wrap(module.trainer._logger_connector, "on_epoch_end", partial(share_evaluation_logs, fit, module))
    fit.patches.set(Metric, "_sync_dist", partialmethod(sync_metric, Metric._sync_dist, fit.federation.ranks.site))
    fit.patches.hide_from_copies(strategy := module.trainer.strategy)
    fit.patches.wrap(strategy, "all_gather", partial(gather_padded, module.trainer, fit.federation.ranks.site))
    for hook in (HOOK, "on_validation_epoch_end", "on_test_epoch_end"):
        if is_in_use(hook, module):
            fit.patches.wrap(module, hook, partial(with_uneven_gathers, fit.federation.ranks.site))
    if is_in_use(HOOK, module):
        fit.patches.wrap_hook(module, HOOK, partial(share_hook_logs, fit, module))


def sync_metric(
    metric: Metric,
    sync: Callable[..., None],
    ranks: Ranks,
    /,
    dist_sync_fn: Any = gather_all_tensors,
    process_group: Any = None,
) -> None:
    """torchmetrics hangs or aborts on a list state that is empty on some rank, or has one entry per update."""
    lists = {name: getattr(metric, name) for name, default in metric._defaults.items() if type(default) is list}
    is_ours = dist_sync_fn is gather_all_tensors and (process_group or metric.process_group) in (None, ranks.group)
    if not (lists and is_ours and are_uneven(metric, lists, ranks)):
        return sync(metric, dist_sync_fn, process_group)
    of_ranks = ranks.gather_files({str(ranks.global_rank): lists}).values()
    with Patch(metric, "_reductions", {name: how for name, how in metric._reductions.items() if name not in lists}):
        sync(metric, dist_sync_fn, process_group)
    for name in lists:
        reduce, parts = metric._reductions[name], [of_rank[name] for of_rank in of_ranks]
        entries = chain(*(parts if reduce is dim_zero_cat else zip_longest(*parts)))  # in torchmetrics' order
        merged = [entry.to(metric.device) for entry in entries if entry is not None]
        setattr(metric, name, reduce(merged) if callable(reduce) and merged else merged)


def are_uneven(metric: Metric, lists: dict[str, Any], ranks: Ranks) -> bool:
    """Whether ranks would make different calls for these lists, and all hold tensors; a collective call."""
    is_plain = all(type(value) is list and all(map(torch.is_tensor, value)) for value in lists.values())
    calls = [gathered_dimensions(lists[name], metric._reductions[name]) for name in (lists if is_plain else ())]
    answers = ranks.gather_plain(calls)
    return all(answers) and any(answer != calls for answer in answers)


def gathered_dimensions(entries: list[torch.Tensor], reduction: Any) -> list[int]:
    """The ``ndim`` of each tensor that torchmetrics sends; it concatenates several scalars, but not a single one."""
    return [max(entries[0].ndim, 1)] if reduction is dim_zero_cat and len(entries) > 1 else [x.ndim for x in entries]


def share_hook_logs(fit: Fit, module: LightningModule, hook: Callable[[], None]) -> None:
    """Run the hook. If a rank without results has left out a logged name, reduce that over the other ranks.

    A synchronized mean is weighted by the number of results, which under DDP would be equal on all ranks.
    """
    results: Any = module.trainer._results
    if module.trainer.progress_bar_callback is not None:  # which has computed metrics on the first rank only
        results.metrics(on_step=False)
    earlier = {key for key, each in results.items() if not each.has_reset}
    ranks, has_borrowed = fit.federation.ranks.site, False
    count = fit.federation.bank.own.num_results()
    if ranks.world_size == fit.federation.ranks.world_size:
        has_borrowed = run_with_results(fit.joint_step.local, hook)
    else:
        hook()
    new = [each for key, each in results.items() if key not in earlier and not each.has_reset]
    with Patches() as hidden:
        for each in new:
            hidden.set(each, "has_reset", True)
        results.metrics(on_step=False)  # in case only the first rank has a progress bar
    logged = {each.meta.name: each for each in new if each.is_tensor and not each.meta.sync.rank_zero_only}
    for name in [*logged] if has_borrowed else ():
        del logged[name], results[f"{HOOK}.{name}"]
    complete_logs(fit, module, HOOK, logged, count)


def share_evaluation_logs(fit: Fit, module: LightningModule, publish: Callable[[], None]) -> None:
    """Validation hooks may also log what training steps have collected, and would wait for a rank that has none."""
    if not module.trainer.training:
        hook, results = "on_validation_epoch_end", (module.trainer._results or {}).values()
        new = (each for each in results if each.meta.fx == hook and each.is_tensor and not each.has_reset)
        synced = {each.meta.name: each for each in new if each.meta.sync.should and not each.meta.sync.rank_zero_only}
        complete_logs(fit, module, hook, synced, 0)
    publish()


def complete_logs(fit: Fit, module: LightningModule, hook: str, logged: dict[str, Any], count: int) -> None:
    """Replace what only some ranks have logged, or what has unequal ``count``, by its reduction; a collective call."""
    results: Any = module.trainer._results
    ranks = fit.federation.ranks.site
    mine = {name: [each.meta.sync.should, plain_entry(each), count] for name, each in logged.items()}
    answers = ranks.gather_plain(mine)
    for name in dict.fromkeys(chain(*answers)):
        synced, entries, counts = zip(*(answer[name] for answer in answers if name in answer))
        is_mean = all(synced) and {(each["reduction"], each["weight"]) for each in entries} == {("mean", 1)}
        is_uneven = is_mean and 0 < min(counts) < max(counts) and ranks.world_size == fit.federation.ranks.world_size
        for each, weight in zip(entries, counts) if is_uneven else ():
            each.update(value=each["value"] * weight, weight=weight)
        is_partial = len(entries) < len(answers) and (any(synced) or name not in answers[0] or name not in logged)
        if is_uneven or is_partial:
            entry = merge_logs({name: LogEntry.from_plain(plain)} for plain in entries)[name]
            results.pop(f"{hook}.{name}", None)
            value = entry.result().to(module.device, logged_dtype(module))
            # Under another hook's name, since the next epoch may log it with other arguments.
            results.log(f"{hook} of ranks", name, value, entry.prog_bar, entry.logger, batch_size=1)


def plain_entry(logged: Any) -> dict[str, Any]:
    """What one of Lightning's logged values has accumulated."""
    meta, weight = logged.meta, getattr(logged, "cumulated_batch_size", 1)
    return LogEntry(meta.reduce_fx.__name__, meta.prog_bar, meta.logger, False, logged.value, weight).to_plain()
