"""How the command that offers several devices answers their exits."""

from signal import SIGINT, SIGKILL, SIGTERM

import pytest

from paceline.protocol.lifecycle.joined_devices import (
    FAILURE_S,
    MAX_RESTARTS,
    RESTART_WINDOW_S,
    JoinedDevices,
    Restart,
    SignalAll,
)


def test_a_device_that_is_killed_too_often_ends_the_command():
    devices, now_s = JoinedDevices(2), RESTART_WINDOW_S
    for killed_s in [0] + [now_s] * MAX_RESTARTS:
        assert devices.on_exit(1, -SIGKILL, killed_s) == [Restart(1)]
    assert not devices.is_leaving
    assert devices.on_exit(1, -SIGKILL, now_s) == devices.tick(now_s) == []
    assert (devices.is_leaving, devices.exit_code) == (True, None)
    assert devices.tick(now_s + FAILURE_S) == [SignalAll(SIGKILL)]
    assert devices.on_exit(0, -SIGKILL, now_s + FAILURE_S) == []
    assert devices.exit_code == 137


def test_a_preempted_device_takes_the_others_along_without_hurrying_them():
    devices = JoinedDevices(2)
    assert devices.on_exit(1, 75, 0) == [SignalAll(SIGTERM)]
    assert devices.tick(1e6) == devices.on_exit(0, -SIGTERM, 1e6) == []
    assert devices.exit_code == 75


@pytest.mark.parametrize(("codes", "expected"), [((130, 0), 130), ((0, -SIGINT), 0), ((130, 8), 8), ((3, 1), 3)])
def test_the_exit_code_is_the_first_failure_or_that_of_device_0(codes, expected):
    devices = JoinedDevices(2)
    assert devices.on_signal(SIGINT) == [SignalAll(SIGINT)]
    assert not any(devices.on_exit(device, code, 0) for device, code in enumerate(codes))
    assert devices.exit_code == expected
