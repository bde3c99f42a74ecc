import pytest

from tests.generated.workers import Worker


@pytest.fixture(scope="module")
def worker():
    with Worker("forkserver") as worker:
        yield worker
