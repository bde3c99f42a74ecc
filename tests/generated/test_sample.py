"""A fixed sample of generated programs. ``make fuzz`` checks thousands."""

import pytest

from tests.generated.search import Reducer, check_drawn

SEED, CASES, PROGRAMS_PER_CASE = 0, 10, 20


@pytest.mark.integration
@pytest.mark.parametrize("case", range(CASES))
def test_generated_programs_keep_the_promises(worker, case):
    reducer, failures = Reducer(), []
    for number in range(case * PROGRAMS_PER_CASE, (case + 1) * PROGRAMS_PER_CASE):
        failures += reducer.reproductions(worker, check_drawn(worker, SEED, number))
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)
