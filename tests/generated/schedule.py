"""When a fit must validate and stop, given the lengths of its epochs and its scores."""

import math

from tests.generated.options import MIN_DELTA
from tests.generated.problem import max_epochs
from tests.generated.verdicts import Wrong


def validates_in(p, epoch):
    return (epoch + 1) % (p.get("check_val_every_n_epoch", 1) or 1) == 0


def promised_places(p, epoch, length, steps_before):
    """Where an epoch of ``length`` Trainer steps validates."""
    interval = p.get("val_check_interval", 1.0)
    if not validates_in(p, epoch):
        return []
    if p.get("check_val_every_n_epoch", 1) is None and isinstance(interval, int):
        return [(epoch, index) for index in range(length) if (steps_before + index + 1) % interval == 0]
    every = min(interval, length) if isinstance(interval, int) else max(1, int(interval * length))
    return [(epoch, index) for index in range(every - 1, length, every)]


def stop_request(p, run):
    """The validation after which EarlyStopping asks to stop, if any."""
    best, counted = math.inf, 0
    for validation in run.validations if "early_stopping" in p else ():
        if validation.global_model == counted:
            continue
        counted = validation.global_model or 0
        if not validation.metrics["val_loss"] + MIN_DELTA < best:
            return validation
        best = validation.metrics["val_loss"]
    return None


def reached_max_steps(p, run):
    return run.global_step >= p.get("max_steps", math.inf)


def stops_at_min_steps(p, run):
    """Whether min_steps delayed an early stop. Lightning then validates after the step that reaches it."""
    request = stop_request(p, run)
    is_delayed = request is not None and request.global_step < p.get("min_steps", 0) <= run.global_step
    return is_delayed and run.last_place[0] >= p.get("min_epochs", 1)  # else the end of an epoch has stopped it


def check_end(p, run):
    request, epochs = stop_request(p, run), len(run.lengths)
    per_batch, accumulate = 2 if "two_optimizers" in p else 1, p.get("accumulate_grad_batches", 1)
    last_step = p.get("max_steps", math.inf)
    last_epoch = max_epochs(p)
    min_epochs = p.get("min_epochs", int("min_steps" in p))  # Lightning's default
    steps_in_min_epochs = sum(math.ceil(run.lengths.get(epoch, 0) / accumulate) for epoch in range(min_epochs))
    waits_for_epochs = per_batch * steps_in_min_epochs >= p.get("min_steps", 0)
    if request is not None and request.place[0] < min_epochs and waits_for_epochs:
        last_epoch = min(last_epoch, min_epochs)
    elif request is not None and request.global_step < p.get("min_steps", 0):
        last_step = min(last_step, p["min_steps"])
    elif request is not None:
        if run.last_place != request.place:
            raise Wrong("trains on after an early stop", f"from {request.place} to {run.last_place}")
        return
    is_late = run.global_step >= last_step + per_batch or epochs > last_epoch
    if is_late or (run.global_step < last_step and epochs < last_epoch):
        raise Wrong("ends at another time", f"after {epochs} epochs and {run.global_step} steps")


def check_validations(p, run, steps_before=0):
    for epoch, length in run.lengths.items():
        found = [each.place for each in run.validations if each.place[0] == epoch]
        is_last = epoch == run.last_place[0]
        is_cut = is_last and (reached_max_steps(p, run) or stop_request(p, run) is not None)
        final = {run.last_place} if is_last and stops_at_min_steps(p, run) and validates_in(p, epoch) else set()
        # The full length of an epoch that was cut short is unknown, since it can depend on cohorts that never trained.
        allowed = [
            sorted({place for place in promised_places(p, epoch, full, steps_before) if place[1] < length} | final)
            for full in (range(length, length + 100) if is_cut else [length])
        ]
        if found not in allowed:
            raise Wrong("validates at other times", f"at {found} instead of {allowed[0]}, in epochs of {run.lengths}")
        steps_before += length


def check_resumed_validations(resumed, whole, saved):
    """The validation just before a checkpoint may be repeated, as the manual says."""
    found = [each.place for each in resumed.validations]
    places = [each.place for each in whole.validations]
    required = [place for place in places[saved.num_validations :] if place >= saved.place]
    if found not in (required, [place for place in places if place >= saved.place]):
        raise Wrong("validates at other times", f"at {found} instead of {required}")
