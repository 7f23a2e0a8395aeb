"""The number of times that a machine waits for its device does not grow with the layers."""

from unittest import mock

import torch
from torch import nn

from paceline.split.sharing.gradients import SharedGradients
from paceline.split.sharing.messages import LinkChannel
from paceline.split.sharing.snapshots import Snapshot
from tests.devices import fake_device
from tests.devices.fake_device import counting


def test_comparing_a_snapshot_waits_once() -> None:
    model = nn.Sequential(*(nn.BatchNorm1d(4) for _ in range(20))).to(fake_device.install())
    snapshot = Snapshot(model)
    with counting() as counts:
        assert snapshot.is_current
    assert counts.waits.total() == 1
    model[7].running_var.data.fill_(torch.nan)
    assert not snapshot.is_current
    assert list(snapshot.effects()[1]) == ["7.running_var"]


def test_queued_kernels_count_as_time_in_the_model() -> None:
    channel = mock.Mock(LinkChannel, mesh=mock.Mock(device=fake_device.install(), waited_s=0.0))
    gradients = SharedGradients(mock.Mock(), channel, mock.Mock())
    with gradients.timed():
        fake_device.queue_work(0.2)
    assert gradients.model_s > 0.19
