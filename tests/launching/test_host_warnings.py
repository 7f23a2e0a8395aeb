"""`paceline run` says when a program gets other GPUs or another Python than it would without it."""

import os
import subprocess
import sys

import pytest

from paceline.launching.program import command, host_gpus
from paceline.train import device


@pytest.fixture
def warnings(monkeypatch):
    said = []
    for module in (command, host_gpus, device):
        monkeypatch.setattr(module, "notice", said.append)
    return said


@pytest.mark.parametrize(("visible", "count"), [(None, 2), ("3,5,6", 3), ("", 0), ("-1", 0)])
def test_gpus_are_counted(monkeypatch, tmp_path, visible, count):
    for name in ("nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()
    monkeypatch.setattr(host_gpus, "DEVICE_FILES", tmp_path)
    monkeypatch.delenv(host_gpus.VISIBLE, raising=False)
    if visible is not None:
        monkeypatch.setenv(host_gpus.VISIBLE, visible)
    assert host_gpus.count_visible() == count


@pytest.mark.parametrize(
    ("line", "is_preset", "count"),
    [
        ("", "0", 4),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = '0'", "1", 1),
        ("os.environ.setdefault('CUDA_VISIBLE_DEVICES', '0,1')", "0", 2),
        ("os.environ.setdefault('CUDA_VISIBLE_DEVICES', '0,1')", "1", 4),
        ("os.environ['LOCAL_RANK'] = '0'", "0", 1),
    ],
)
def test_a_program_may_select_its_gpus_itself(line, is_preset, count):
    variables = {host_gpus.VISIBLE: "0", host_gpus.PLAIN_COUNT: "4", host_gpus.IS_PRESET: is_preset}
    start = "import os\nfrom paceline.launching.program import host_gpus\nhost_gpus.follow_programs_choice(os)"
    program = f"{start}\n{line}\nprint(host_gpus.plain_count())"
    assert int(subprocess.check_output([sys.executable, "-c", program], env=os.environ | variables)) == count


def test_workers_with_a_smaller_batch_than_plain_trainers(warnings):
    host_gpus.warn_of_smaller_batch(8, count=2, workers=2)
    assert not warnings
    host_gpus.warn_of_smaller_batch(8, count=4, workers=2)
    assert "batches of 32 rows, and this run's have 16" in warnings[0]


def test_machines_on_one_gpu(warnings):
    for machine in range(3):
        device.warn_of_shared_device(["GPU-a", "GPU-b", "GPU-a"], machine)
    assert [each.partition(",")[0] for each in warnings] == ["machines 0 and 2 share one GPU"]


@pytest.mark.parametrize("setup", ["pipx", "another is active", "own is active", "none is active"])
def test_another_python(monkeypatch, tmp_path, warnings, setup):
    for name in ("own", "other"):
        (tmp_path / name / "bin").mkdir(parents=True)
        (tmp_path / name / "bin/python").symlink_to(sys.executable)
    first = tmp_path / ("own" if setup == "own is active" else "other")
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "own"))
    monkeypatch.setenv("PATH", str(first / "bin"))
    if setup == "pipx":
        (tmp_path / "own/pipx_metadata.json").touch()
    elif setup != "none is active":
        monkeypatch.setenv("VIRTUAL_ENV", str(first))
    command.warn_of_other_python(["python", "-m", "train"])
    assert bool(warnings) == (setup in ("pipx", "another is active"))
