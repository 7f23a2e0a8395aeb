"""`--ddp` on two hosts, between which only one port is open."""

import shutil
import time

import torch

from paceline.links.emulation import namespaces
from paceline.monitor.watch.monitor import Monitor
from tests.ddp.test_ddp_runs import PROGRAMS, TORCHRUN
from tests.support.one_port import TwoHosts
from tests.support.terminals import execute

CUT_S = 30

LARGE_SUMS = """
import datetime, pathlib, torch, torch.distributed as dist
dist.init_process_group("nccl", timeout=datetime.timedelta(seconds=25))
weights = torch.zeros(2_000_000)
for step in range(3):
    gradient = torch.arange(len(weights)) % 7 * (1.0 + step + dist.get_rank())
    work = dist.all_reduce(gradient, async_op=True)
    pathlib.Path(f"sum-{step}").touch()
    work.wait()
    weights -= gradient
torch.save(weights, "weights.pt")
"""


def test_four_ranks_on_two_hosts_get_torchruns_results(tmp_path):
    with TwoHosts(tmp_path) as hosts:
        shutil.copy(PROGRAMS / "train.py", hosts.here)
        parts = "--parts ddp zero own_hook sparse_rows uneven_inputs groups_and_objects"  # Shards need a shared disk.
        for terminal in hosts.start(f"-- torchrun --nnodes 2 --nproc-per-node 2 train.py found.pt {parts}"):
            assert "relays" not in terminal.expect_exit()
    execute(hosts.here, f"{TORCHRUN} --nproc-per-node 4 train.py expected.pt {parts}", GLOO_SOCKET_IFNAME="lo")
    found, expected = (torch.load(hosts.here / name) for name in ("found.pt", "expected.pt"))
    torch.testing.assert_close(found, expected, rtol=0, atol=2e-5)


def test_a_link_that_is_cut_and_reset_in_a_sum_loses_nothing_and_outlasts_the_programs_timeout(tmp_path):
    with TwoHosts(tmp_path, bits_per_s=2e7) as hosts:  # A sum takes three seconds.
        (hosts.here / "sums.py").write_text(LARGE_SUMS)
        run, joined = hosts.start("--workers 2 --lease-s 4 -- python sums.py")
        run.wait_for((hosts.here / "sum-1").exists)
        time.sleep(0.5)
        cut = f"chain input {{ type filter hook input priority -1; ip saddr {namespaces.address(1)} drop; }}"
        hosts.execute(0, "nft", f"table inet cut {{ {cut}; }}")
        began_s = time.monotonic()
        run.wait_for(lambda: Monitor(hosts.here / "runs/r").complete().state == "paused")
        time.sleep(max(0.0, began_s + CUT_S - time.monotonic()))
        # The first host has closed its connections by now, so whatever remains of them is reset.
        hosts.execute(0, "nft", "delete table inet cut")
        assert "paceline: paused: waiting up to 600 s" in run.expect_exit()
        assert "reconnected to the run" in joined.expect_exit()
    expected = -(torch.arange(2_000_000) % 7) * (3.0 + 5 + 7)
    for file in hosts.here / "weights.pt", *hosts.there.glob("*/weights.pt"):
        assert torch.equal(torch.load(file), expected)
