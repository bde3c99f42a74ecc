from contextlib import closing

import pytest
from hubs import Hub, running_hub


@pytest.fixture
def hub(tmp_path):
    with running_hub(tmp_path) as running:
        yield running


@pytest.fixture
def stopped_hub(tmp_path):
    """Identities and a roster, whose port is held but not listened on."""
    with closing(Hub(tmp_path, {"north": 1, "south": 1, "west": 2})) as stopped:
        yield stopped
