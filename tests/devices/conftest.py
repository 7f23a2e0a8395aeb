"""Install the fake device before the first backward pass. Other tests would mistake it for a GPU, so `make test` runs
this folder separately."""

from __future__ import annotations

from tests.devices import fake_device

fake_device.install()
