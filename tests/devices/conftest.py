"""Install the fake device before the first backward pass. Other tests would mistake it for a GPU, so `make test` runs
this folder separately."""

from collections.abc import Iterator

import pytest

from tests.devices import fake_device

fake_device.install()


@pytest.fixture
def two_devices() -> Iterator[None]:
    fake_device.install(devices=2)
    yield
    fake_device.install(devices=1)
    fake_device.books.check()
