"""The promises that are checked on a program; each is a method of ``Trial``."""

import math
from functools import cached_property

import torch

from lightning_fed import AsynchronousStrategy, FedAMDStrategy, FedLExStrategy, OverlappedStrategy, PersonalizedStrategy
from lightning_fed._lightning.patches import Patch
from lightning_fed.features.run_ahead.conditions import OF_STEPS
from lightning_fed.federation import selection
from lightning_fed.federation.steps.hooks_in_use import TRANSFER
from tests.generated import schedule
from tests.generated.axes import LENGTH_OF_FIT, SHORTER
from tests.generated.callbacks import OWN_CALLBACKS
from tests.generated.comparisons import (
    LATE_SCHEDULER,
    USE_NEXT_RATE,
    compare_metrics,
    compare_outputs,
    compare_runs,
    compare_weights,
    largest_difference,
    of_late_schedulers,
    of_left_gradients,
    of_lost_values,
    of_unequal_steps,
    unless_warned,
    without,
)
from tests.generated.fits import fit, save_after_fit, use_after_fit, validate_after_fit
from tests.generated.later_use import check_later_use
from tests.generated.learner import Learner, flatten
from tests.generated.methods import MANUAL
from tests.generated.module import DRAWN
from tests.generated.options import OF_STRATEGY, strategy_class
from tests.generated.problem import PER_STEP, has_statistics, max_epochs, num_clients, shards
from tests.generated.rank_checks import RankChecks
from tests.generated.reference import Reference, unsupported
from tests.generated.verdicts import Crashed, Outcome, Refused, Skipped, Verdict, Wrong

OBSERVERS = (
    *("collapse", "federation_monitor", "lr_monitor", "sharpness_monitor", "isolation", "logger", "best", "profiler"),
    *("num_sanity_val_steps", "enable_progress_bar", "enable_model_summary", "log_clients", "log_train", "metrics"),
    "monitor",
)
BETWEEN_STEPS = "federation_monitor", "profiler", "accumulate_grad_batches", "averaging", "random_hook"
VALIDATION = ("val_check_interval", "check_val_every_n_epoch", "cross_evaluate")
# What plain Lightning lacks, or defines differently: the federation's options, random numbers and weight averaging.
NOT_ALONE = (
    *OF_STRATEGY,
    *("argument", "privacy", "sample_privacy", "proximal"),
    *("unequal", "client_validation", "per_client", "clock", "participation", "server_optimizer", "server_scheduler"),
    *("robust", "attack", "compressor", "weight_rule", "cohort_rule", "federation_monitor", "isolation", "monitor"),
    *("shuffle", "dropout", "random_hook", "draws", "augment", "sampler", "averaging", "precision", "overfit_batches"),
    *("draws_globally", "noisy_update", "devices", "sites"),
)
# An average may cover only the untrained model of their first round.
DELAYED = AsynchronousStrategy, OverlappedStrategy, FedLExStrategy, FedAMDStrategy
# EControl has whole accumulation windows, takes zero for a missing gradient, and finishes a pass in the next epoch.
UNLIKE_ECONTROL = {
    *("accumulate_grad_batches", "limit_train_batches", "ends_epoch"),
    *("branch", "skips", "schedules_decay", "drops_gradients", "unused_parameter", "assigns_gradient"),
}
# These read or write the model of all clients, or count the steps of the largest.
OF_ALL_CLIENTS = (
    *(
        "shrinks",
        "snapshot",
        "resets_teacher",
        "swa",
        "pruning",
        "restores_best",
        "reads_logs",
        "follows_loss",
        "writes_vector",
        "early_stopping",
        "plateau_by_hand",
        "anchors",
    ),
    *("max_steps", "min_steps", "min_epochs", "stops_itself", "frequency", *VALIDATION),
)
BY_LARGEST_CLIENT = {
    *("warm_up_by_hand", "reads_progress", "rate_by_step", "factor", "thaws", "thaws_in_hook"),
    *("ends_epoch", "freezes_in_step", "decays_in_step", "on_new_step", "warms_up_in_step", "decays_in_update"),
}
FINAL_WRITES = {"shrinks", "writes_vector", "swa", "pruning"}  # after the last validation, and not to clients
# These keep a DTensor in a buffer or a copied layer, or have a parameter that FSDP cannot divide.
FAIL_IF_SHARDED = {"restores_best", "plateau_by_hand", "snapshot", "empty_parameter"}
FAIL_IF_SHARDED |= {"skips"}  # on one rank only, for which FSDP waits in vain, after a warning
PER_RANK = ("limit_val_batches", "sums", "collects_predictions")  # cover one rank's validation batches, as under DDP
# The keys with which a rewrite changes the result, as it does in plain Lightning.
CHANGED_BY = {
    "validates_first": {"metric_per_loader", "reports_training"},  # whose states become inference tensors
    "workers": {"augment", "stream", "sampler"},
    "second_fit": {"max_steps", "early_stopping", "swa", "averaging", "pruning", "scheduler", "warm_up_by_hand"}
    | {
        "decays_in_step",
        "decays_in_update",
        "decays_at_last_batch",
        "second_scheduler",
        "foreign_scheduler",
        "follows_loss",
        "state_at_start",
    }
    | {"optimizer", "grokfast"},  # Lightning configures new optimizers
}
RESUMED_IN_MODE = {  # each with the check that covers its first fit
    "resumed_ranks": "ranks",
    "resumed_replicas": "ranks",
    "resumed_shards": "sharded",
    "resumed_sites": "sites",
}
# How often the search runs each check that needs another fit.
SAMPLED = {
    "resume": 0.6,
    "observers": 0.12,
    "vectorized": 0.2,
    "traced": 0.04,
    "ranks": 0.1,
    "replicas": 0.12,
    "ahead": 0.15,
    "alone": 0.2,
    "apart": 0.1,
    "evaluated": 0.12,
    "later": 0.1,
    "moved": 0.08,
    "rewritten": 0.2,
    "sharded": 0.05,
    "sites": 0.05,
    "tolerant": 0.06,
    "tolerant_sites": 0.06,
    "masked": 0.04,
    **dict.fromkeys(RESUMED_IN_MODE, 0.04),
}


def without_observed_steps(p):
    """Most programs have something that keeps clients from running ahead, whatever their steps do."""
    hooks = *OF_STEPS, *TRANSFER, "optimizer_step", "optimizer_zero_grad", "backward", "configure_gradient_clipping"
    p = without(p, *(key for key, mixin in DRAWN.items() if any(hasattr(mixin, hook) for hook in hooks)))
    p = without(
        p, *VALIDATION, *OWN_CALLBACKS, "grokfast", "gradient_callback", "collapse", "monitor", "sharpness_monitor"
    )
    p = without(p, *MANUAL, "two_optimizers", "optimizer_state", "per_client", "data", "stream", "sampler")
    p = without(p, *["scheduler", "schedule_by", "frequency"] * (p.get("scheduler") in PER_STEP))
    if p["strategy"] in ("fedavg", "dfedsam", "gossip", "modest"):
        return p
    return without(p, *OF_STRATEGY, "argument", "compressor", "proximal") | {"strategy": "fedavg"}


def reorders_in_second_fit(p):
    """It loads the data again, as in Lightning, and the new pass draws another order."""
    is_counted_again = {"stream", "shuffle"} <= {*p} and {"overfit_batches", "limit_train_batches"} & {*p}
    reloads_sooner = {"stream", "sampler"} & {*p} and p.get("reload_dataloaders_every_n_epochs") == 2
    has_state = p.get("sampler") in ("rotating", "reshuffling") or ("stream" in p and p.get("augment") == "generator")
    return (
        is_counted_again or reloads_sooner or has_state or (p.get("sampler"), p.get("data")) == ("generator", "loaders")
    )


def checks_for(p, rng=None):
    """The checks that apply to a program; with a generator, a sample of the costly ones."""
    applies = {
        "runs": True,
        "schedule": not {"ends_epoch", "stops_itself", "accumulates", "critic"} & {*p},  # which skip steps or epochs
        "reference": unsupported(p) is None,
        # As in plain Lightning, these change the weights after they were scored, and a checkpoint has no pruning masks.
        "best": "best" in p and not {*FINAL_WRITES, "draws"} & {*p},
        "resume": "pruning" not in p,
        "observers": True,
        # These compare closely, which only float64 allows.
        **dict.fromkeys(["vectorized", "traced"], not {"precision", "sample_privacy"} & {*p}),
        "ranks": not {"precision", *PER_RANK} & {*p},
        # Each replica has its own batch statistics, random numbers and branches.
        "replicas": not {"precision", *PER_RANK, "dropout", "random_hook", "sample_privacy"} & {*p}
        and not {"baseline", "lazy_loss", "branch", "skips", "augment", "sampler", "stream"} & {*p}
        and not {"penalty", "recomputes", "queue", "mixes", "many_logs"} & {*p}  # nor are these means over samples
        and not {"adversarial", "carries", "remembers", "counts_classes", "adapts", "hooks_gradients"} & {*p}
        and not {"drops_gradients", "initializes", "extra_state", "caches", "rate_by_loss"} & {*p}
        and not {"starts_from_none", "by_parameter", "observes_range", "replaces_loss", "weight_as_buffer"} & {*p}
        and not {"draws_globally", "default_dict", "balances", "replays", "seen_classes", "grows_memory"} & {*p}
        and not {"meter", "noisy_update"} & {*p}
        and not has_statistics(without(p, *["batchnorm"] * ("sync_batchnorm" in p)))
        and not (p.get("data") == "loaders" and "drop_last" in p),  # which then drops less than half a minibatch
        "ahead": True,
        "later": not {"precision", "draws", "pruning", "overfit_batches", "limit_val_batches"} & {*p},
        "alone": True,
        "apart": True,
        # The others change the model after its last validation.
        "evaluated": not {*FINAL_WRITES, "draws", "overfit_batches"} & {*p},
    }
    if "ends_epoch" in p and {"unequal", "per_client", "participation", "cohort_size", "cohort_fraction"} & {*p}:
        applies["ranks"] = False  # it raises an error if another rank is idle, which cannot be known in advance
    is_sampled = {"participation", "cohort_size", "cohort_fraction", "churn"} & {*p}
    if "stops_itself" in p and (is_sampled or issubclass(strategy_class(p), AsynchronousStrategy)):
        applies["ranks"] = False  # an idle rank postpones the stop to the end of the round, with a warning
    if "gathers" in p:  # on two ranks it mixes clients, and warns
        applies["ranks"] = applies["replicas"] = False
    applies["moved"] = applies["resume"] and applies["ranks"] and p.get("save") not in SHORTER
    applies["moved"] &= "sample_privacy" not in p  # which excludes vectorized clients
    applies["rewritten"] = "rewrite" in p and not {*p} & CHANGED_BY.get(p["rewrite"], set())
    applies["rewritten"] &= not (p.get("rewrite") == "second_fit" and reorders_in_second_fit(p))
    applies["sharded"] = applies["ranks"] and p["strategy"] in ("fedavg", "diloco", "gossip", "dfedsam")
    applies["sharded"] &= not FAIL_IF_SHARDED & {*p}
    applies["sites"] = applies["ranks"]
    applies["tolerant_sites"] = applies["ranks"] and strategy_class(p).supports_fault_tolerance
    applies["tolerant_sites"] &= p.get("scheduler") != "plateau"  # refused, as is the following
    applies["tolerant"] = applies["tolerant_sites"] and not issubclass(strategy_class(p), PersonalizedStrategy)
    applies["masked"] = applies["ranks"] and vars(strategy_class(p)).get("supports_secure_aggregation")
    if p.get("sampler") == "shared_generator":  # sites have no object in common
        applies["sites"] = applies["tolerant_sites"] = applies["masked"] = False
    applies |= {name: applies["resume"] and applies[first] for name, first in RESUMED_IN_MODE.items()}
    applies["resumed_replicas"] &= "skips" not in p  # as under DDP, one replica cannot skip a step
    if p.get("precision") == "bf16-true":  # where only exact comparisons tell anything
        applies = {name: applies[name] for name in ("runs", "schedule", "resume", "observers")}
        applies["observers"] = "averaging" not in p  # Lightning rounds its float32 average in each validation
    return [name for name in applies if applies[name] and (rng is None or rng.random() < SAMPLED.get(name, 1))]


def merges_at_end(p):
    return p["strategy"] == "single-merge" or p.get("argument") == ["final_merge", True]


class Trial(RankChecks):
    """The checks of one program, which share its fit. ``on_two_ranks`` fits a program there."""

    def __init__(self, p, names, on_two_ranks):
        self.p, self.names, self.fit, self.on_two_ranks = p, names, fit, on_two_ranks

    @cached_property
    def run(self):
        try:
            saves = bool({"resume", "moved"} & {*self.names}) and self.p.get("save") not in SHORTER
            return self.fit(self.p, saves=saves)
        except Crashed as crash:
            controls = self.p, without(self.p, *VALIDATION)  # plain Lightning rejects an interval beyond the epoch
            if crash.args[0] in map(self.crash_of_plain_fit, controls):
                raise Skipped("plain Lightning fails in the same place") from crash
            raise

    def crash_of_plain_fit(self, p):
        try:
            fit(without(p, "strategy", *NOT_ALONE) | {"only_client": 0})
        except Outcome as outcome:
            return outcome.args[0]

    def verdicts(self, report=lambda error: None):
        verdicts = {}
        for name in self.names:
            try:
                verdicts[name] = Verdict("right", getattr(self, name)() or "")
            except Outcome as outcome:
                verdicts[name] = outcome.verdict()
                report(outcome)
            if "run" not in vars(self):  # the fit itself has failed
                break
        return verdicts

    def runs(self):
        """The fit trains, and every hook and step draws its own random numbers."""
        run = self.run
        if "causal_mask" in self.p and not torch.equal(run.weights["causal"], run.initial_weights["causal"]):
            raise Wrong("a constant has changed")
        shares_no_weight = self.p["strategy"] in ("fedins", "fedproto", "fedsa", "local")
        is_personal = run.evaluate == "personal" or shares_no_weight
        has_no_round = any("ended within round 0" in text or "server's first update" in text for text in run.warnings)
        averages_once = ("swa" in self.p and len(run.lengths) == 2) or ("averaging" in self.p and run.global_step <= 2)
        has_no_round |= averages_once and issubclass(strategy_class(self.p), DELAYED)
        is_unset = shares_no_weight or has_no_round or any("is infinite, as at" in text for text in run.warnings)
        finite = without(run.weights, "causal", *["observer.min_val", "observer.max_val"] * is_unset)
        if not all(value.isfinite().all() for value in finite.values()):
            raise Wrong("weights are not finite")
        initial = {"net.gain": torch.ones(1)} | run.initial_weights  # which `setup` may create
        if run.global_step == 0 and "early_stopping" in self.p:  # within the first accumulation window
            has_no_round |= fit(without(self.p, "strategy", *NOT_ALONE) | {"only_client": 0}).global_step == 0
        if largest_difference(run.weights, initial)[0] == 0 and not (is_personal or has_no_round):
            raise Wrong("weights are untrained", f"after {run.global_step} steps")
        numbers, generator = list(run.hook_numbers.values()), torch.Generator()
        for key in run.hook_numbers.keys() & run.steps.keys():
            generator.set_state(run.steps[key].generator_state)
            numbers.append(torch.rand((), dtype=torch.float64, generator=generator).item())
        if len({*numbers}) < len(numbers):
            raise Wrong("random numbers repeat", f"{len({*numbers})} of {len(numbers)} are distinct")

    def schedule(self):
        """The fit validates and ends when the Trainer's options say."""
        schedule.check_validations(self.p, self.run)
        schedule.check_end(self.p, self.run)

    def reference(self):
        """Weights and scores equal those of the plain loop; below float64, to a tenth of the whole update."""
        p, run = self.p, self.run
        if reason := unsupported(p):
            raise Skipped(reason)
        is_stopped = schedule.stop_request(p, run) is not None
        loop = Reference(p, run, run.last_place if is_stopped else None, schedule.stops_at_min_steps(p, run)).train()
        weights = {f"net.{name}": value for name, value in loop.model.net.state_dict().items()}
        if "precision" not in p:
            compare_weights(run, weights, 1e-8)
            for place, _, metrics, _ in run.validations:
                compare_metrics(metrics, loop.scores[place], 1e-5, place)
            return
        names = [name for name, value in weights.items() if value.is_floating_point()]
        found, right, start = (flatten(each[n] for n in names) for each in (run.weights, weights, run.initial_weights))
        if (share := (found - right).norm() / (right - start).norm()) > 0.1:
            raise Wrong("weights differ", f"by {share:.0%} of the update")

    def best(self):
        """The best checkpoint has the score that ModelCheckpoint reports."""
        callback, learner = self.run.callbacks.get("best"), Learner(self.p)
        if callback is None or callback.best_model_score is None or self.run.evaluate in ("clients", "personal"):
            raise Skipped("no score of the saved model")
        saved = torch.load(callback.best_model_path, weights_only=False)["state_dict"]
        if saved.keys() != {f"net.{name}" for name in learner.net.state_dict()}:
            raise Skipped("the method has changed the network")
        learner.net.load_state_dict({name.removeprefix("net."): value for name, value in saved.items()})
        tolerance = 0.02 if self.p.get("precision") == "bf16-mixed" else 1e-5
        compare_metrics({"val_loss": float(callback.best_model_score)}, learner.scores(), tolerance, "the best epoch")

    def resume(self):
        """A resumed fit has the same bits and validates at the same places."""
        p, whole, saved, has_fine_tuned = self.p, self.run, self.run.saved, False
        if "fails" in p:
            saved = self.fit(p, fails=True).saved
        elif p.get("save") in SHORTER:
            limit = {"max_steps": p["max_steps"] - 2} if "max_steps" in p else {"max_epochs": max_epochs(p) - 1}
            how = {"then": save_after_fit} if p["save"] == "after_fit" else {"saves": True}
            saved = self.fit(p | limit, **how).saved
            ends_epoch = saved is not None and saved.place[1] + 1 == whole.lengths[saved.place[0]]
            if merges_at_end(p) and ends_epoch:
                raise Skipped("the shorter fit has ended with its merge")
            has_fine_tuned = saved is not None and saved.place[1] + 1 > whole.lengths.get(saved.place[0], math.inf)
            if has_fine_tuned and ("early_stopping" in p or p.get("scheduler") == "plateau"):
                raise Skipped("the score after the shorter fit's final fine-tuning has steered it")
            if p["strategy"] == "ccvr" and ends_epoch:
                raise Skipped("the shorter fit has sent the statistics of its final calibration")
        if saved is None or saved.global_step >= whole.global_step:
            raise Skipped("no checkpoint before the end")
        self.skip_if_warned_of_clock()
        if saved.was_stopping:
            raise Skipped("Lightning does not save a request to stop that waits for min_steps or min_epochs")
        try:
            resumed = self.fit(p, resume=saved.path)
            if any("so this one step is inexact" in text for text in resumed.warnings):
                raise Skipped("SAM has warned that it resumes within an accumulation window")
            if has_fine_tuned and any(text.startswith("Fine-tuning also") for text in resumed.warnings):
                raise Skipped("it has warned that the shorter fit's final fine-tuning has changed the module's state")
            cannot_go_back = {"privacy", "sample_privacy", "sites", "shard_client"} & {*p}
            if cannot_go_back and any("with the next epoch" in text for text in resumed.warnings):
                raise Skipped("it has warned that the shorter fit has ended an unfinished epoch for good")
            if any("what on_save_checkpoint has added" in text for text in resumed.warnings):
                raise Skipped("it has warned that the module's own entries follow the end of the stopped epoch")
            with unless_warned(resumed, *of_lost_values(p), *["Fine-tuning counts"] * has_fine_tuned):
                compare_runs(resumed, whole, 0)
            epoch, index = saved.place
            if has_fine_tuned and p.get("check_val_every_n_epoch", 1) is None and epoch not in resumed.lengths:
                # The shorter fit's fine-tuning counts for an interval that runs across epochs.
                schedule.check_validations(p, resumed, sum(map(whole.lengths.get, range(epoch))) + index + 1)
            else:
                schedule.check_resumed_validations(resumed, whole, saved)
        except Refused as refusal:
            raise Crashed("refuses to resume", *refusal.args) from refusal
        except Crashed as crash:
            self.skip_if_plain_resume_fails(crash)
            raise
        except Wrong as error:
            raise Wrong(error.args[0], f"{error.args[1]}, resumed at {saved.place}") from None

    def skip_if_warned_of_clock(self):
        if any("MoDeST's clock keeps" in text for text in self.run.warnings):
            raise Skipped("the fit has warned that its simulated times ignore reloaded data")

    def skip_if_plain_resume_fails(self, crash):
        if crash.args[0] == self.crash_of_plain_resume():
            raise Skipped("plain Lightning fails to resume in the same place") from crash

    def crash_of_plain_resume(self):
        p = without(self.p, "strategy", "sam", "save", "max_steps", "early_stopping", *NOT_ALONE, *VALIDATION)
        p |= {"only_client": 0, "save_at": 2, "max_epochs": 3}
        try:
            saved = fit(p, saves=True).saved
            fit(p, resume=saved and saved.path)
        except Outcome as outcome:
            return outcome.args[0]

    def evaluated(self):
        """After the fit, ``validate`` repeats the last validation, also from a checkpoint."""
        whole = self.run
        if not whole.validations or whole.validations[-1].place != whole.last_place or "early_stopping" in self.p:
            raise Skipped("the final model was not validated")
        *_, last, again, loaded = fit(self.p, records=False, then=validate_after_fit).validations
        tolerance = 0.02 if self.p.get("precision") == "bf16-mixed" else 1e-5
        for name in ("val_norm", "val_averaged") if "averaging" in self.p else ():
            last.metrics.pop(name, None)  # logged after the callback has swapped the average out, as in Lightning
        last.metrics.pop("val_label", None)  # of the training steps since the previous validation
        if merges_at_end(self.p) and whole.global_step == self.p.get("max_steps"):
            for name in [name for name in last.metrics if "/clients_" in name]:
                del last.metrics[name]  # the final merge follows this validation, as the manual says
        compare_metrics(again.metrics, last.metrics, tolerance, "validate()")
        compare_metrics(loaded.metrics, last.metrics, tolerance, "validate(ckpt_path=...)")

    def later(self):
        check_later_use(self.without_side_effects)

    def observers(self):
        """Validation, monitors, loggers and checkpoints do not change a bit of the weights."""
        expected, p = self.run, without(self.p, *OBSERVERS)
        moves = "Fine-tuning counts", "Fine-tuning also consumes"
        if getattr(strategy_class(p), "fine_tunes_all", False):  # else it changes only held-out clients
            moves += ("Fine-tuning also changes",)
        if "uses_next_rate" in p and "foreign_scheduler" not in p:  # fine-tuning delays the epoch's update
            moves += ("on_train_batch_end runs before the scheduler's",)
        if p.get("argument") == ["calibrate_every", "validation"]:
            moves += ("CCVR calibrates the global model, but", "CCVR's calibrated head was changed")
        if any(text.startswith(moves) for text in expected.warnings):
            raise Skipped("the fit has warned that evaluation moves its schedule, its end or the module's state")
        validates = "early_stopping" in p or p.get("scheduler") == "plateau"
        validates |= "accumulates" in p  # Lightning drops a module's accumulated gradients before it validates
        if not validates:
            p = without(p, *VALIDATION, *["evaluate"] * (p.get("evaluate") != "personal"))
        compare_weights(fit(p, records=False, validates=validates), expected.weights, 0)

    @staticmethod
    def same_as(other, run, tolerance):
        compare_runs(run, other, tolerance)
        places, expected = ([each.place for each in record.validations] for record in (run, other))
        if places != expected:
            raise Wrong("validates at other times", f"at {places} instead of {expected}")

    @property
    def without_side_effects(self):
        """The program without what only costs time in a comparison of two fits."""
        return without(self.run and self.p, "isolation", "best", "logger", "lr_monitor")

    def vectorized(self, **options):
        """Vectorized clients equal sequential ones, or fall back to them."""
        p = self.without_side_effects | {"clients_per_step": num_clients(self.p), **options}
        try:
            run = fit(p, records=False)
        except Refused as refusal:
            raise Crashed("refuses to vectorize", *refusal.args) from refusal
        self.same_as(self.run, run, 1e-8)
        return "fell back" * any("clients_per_step" in text or "compile_clients" in text for text in run.warnings)

    def ahead(self):
        """Clients that run ahead have the same bits and logs. The check removes what would usually prevent it."""
        p = without(self.run and self.p, *BETWEEN_STEPS)
        return self.compare_ahead(p) and self.compare_ahead(without_observed_steps(p))

    def compare_ahead(self, p):
        try:
            usual = fit(p, records=False)
        except Refused as refusal:
            raise Skipped("it needs one of the removed options") from refusal
        with Patch(selection, "RUN_AHEAD_PARAMETERS", 0):
            run = fit(p, records=False)
        compare_runs(run, usual, 0)
        if run.global_step != usual.global_step:
            raise Wrong("global_step differs", f"{run.global_step} instead of {usual.global_step}")
        return "" if run.rounds_ahead else "fell back"

    def alone(self):
        """Clients with identical data train as plain Lightning does on that data."""
        p = without(self.run and self.p, "strategy", *NOT_ALONE, *["sam"] * (self.p.get("sam") == "local_rule"))
        if p.get("factor") == "random":
            del p["factor"]
        if p.get("layer") == "spectral_norm":  # which is iterated once more for each global model
            del p["layer"]
        if "pruning" in p:  # on a CPU, Lightning's copy of the initial weights goes on training after the first reset
            p["pruning"] = "masks"
        if "stream" in p:  # plain Lightning does not count a stream, and takes a limit for its length
            p = without(p, "limit_train_batches", *["scheduler"] * (p.get("scheduler") in LENGTH_OF_FIT))
            shortest = 3 - ("drop_last" in p) - (p.get("curriculum") == "shrinks")
            if p.get("val_check_interval", 0) > shortest:  # it never validates in an epoch that is shorter
                del p["val_check_interval"]
        p |= {"identical": True, **({"data": "loaders"} if {"data", "stream"} & {*p} else {})}
        is_live = "val_check_interval" in p or self.p["strategy"] != "fedavg"  # a server shows the last round's model
        try:
            plain = fit(p | {"clients": 1, "data": "unpartitioned"}, records=False, then=use_after_fit)
        except Outcome as outcome:
            raise Skipped("plain Lightning fails", *outcome.args[:1]) from outcome
        federation = {"strategy": "gossip" if is_live else "fedavg", "optimizer_state": "keep"}
        if self.p["strategy"] == "econtrol" and not UNLIKE_ECONTROL & {*p}:
            federation = {"strategy": "econtrol", "compressor": "identity", "error_feedback": "ef"}
        if self.p.get("evaluate") in ("both", "clients") and not FINAL_WRITES & {*p}:
            federation["evaluate"] = self.p["evaluate"]
        run = fit(p | federation, records=False, then=use_after_fit)
        if any(text.startswith("optimizer_zero_grad keeps") for text in run.warnings):
            raise Skipped("the fit has warned that it does not step parameters without a gradient")
        if any("so this one step is inexact" in text for text in run.warnings):
            raise Skipped("SAM has warned that a layer was unfrozen within an accumulation window")
        plain.bytes = run.bytes
        with unless_warned(run, *of_late_schedulers(p), *of_left_gradients(p), "EControlStrategy filters gradients"):
            self.same_as(plain, run, 1e-8)
            compare_outputs(run.outputs, plain.outputs)

    def apart(self):
        """Without communication, the smallest and the last client have plain Lightning's losses on their own data."""
        p = without(self.run and self.p, "strategy", "sam", "stream", *OBSERVERS, *OF_ALL_CLIENTS)
        p = without(p, *{*NOT_ALONE} - {"unequal"}, *["factor"] * (p.get("factor") == "random"))
        for key, value in (("data", "unpartitioned"), ("scheduler", "plateau")):
            p = without(p, *[key] * (p.get(key) == value))
        if "unequal" in p:  # the largest client counts the steps
            p = without(p, *["scheduler"] * (p.get("scheduler") in LENGTH_OF_FIT), "limit_train_batches", "ramps")
            p = without(p, *["uses_next_rate"] * ("scheduler" in p))  # which steps after that client's last minibatch
            if p.get("scheduler") in PER_STEP or BY_LARGEST_CLIENT & {*p}:
                p["max_epochs"] = 1
        sizes, run = [*map(len, shards(p))], None
        for client in {sizes.index(min(sizes)), len(sizes) - 1}:
            try:
                plain = fit(p | {"only_client": client}, validates=False)
            except Outcome as outcome:
                raise Skipped("plain Lightning fails", *outcome.args[:1]) from outcome
            run = run or fit(p | {"strategy": "local", "optimizer_state": "keep"}, validates=False)
            if any(text.startswith("optimizer_zero_grad keeps") for text in run.warnings):
                raise Skipped("the fit has warned that it does not step parameters without a gradient")
            for (epoch, index, _), step in plain.steps.items():
                if (own := run.steps.get(key := (epoch, index, str(client)))) is None:
                    raise Wrong("a step is missing", str(key))
                of_hooks = *of_late_schedulers(p), *of_left_gradients(p), "An epoch hook's write to"
                with unless_warned(run, *of_unequal_steps(p), *of_hooks):
                    compare_metrics({"loss": own.loss}, {"loss": step.loss}, 1e-8, key)

    def rewritten(self):
        """Another way to write the program gives the same weights."""
        expected = self.run
        if merges_at_end(self.p) and self.p.get("rewrite") == "second_fit":
            raise Skipped("the first fit ends with its merge")
        try:
            run = fit(self.p | {"rewritten": self.p.get("rewrite")}, records=False)
        except Refused as refusal:
            raise Skipped("the rewritten program is refused", *refusal.args) from refusal
        if "snapshot" in self.p and any("so a new federation starts" in text for text in run.warnings):
            raise Skipped("the second fit has warned that it starts anew")
        if "extra_state" in self.p and any("instead of their own count" in text for text in run.warnings):
            raise Skipped("the rewritten program has warned that its hook gives all clients a rounded mean")
        if USE_NEXT_RATE & {*self.p} and any(LATE_SCHEDULER in text for text in run.warnings):
            raise Skipped("the rewritten program has warned that its hook sees the earlier rate")
        with unless_warned(run, *["Fine-tuning"] * (self.p.get("rewrite") == "second_fit")):  # after the first
            compare_weights(run, expected.weights, 1e-8 if "precision" not in self.p else 0.01)

    def traced(self):
        return self.vectorized(compile_clients="trace")
