"""Two hosts with two devices each send one copy of the gradients each way, also if only the run's port is open.

Both hosts have the same name. If that made them one host, or if the relay carried a host's own traffic, the link would
carry more.
"""

import contextlib
import itertools
import json
import shutil
import statistics

import pytest
import torch

import paceline
from paceline.links.emulation import namespaces
from tests.devices import fake_device
from tests.scripts import link_bytes
from tests.support.one_port import PORT, TwoHosts
from tests.support.terminals import Terminal

COMMANDS = {
    "machines": ("--machines 4 --devices 2 --turns 1,1,1,1 -- train.py:train", "--devices 2"),
    "workers": ("--workers 4 --devices 2 -- train.py:train", "--devices 2"),
    "ddp": ("--ddp -- torchrun --nnodes 2 --nproc-per-node 2 train.py", ""),
}
"""By mode, the words of `run` and of `join`."""


@pytest.mark.parametrize("mode", COMMANDS)
def test_one_copy_of_the_gradients_crosses_the_link(tmp_path, mode):
    run_words, join_words = COMMANDS[mode]
    # With a capacity, the two hosts' test devices have different ids.
    variables = {} if mode == "ddp" else fake_device.environment(2, capacity_bytes=1 << 32)
    variables["PASSES"] = "4" if mode == "machines" else "1"
    with TwoHosts(tmp_path) as hosts:
        for folder in hosts.here, hosts.there:
            shutil.copy(link_bytes.__file__, folder / "train.py")
        invitation = hosts.here / "runs/r/invitation"
        with namespaces.inside(hosts.names[0]):
            command = f"paceline run --listen 0.0.0.0:{PORT} --name r {run_words}"
            run = hosts.enter_context(Terminal(hosts.here, command, **variables))
        run.wait_for(invitation.exists)
        variables["PACELINE_INVITATION"] = invitation.read_text()
        with namespaces.inside(hosts.names[1]):
            joined = hosts.enter_context(Terminal(hosts.there, f"paceline join {join_words}", **variables))
        run.expect_exit()
        joined.expect_exit()

    with contextlib.chdir(tmp_path):
        expected = link_bytes.train().state_dict()
    found = torch.load(hosts.here / "weights-0.pt") if mode == "ddp" else paceline.Run(hosts.here / "runs/r").weights()
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=1e-6)

    counts = json.loads(next(hosts.there.glob("link-bytes-*.json")).read_text())
    step_bytes = statistics.median(after - before for before, after in itertools.pairwise(counts))
    both_ways_bytes = 2 * sum(each.nbytes for each in expected.values())
    assert step_bytes == pytest.approx(both_ways_bytes, rel=0.1)
