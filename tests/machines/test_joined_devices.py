"""A host joins once for several devices. They are this host's GPUs if it has two, and otherwise the test device."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import paceline
from paceline.errors import JobError
from paceline.launching.machine_options import MachineOptions
from paceline.monitor.live.terminal_output import MergedErrors
from paceline.train.device import count_devices
from tests.devices import fake_device
from tests.machines import script
from tests.machines.pool import Pool, assert_weights
from tests.support.deployment import wait_for

pytestmark = pytest.mark.timeout(900)

EXIT_S = 400
"""A command and then its devices each import PyTorch, and do so again at a restart."""

JOINING = """
import pathlib, paceline
from tests.machines import script

print("before")
with paceline.join(devices=2) as worker:
    pathlib.Path(f"device-{worker.process_rank}").write_text(str(worker.device.index))
    script.train(worker)
print("after", worker.process_rank)
"""


class Hosts(Pool):
    def start(self, disk, *words):
        """Run Python in a new interpreter, because the test device is installed at its start."""
        (folder := self.root / disk).mkdir(exist_ok=True)
        env = os.environ | {"PACELINE_INVITATION": self.invitation}
        env["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[2]), env.get("PYTHONPATH", ".")])
        env |= fake_device.environment(2) if count_devices() < 2 else {}
        with (folder / "output").open("ab") as output:
            process = subprocess.Popen([sys.executable, *words], stdout=output, stderr=output, cwd=folder, env=env)
        return self.watch(disk, process)

    def offer(self, disk, *flags):
        return self.start(disk, script.__file__, "--devices", "2", *flags)

    def assert_trained(self, *processes):
        assert [process.wait(EXIT_S) for process in processes] == [0] * len(processes)
        assert_weights(self.serving.wait().weights(), script.train().state_dict(), 1e-8)


def test_a_script_joins_with_two_devices_and_prints_once(tmp_path):
    (tmp_path / "joining.py").write_text(JOINING)
    with Hosts(tmp_path) as hosts:
        hosts.serve()
        hosts.assert_trained(hosts.start("a", tmp_path / "joining.py"))
    assert [(tmp_path / "a" / f"device-{rank}").read_text() for rank in (0, 1)] == ["0", "1"]
    lines = hosts.output("a").splitlines()
    assert [line for line in lines if line.startswith(("before", "after"))] == ["before", "after 0"]
    assert any("reached directly" in line for line in lines)
    assert sum("done: " in line for line in lines) == 1


def test_two_hosts_with_a_spare_device_outlast_a_killed_process(tmp_path):
    with Hosts(tmp_path, holds=[3, 5, 7]) as hosts:
        hosts.serve(machines=3, save_every=2)
        processes = [hosts.offer(disk) for disk in "ab"]
        hosts.release_when_saved(3, 5, timeout_s=EXIT_S)
        pid = hosts.wait_at(7, machines=3, timeout_s=EXIT_S)[1]
        wait_for(lambda: hosts.saved_steps(is_complete=False) == 6)
        os.kill(pid, signal.SIGKILL)
        hosts.release(7)
        hosts.assert_trained(*processes)
    output = hosts.output("a") + hosts.output("b")
    assert "killed by signal 9; starting it again" in output
    assert "and device 1 takes over if one is lost" in output
    assert "error" not in output


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 75)])
def test_a_signal_saves_the_stages_of_all_devices(tmp_path, number, code):
    with Hosts(tmp_path, holds=[1]) as hosts:
        hosts.serve(save_every=100)
        process = hosts.offer("a")
        hosts.wait_at(1, timeout_s=EXIT_S)
        (tmp_path / "slow").touch()
        process.send_signal(number)
        hosts.release(1)
        assert process.wait(EXIT_S) == code
        (tmp_path / "slow").unlink()
        if number == signal.SIGINT:
            hosts.serving.wait()
            hosts.serving = hosts.enter_context(paceline.serve(resume=hosts.folder, progress=False))
            hosts.invitation = hosts.serving.invitation
        assert hosts.saved_steps(is_complete=False)
        hosts.assert_trained(hosts.offer("a"))
    assert "Traceback" not in hosts.output("a")
    assert not list(tmp_path.glob("*/runs/.stages/*"))


def test_a_plain_join_takes_one_device_and_mentions_the_others(tmp_path):
    with Hosts(tmp_path) as hosts:
        hosts.serve()
        hosts.assert_trained(*(hosts.start(disk, script.__file__) for disk in "ab"))
    assert [hosts.output(disk).count("join once with --devices all") for disk in "ab"] == [1, 1]


def test_the_count_is_checked_against_the_visible_devices(monkeypatch):
    for visible, given, count in (4, "all", 4), (4, "3", 3), (0, "all", 1), (0, 1, 1), (2, None, None):
        monkeypatch.setattr("paceline.train.device.count_devices", lambda visible=visible: visible)
        assert MachineOptions.parse(None, "", given).devices == count
    for given in 0, -1, "0,1", "", True, 1.5, 3:
        with pytest.raises(JobError, match=f"devices = '?{given}"):
            MachineOptions.parse(None, "", given)


def test_a_diagnostic_appears_once_each_time_that_the_devices_print_it():
    errors, line = MergedErrors(), b"paceline: paused\n"
    assert [errors.add(device, line) for device in (0, 1, 1, 0)] == [line, b"", line, b""]
    assert errors.add(0, b"error: no") == b""
    assert errors.add(1, b"\r 50%") == b"\r 50%"
    assert errors.add(0, b" room\n") == b"error: no room\n"
