"""A machine answers a signal while its main thread waits for autograd's device thread, where Python runs no handler."""

import signal

import pytest

from tests.support.machines import Machines
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import descendants, signal_all

SCRIPT = """
import pathlib, threading, torch, paceline
from tests.devices import fake_device

def wait_for_the_other_machine(_):
    assert threading.current_thread() is not threading.main_thread()
    pathlib.Path("waits").touch()
    worker._context.client.mesh.wait(lambda: None, is_for_peers=False)

fake_device.install()
worker = paceline.join()
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
loader = torch.utils.data.DataLoader(torch.ones(16, 4), 2)
model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for step, x in enumerate(loader):
    if step == 2:
        (value := torch.ones(1).to(worker.device).requires_grad_() * 2).register_hook(wait_for_the_other_machine)
        value.sum().backward()
    model(x.to(worker.device)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)], ids=["kill", "Ctrl-C"])
def test_machines_without_a_server_leave_their_backward_pass_and_keep_their_weights(tmp_path, number, code):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    with Machines(tmp_path) as machines:
        server = machines.serve("--machines", 2, "--pipeline", 2)
        joined = [machines.start(name, script, PACELINE_INVITATION=machines.invitation) for name in "ab"]
        wait_for(lambda: all((tmp_path / name / "waits").exists() for name in "ab"))
        signal_all([server.pid, *descendants(server.pid)], signal.SIGKILL)
        for process in joined:
            process.send_signal(number)
        assert [process.wait(HANGS_S) for process in joined] == [code, code]
    assert len(list(tmp_path.glob("[ab]/runs/r.worker-0.rank-?.safetensors"))) == 2
