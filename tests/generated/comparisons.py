"""Compares the records of two fits."""

import math
from contextlib import contextmanager

from tests.generated.verdicts import Skipped, Wrong

OF_MODULE = ("train_", "val_", "test_", "lr-", "logit")
LATE_SCHEDULER = "on_train_batch_end runs before the scheduler's"
USE_NEXT_RATE = {"uses_next_rate", "decays_at_last_batch"}  # in that hook
LOST_VALUES = "The fit resumes within an epoch"


def without(p, *keys):
    return {key: value for key, value in p.items() if key not in keys}


def distance(found, expected):
    return float((found - expected).where(found != expected, 0).abs().nan_to_num(math.inf).max())


def largest_difference(weights, expected):
    """Its size and the name of its tensor."""
    return max(
        (distance(value.double(), expected[name].double()), name)
        for name, value in weights.items()
        if value.is_floating_point() and value.numel() and name in expected
    )


def without_key_bias(weights):
    """Attention does not depend on it, so its gradient is a rounding error, which Adam can amplify."""
    return weights | {name: each.view(3, -1)[::2] for name, each in weights.items() if name.endswith("in_proj_bias")}


def compare_weights(run, expected, tolerance):
    size, name = largest_difference(*map(without_key_bias if tolerance else dict, (run.weights, expected)))
    if size > tolerance:
        moved = largest_difference(expected, run.initial_weights)[0]
        raise Wrong("weights differ", f"{name} by {size:.2g}, while training moves weights by {moved:.2g}")


def compare_metrics(metrics, expected, tolerance, where):
    for name in metrics.keys() & expected.keys():
        value, right = metrics[name], expected[name]
        if not (abs(value - right) <= tolerance or (math.isnan(value) and math.isnan(right))):
            raise Wrong("metrics differ", f"{name} at {where} is {value:.6g} instead of {right:.6g}")


def compare_outputs(outputs, expected):
    """The module's values and rates that plain Lightning has logged or returned; a federation adds further names."""
    expected = {key: value for key, value in expected.items() if str(key[0]).startswith(OF_MODULE)}
    if missing := sorted(expected.keys() - outputs.keys(), key=str):
        raise Wrong("an output is missing", str(missing[:3]))
    compare_metrics(outputs, expected, 1e-5, "the outputs")


def compare_runs(run, expected, tolerance):
    compare_weights(run, expected.weights, tolerance)
    for key in run.steps.keys() & expected.steps.keys():
        compare_metrics({"loss": run.steps[key].loss}, {"loss": expected.steps[key].loss}, tolerance, key)
    scores, of_metrics = {each.place: each.metrics for each in expected.validations}, tolerance and 1e-5
    for place, _, metrics, _ in run.validations:
        compare_metrics(metrics, scores.get(place, {}), of_metrics, place)
    compare_metrics(run.logged, expected.logged, of_metrics, "the end")
    if run.bytes != expected.bytes:
        raise Wrong("bytes differ", f"{run.bytes} instead of {expected.bytes}")


@contextmanager
def unless_warned(run, *words):
    """Inside, a difference counts only if the fit has given no warning that begins with one of these."""
    try:
        yield
    except Wrong as error:
        if text := next((text for text in run.warnings if text.startswith(words)), None):
            raise Skipped(f"the fit has warned: {text[:60]}") from error
        raise


def of_unequal_steps(p):
    """The warnings that one client's step has changed requires_grad, the rate or global_step for all."""
    is_set_anew = "rate_by_loss" in p and not {"reads_rate", "skips", "decays_in_step", "finetuning"} & {*p}
    counts_steps = ["on_train_batch_end reads global_step, which has advanced"] * ("updates_teacher" in p)
    return "Only some clients have frozen", *["Clients end a step"] * (not is_set_anew), *counts_steps


def of_late_schedulers(p):
    """The warning that a hook has read or set the rate before the program's own scheduler has set it."""
    is_late = "foreign_scheduler" in p and bool(USE_NEXT_RATE & {*p})
    return [LATE_SCHEDULER] * is_late


def of_left_gradients(p):
    """The warning that an epoch hook's gradients reach no client, for steps that clear theirs only afterwards."""
    return ["An epoch hook has left gradients"] * ({"leaves_gradients", "accumulates"} <= {*p})


def of_reloads(p):
    """The warning that a loader's state is lost; a data module here creates it anew, and so must resume exactly."""
    return ["Resuming is not exact if"] * ("datamodule" not in p)


def of_lost_values(p):
    """The warnings of a resumed fit. A callback's factor can change the losses by which a rule ranks the clients."""
    of_swa = ["A hook had replaced the optimizers"] * ("swa" in p and "reconfigures" in p)
    return LOST_VALUES, *of_reloads(p), *of_swa, *["After resuming, the strategy has read"] * ("factor" in p)
