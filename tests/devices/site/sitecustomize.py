"""Python imports this at start-up if its folder is on PYTHONPATH; see `fake_device.environment`."""

import os

if count := int(os.environ.get("FAKE_DEVICES", "0")):
    from tests.devices import fake_device

    fake_device.install(count)
