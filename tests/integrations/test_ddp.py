"""Libraries in their own distributed modes under `--ddp`, on two hosts between which only one port is open."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.distributed.test_ddp_runs import TORCHRUN
from tests.support.one_port import TwoHosts
from tests.support.terminals import execute


@pytest.mark.parametrize(
    ("library", "start"),
    [
        ("fabric", "--workers 2 -- python"),
        ("trainer", "-- torchrun --nnodes 2 --nproc-per-node 1"),
        ("accelerate", "-- accelerate launch --cpu --num_processes 2"),
    ],
    ids=["fabric", "trainer", "accelerate"],
)
def test_a_library_gets_torchruns_weights(tmp_path, library, start):
    with TwoHosts(tmp_path) as hosts:
        shutil.copy(Path(__file__).with_name("programs") / "distributed_modes.py", hosts.here / "train.py")
        for terminal in hosts.start(f"{start} train.py {library} found.pt"):
            terminal.expect_exit()
    execute(hosts.here, f"{TORCHRUN} --nproc-per-node 2 train.py {library} expected.pt", GLOO_SOCKET_IFNAME="lo")
    found, expected = (torch.load(hosts.here / name) for name in ("found.pt", "expected.pt"))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)
