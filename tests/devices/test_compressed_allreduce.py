"""A compressed all-reduce encodes on the device without waiting for it, and keeps unlike replicas identical."""

from pathlib import Path
from typing import Any

import pytest

from paceline.sums import link_times
from paceline.workers.allreduce import compression, gradients
from tests.devices import fake_device
from tests.devices.fake_device import books
from tests.workers.test_compressed_allreduce import descend, exact


@pytest.mark.parametrize("settings", [{"workers": 2, "codec": "2bit"}, {"workers": 3, "codec": "4bit"}], ids=str)
def test_a_device_and_a_cpu_stay_identical(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    monkeypatch.setattr(gradients, "FIRST_BUCKET_BYTES", 1000)
    device = fake_device.install()
    books.waits.clear()
    found = descend(tmp_path, 3, device=lambda worker: "cpu" if worker.rank else device, **settings)
    books.check()
    assert not books.waits, "nothing waits for a device in a backward pass"
    assert 0 < (found["wide"] - exact(settings["workers"], 3)["wide"]).std() < 0.7


@pytest.mark.usefixtures("two_devices")
def test_auto_measures_and_compresses_over_nccl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The real timer and probe run, and their results are replaced by those of a slow link."""
    read, measure = link_times.StepTimer.read, link_times.LinkProbe._measure
    monkeypatch.setattr(link_times.StepTimer, "read", lambda *args: read(*args)._replace(wait_s=1e6, s_per_byte=1e3))
    monkeypatch.setattr(link_times.LinkProbe, "_measure", lambda self: measure(self) + 1e3)
    monkeypatch.setattr(compression, "_spans_hosts", lambda members: True)
    books.waits.clear()
    found = descend(tmp_path, 3, device=lambda worker: worker.device, workers=2, codec="auto")
    assert not books.waits
    assert 0.01 < (found["wide"] - exact(2, 3)["wide"]).std() < 0.7
