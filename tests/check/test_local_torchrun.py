"""The plain runs of `paceline check --ddp` open no port to other hosts."""

import subprocess
import sys

RANK = """
import os, socket
import torch, torch.distributed as dist

dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
assert total.item() == 2
with socket.socket() as other:  # A store that listens on every interface accepts this address too.
    other.settimeout(2)
    assert other.connect_ex(("127.0.0.2", int(os.environ["MASTER_PORT"]))) != 0
dist.destroy_process_group()
"""


def test_the_ranks_meet_at_a_store_on_loopback(tmp_path, monkeypatch):
    (tmp_path / "rank.py").write_text(RANK)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    command = [sys.executable, "-m", "paceline.check.local_torchrun", "--nproc-per-node=2", tmp_path / "rank.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
