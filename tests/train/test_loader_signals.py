"""A fork server and its loader processes end with the process that has started them."""

import subprocess
import sys

import psutil

from tests.support.models import HANGS_S, wait_for
from tests.support.processes import is_alive

SCRIPT = """
import time
from torch.utils.data import DataLoader
from paceline.train.data.loader_signals import protecting_helpers

if __name__ == "__main__":
    with protecting_helpers():
        batches = iter(DataLoader(range(100), num_workers=2, multiprocessing_context="forkserver"))
        print(int(next(batches) + next(batches)), flush=True)
        time.sleep(600)
"""


def test_no_helper_outlives_a_killed_worker(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    with subprocess.Popen([sys.executable, tmp_path / "script.py"], stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout.readline() == b"1\n"
            helpers = psutil.Process(worker.pid).children(recursive=True)
        finally:
            worker.kill()
            worker.wait(HANGS_S)
    try:
        assert len(helpers) >= 3
        wait_for(lambda: not any(map(is_alive, helpers)))
    finally:
        for helper in filter(is_alive, helpers):
            helper.kill()
