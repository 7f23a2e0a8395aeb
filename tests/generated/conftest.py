import pytest

from tests.generated.machines import Machines


@pytest.fixture(scope="module")
def machines():
    with Machines(timeout_s=60) as started:
        yield started
