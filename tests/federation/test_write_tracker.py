"""The wrapper around ``Tensor.data`` counts accesses and changes nothing else."""

import pytest
import torch

from lightning_fed.federation.clients import write_tracker
from lightning_fed.module_state.checksums import mark


@pytest.mark.parametrize("backend", [None, pytest.param("aot_eager", marks=pytest.mark.integration)])
def test_a_write_through_data_is_noticed_also_in_compiled_code(backend, request):
    tracker, teacher = write_tracker.WriteTracker(), torch.zeros(3)
    request.addfinalizer(tracker.close)

    def step(x):
        teacher.data.add_(x)
        return teacher * 2

    step = torch.compile(step, backend=backend, fullgraph=True) if backend else step
    for count in (1, 2):
        stamp = mark(teacher), tracker.track(teacher)  # compiled code changes the first, eager code the second
        assert teacher.sum() == 3 * (count - 1) and (mark(teacher), tracker.accesses(teacher)) == stamp
        assert step(torch.ones(3)).tolist() == [2 * count] * 3
        assert (mark(teacher), tracker.accesses(teacher)) != stamp
