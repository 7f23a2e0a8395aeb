"""A socket folder is cleaned up only after its launcher has died."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from paceline.launching.socket_folder import socket_folder

HOLDER = """
import sys, time
from paceline.launching.socket_folder import socket_folder
with socket_folder() as place:
    print(place, flush=True)
    time.sleep(100)
"""


def test_only_stale_folders_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever its process id is, which in another container may be anybody's."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    env = os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": os.getcwd()}
    with subprocess.Popen([sys.executable, "-c", HOLDER], env=env, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        place = holder.stdout.readline().strip()
        with socket_folder() as mine:
            assert sorted(tmp_path.iterdir()) == sorted([Path(place), Path(mine)])
        holder.send_signal(signal.SIGKILL)
        holder.wait()
    assert list(tmp_path.iterdir()) == [Path(place)]
    with socket_folder() as mine:
        assert list(tmp_path.iterdir()) == [Path(mine)]
    assert not list(tmp_path.iterdir())
