"""Two hosts with a real sshd between them, and programs that a test can hold in the middle of training."""

import contextlib
import json
import os
import subprocess
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch

from paceline.launching.ssh.setup import wheels
from paceline.launching.ssh.setup.packages import Inventory
from paceline.links.emulation import namespaces
from tests.support import ssh_server
from tests.support.models import wait_for
from tests.support.ssh_server import PORT, SshServer
from tests.support.terminals import Terminal

PROGRAM = """
import os, pathlib, sys, time, torch, paceline

gates = pathlib.Path(os.environ["GATES"])
where = "there" if "SSH_CONNECTION" in os.environ else "here"
(gates / f"arguments-{where}").write_text(repr(sys.argv[1:]))
with open(gates / f"starts-{where}", "a") as file:
    print(os.getpid(), file=file)
if where == "there" and "fail" in sys.argv:
    raise KeyError("only there")

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
rows = torch.utils.data.TensorDataset(torch.randn(96, 8), torch.randn(96, 1))
loader = torch.utils.data.DataLoader(rows, batch_size={"half": 4, "quarter": 2}.get(sys.argv[-1], 8))
device = "cpu"
if "PACELINE_PROGRAM" in os.environ:
    worker = paceline.join()
    device = worker.device
    model, optimizer, loader = worker.prepare(model.to(device), optimizer, loader)
for step, (inputs, targets) in enumerate(loader):
    if step == 4 and (gates / "hold").exists():
        (gates / f"held-{where}").touch()
        while (gates / "hold").exists():
            time.sleep(0.02)
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs.to(device)), targets.to(device)).backward()
    optimizer.step()
torch.save({name: value.cpu() for name, value in model.state_dict().items()}, "weights.pt")
"""

RANKS = """
import os, pathlib, time, torch, torch.distributed as dist

gates = pathlib.Path(os.environ["GATES"])
(gates / f"rank-{os.environ['RANK']}").touch()
while (gates / "hold").exists():
    time.sleep(0.02)
dist.init_process_group("gloo")
total = torch.full([3_000_000], 1.0 + dist.get_rank())
dist.all_reduce(total)
pathlib.Path("total").write_text(str(total.unique().tolist()))
"""

RUN_PORT = 7000


@contextlib.contextmanager
def folder_of_wheels(without=""):
    """Provide a host's package index: a wheel of each published package of this environment."""
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(2) as pool:
        os.chmod(folder, 0o755)
        published = [each for each in Inventory().packages.values() if not each.is_from_source and each.name != without]
        list(pool.map(lambda each: wheels.pack(each, Path(folder)), published))
        yield folder


class Lab(contextlib.ExitStack):
    """This machine has the `project`. The sessions of the `server` cannot see it, and have a `full` disk.

    Args:
        variables, is_bare: As for `SshServer`.
    """

    def __init__(self, folder, variables={}, is_bare=False, bits_per_s=1e9, delays_s=()):  # noqa: B006
        super().__init__()
        self.project, self.gates, self.full = (folder / name for name in ("project", "gates", "full"))
        for each in (self.project, self.gates, self.full):
            each.mkdir()
        (self.project / "train.py").write_text(PROGRAM)
        (self.project / "ranks.py").write_text(RANKS)
        self.here, self.there = self.enter_context(namespaces.star(2, bits_per_s, delays_s))
        ssh_server.admit_only(self.here, RUN_PORT)  # Only the test of the direct link listens there.
        ssh_server.admit_only(self.there, PORT)
        mounts = {self.project: "4k", self.full: "16k"}
        self.gates.chmod(0o777)
        variables = {"GATES": str(self.gates), "ONLY_THERE": "1", **variables}
        server = SshServer(self.there, namespaces.address(1), variables, mounts, is_bare)
        self.server = self.enter_context(server)

    def start(self, words, prefix=""):
        path = os.pathsep.join([sysconfig.get_path("scripts"), self.server.path])
        with namespaces.inside(self.here):
            return self.enter_context(
                Terminal(self.project, f"{prefix} paceline {words}", PATH=path, GATES=str(self.gates))
            )

    def start_held(self, words):
        """Start a run, and wait until it is in the middle of training."""
        (self.gates / "hold").touch()
        run = self.start(words)
        run.wait_for((self.gates / "held-here").exists)
        return run

    def release(self):
        (self.gates / "hold").unlink()

    def execute(self, namespace, *command):
        with namespaces.inside(namespace):
            return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout

    def cut(self):
        """Drop all packets to and from the host, until `mend`."""
        chains = [
            f"chain {hook} {{ type filter hook {hook} priority -1; {side} eth0 drop; }};"
            for hook, side in (("input", "iif"), ("output", "oif"))
        ]
        self.execute(self.there, "nft", f"table inet cut {{ {' '.join(chains)} }}")

    def mend(self):
        self.execute(self.there, "nft", "delete table inet cut")

    def received_bytes(self):
        """Return how much has reached the host over its link."""
        (interface,) = json.loads(self.execute(self.there, "ip", "-j", "-s", "link", "show", "eth0"))
        return interface["stats64"]["rx"]["bytes"]

    def remote(self, text):
        """Return the ids of the remote processes with this text in their command line."""
        return [pid for pid, line in self.server.processes().items() if text in line]

    def starts(self, where):
        return len((self.gates / f"starts-{where}").read_text().split())

    def assert_nothing_is_left(self):
        wait_for(lambda: not self.server.processes())  # `reconnect_s` is longer than this wait.

    def assert_weights(self, expected):
        torch.testing.assert_close(torch.load(self.project / "weights.pt"), expected, rtol=0, atol=1e-6)
