"""Libraries in their own distributed modes under `--ddp`, on two hosts between which only one port is open."""

import shutil
from pathlib import Path

import pytest
import torch

from paceline.ddp.launch_commands import read_command
from paceline.errors import JobError
from tests.ddp.test_ddp_runs import TORCHRUN
from tests.support.one_port import TwoHosts
from tests.support.terminals import execute


@pytest.mark.parametrize(
    ("library", "start"),
    [
        ("fabric", "--workers 2 -- python"),
        ("fabric", "-- fabric run --accelerator cpu --num-nodes 2"),
        ("trainer", "-- torchrun --nnodes 2 --nproc-per-node 1"),
        ("accelerate", "-- accelerate launch --cpu --num_processes 2"),
    ],
    ids=["fabric", "fabric run", "trainer", "accelerate"],
)
def test_a_library_gets_torchruns_weights(tmp_path, library, start):
    with TwoHosts(tmp_path) as hosts:
        shutil.copy(Path(__file__).with_name("programs") / "distributed_modes.py", hosts.here / "train.py")
        for terminal in hosts.start(f"{start} train.py {library} found.pt"):
            terminal.expect_exit()
    execute(hosts.here, f"{TORCHRUN} --nproc-per-node 2 train.py {library} expected.pt", GLOO_SOCKET_IFNAME="lo")
    found, expected = (torch.load(hosts.here / name) for name in ("found.pt", "expected.pt"))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)


def test_fabric_run_gives_the_ranks_and_the_variables():
    command = read_command(["fabric", "run", "--devices", "0,3", "--precision=64", __file__, "--lr", "1"], None)
    assert (command.words[-3:], command.ranks) == ([__file__, "--lr", "1"], 2)
    assert command.environment == {"LT_CLI_USED": "1", "LT_DEVICES": "0,3", "LT_NUM_NODES": "1", "LT_PRECISION": "64"}


@pytest.mark.parametrize("flag", ["--node-rank=1", "--devices=-1", "--strategy=dp", "--precision=7"])
def test_a_flag_of_fabric_run_is_refused_by_name(flag):
    with pytest.raises(JobError, match=flag.partition("=")[0]):
        read_command(["fabric", "run", flag, __file__], None)
