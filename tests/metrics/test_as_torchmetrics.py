"""Every metric of the package does what torchmetrics' own do, in their collections and trackers too."""

from __future__ import annotations

import inspect
import pickle
from collections.abc import Sequence
from typing import Any

import pytest
import torch
import torch.distributed
from bad_input.metrics import CATALOGUE
from ranks import run_ranks
from torch import Tensor
from torchmetrics import Metric, MetricCollection

import lightning_fed.metrics

Batch = dict[str, Any]
METRICS = [
    kind
    for kind in (getattr(lightning_fed.metrics, name) for name in lightning_fed.metrics.__all__)
    if inspect.isclass(kind) and issubclass(kind, Metric)
]
every_metric = pytest.mark.parametrize("kind", METRICS, ids=lambda kind: kind.__name__)
devices = pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])


def new(kind: type[Metric], **settings: Any) -> Metric:
    return kind(**CATALOGUE[kind].valid(), **settings)


def batches(kind: type[Metric], count: int = 6) -> list[Batch]:
    """What its ``update`` takes, of 3 classes and unequal sizes: one batch of real samples, then one generated."""
    draw = torch.Generator().manual_seed(0)
    takes = list(inspect.signature(kind.update).parameters)[1:]

    def arguments(number: int) -> Batch:
        size = 9 + number
        known = {
            "features": torch.randn(size, 2, generator=draw) + number,
            "labels": torch.arange(size) % 3,
            "logits": torch.randn(size, 3, generator=draw),
            "samples": torch.randn(size, 3, generator=draw) + 0.3 * number,
            "groups": torch.randint(2, (size,), generator=draw),
            "predictions": torch.randint(3, (size,), generator=draw),
            "clients": torch.randint(4, (size,), generator=draw),
            "real": number % 2 == 0,
        }
        return {name: known[name] for name in takes}

    return [arguments(number) for number in range(count)]


def numbers(result: Any) -> list[Tensor]:
    """All tensors of a result, on the CPU."""
    values = result.values() if isinstance(result, dict) else [result] if isinstance(result, Tensor) else result
    return [value.cpu() for value in values]


def measured(kind: type[Metric], given: Sequence[Batch]) -> list[Tensor]:
    metric = new(kind)
    for batch in given:
        metric.update(**batch)
    return numbers(metric.compute())


def with_earlier_real(given: Sequence[Batch]) -> list[Batch]:
    """What the value of the last batch is taken over: generated samples are compared with all real ones."""
    return [*(batch for batch in given[:-1] if batch.get("real")), given[-1]]


def moved(batch: Batch, **where: Any) -> Batch:
    return {
        name: value.to(**where) if isinstance(value, Tensor) and value.is_floating_point() else value
        for name, value in batch.items()
    }


@every_metric
def test_it_says_what_it_is(kind: type[Metric]) -> None:
    ours = [name for base in kind.__mro__ if base.__module__.startswith("lightning_fed") for name in vars(base)]
    metric = new(kind)
    for constant in ("higher_is_better", "is_differentiable", "full_state_update"):
        assert constant in ours
        with pytest.raises(RuntimeError, match=constant):
            setattr(metric, constant, True)
    assert len({hash(metric), hash(metric.clone()), hash(new(kind))}) == 3


@devices
@every_metric
def test_forward_measures_the_batch_and_accumulates(kind: type[Metric], device: str) -> None:
    given, metric = batches(kind), new(kind)
    for number, batch in enumerate(given):
        if number == 1:  # on the way it is moved, saved, loaded and copied
            metric = pickle.loads(pickle.dumps(metric.to(device))).clone()
            metric.to(torch.bfloat16)  # as Lightning does with a module's metrics
        value = metric(**moved(batch, device=device if number else "cpu"))
        if batch.get("real"):
            assert value is None  # there is nothing to compare
        else:
            torch.testing.assert_close(numbers(value), measured(kind, with_earlier_real(given[: number + 1])))
    torch.testing.assert_close(numbers(metric.compute()), measured(kind, given))
    assert metric.update_count == len(given)
    metric.reset()
    for batch in given[2:]:
        metric.update(**moved(batch, device=device))
    torch.testing.assert_close(numbers(metric.compute()), measured(kind, given[2:]))


@every_metric
def test_states_are_merged_and_saved_if_asked(kind: type[Metric]) -> None:
    given = batches(kind)
    one, other, loaded = new(kind), new(kind), new(kind)
    for metric, part in ((one, given[:3]), (other, given[3:])):
        for batch in part:
            metric.update(**batch)
    assert one.state_dict() == {}
    one.merge_state(other)
    torch.testing.assert_close(numbers(one.compute()), measured(kind, given))
    one.persistent(True)
    loaded.persistent(True)
    loaded.load_state_dict(one.state_dict())
    loaded.update(**given[0])
    torch.testing.assert_close(numbers(loaded.compute()), measured(kind, [*given, given[0]]))


@every_metric
def test_gradients_and_dtypes_of_what_comes_in(kind: type[Metric]) -> None:
    given, metric = batches(kind, 2), new(kind)
    for batch in given:
        half = moved(batch, dtype=torch.float16)
        value = metric(**{n: v.requires_grad_() if n in ("features", "samples") else v for n, v in half.items()})
    assert all(number.requires_grad == metric.is_differentiable for number in numbers(value))
    assert all(number.isfinite().all() for number in numbers(value))


@pytest.mark.integration
@every_metric
def test_results_can_be_drawn(kind: type[Metric]) -> None:
    metric = new(kind)
    for batch in batches(kind):
        value = metric(**batch)
    if not isinstance(value, (dict, Tensor)):
        pytest.skip("its result is no number")
    for results in (None, [value, value]):
        _, axes = metric.plot(results)
        assert (
            len(axes.get_lines()) == sum(each.numel() for each in numbers(value)) and axes.get_ylabel() == kind.__name__
        )


def test_collections_share_states_and_measure_the_same() -> None:
    """Of metrics with equal states torchmetrics updates one."""
    for takes in {tuple(batches(kind, 1)[0]) for kind in METRICS}:
        kinds = [kind for kind in METRICS if tuple(batches(kind, 1)[0]) == takes]
        given = batches(kinds[0])
        together = MetricCollection({kind.__name__: new(kind) for kind in kinds})
        for _ in range(2):
            for batch in given[:3]:
                together.update(**batch)
            for batch in given[3:]:
                together(**batch)
            for kind in kinds:
                torch.testing.assert_close(numbers(together[kind.__name__].compute()), measured(kind, given))
            together.reset()


def plain(result: Any) -> list[Any]:
    return [value.tolist() for value in numbers(result)]


def on_a_rank() -> list[list[list[Any]]]:
    torch.distributed.init_process_group("gloo")
    found = []
    for kind in METRICS:
        real, *given = batches(kind)
        metric = new(kind, dist_sync_on_step=True)
        metric.update(**real)
        of_step = metric(**given[2 * torch.distributed.get_rank()])
        found.append([plain(of_step), plain(metric.compute())])
    return found


@pytest.mark.integration
def test_two_ranks_measure_all_batches_and_both_of_a_step_if_asked() -> None:
    for found in run_ranks(2, on_a_rank):
        for kind, results in zip(METRICS, found):
            real, *given = batches(kind)
            step = [given[0], given[2]]
            expected = [[real, real, *step] if "real" in real else step, [real, real, *step]]
            torch.testing.assert_close(results, [plain(measured(kind, each)) for each in expected])
