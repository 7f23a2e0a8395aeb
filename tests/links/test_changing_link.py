"""`codec = "auto"` on a real link between two hosts, whose bandwidth changes during the run."""

import contextlib
import re
import subprocess
import sys
import time

import pytest
import torch
from torch import nn

from paceline.links.emulation import namespaces
from tests.support.deployment import wait_for

pytestmark = pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())

FAST_BITS_PER_S = 10e9
SLOW_BITS_PER_S = 2e6
"""An exact gradient then takes a second, and a step computes for a fifth of that."""


def train(worker):
    """Train until the test ends the run."""
    model = nn.Sequential(nn.Linear(256, 256))
    model, optimizer, steps = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.01), list(range(10_000)))
    for _ in steps:
        for _ in range(2):
            model(torch.randn(4, 256)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.2)
        print("stepped", flush=True)


@contextlib.contextmanager
def running(host, output, *words):
    command = ["ip", "netns", "exec", host, "unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    with output.open("ab") as file:
        process = subprocess.Popen([*command, sys.executable, "-m", "paceline", *words], stdout=file, stderr=file)
    try:
        yield
    finally:
        process.kill()
        process.wait(30)
        print(output.read_text())


@pytest.mark.parametrize(
    "flags", ["--machines 2 --turns 1,1", "--workers 2 --via allreduce", "--workers 2 --via servers"]
)
def test_the_bits_follow_a_link_that_slows_down_and_recovers(tmp_path, flags):
    output = tmp_path / "output"
    invitation = tmp_path / "run" / "invitation"
    job = [f"{__file__}:train", *flags.split(), "--codec", "auto", "--threads", "1", "--listen", "0.0.0.0:7000"]

    def changes():
        return re.findall(r"codec: .*?(\d+ bits|exact)", output.read_text())

    with namespaces.star(2, FAST_BITS_PER_S) as hosts, contextlib.ExitStack() as stack:
        stack.enter_context(running(hosts[0], output, "serve", *job, "--runs", str(tmp_path), "--name", "run"))
        wait_for(invitation.exists)
        for host in hosts:
            stack.enter_context(running(host, output, "join", str(invitation)))
        wait_for(lambda: output.read_text().count("stepped") >= 8)

        for host in hosts:
            namespaces._shape(host, "eth0", SLOW_BITS_PER_S)
        wait_for(lambda: changes()[-1:] == ["2 bits"])

        for host in hosts:
            namespaces._shape(host, "eth0", FAST_BITS_PER_S)
        wait_for(lambda: changes()[-1] in ("16 bits", "exact"))  # A busy host looks like a slower link.
