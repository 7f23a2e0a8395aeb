"""Real torchrun: SIGTERM, restarts, and the JobSet and DDP examples."""

import os
import runpy
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from paceline.links.emulation import namespaces
from tests.cluster.host import EXAMPLES, Host
from tests.scripts import launched, preempted
from tests.support.models import difference
from tests.support.processes import descendants
from tests.support.raw_events import read_all

TORCHRUN = ("torchrun", "--master-addr", "127.0.0.1", "--master-port", "29500", "--nproc-per-node")


def test_the_jobset_example_resumes_after_an_eviction(tmp_path: Path) -> None:
    """Each pod has its own network and process ids, and all its processes die with its torchrun."""
    manifest = yaml.safe_load((EXAMPLES / "cluster" / "digits.jobset.yaml").read_text())
    job = manifest["spec"]["replicatedJobs"][0]["template"]["spec"]
    container = job["template"]["spec"]["containers"][0]
    ours = {
        "examples/digits.py:train": f"{preempted.__file__}:train",
        container["volumeMounts"][0]["mountPath"]: "runs",
    }
    assert ours.keys() <= set(container["command"])
    command = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    command += [ours.get(word, word) for word in container["command"]]
    variables = {variable["name"]: variable.get("value") for variable in container["env"]}
    assert variables["PET_NNODES"] == str(job["completions"])
    variables |= {"PET_NPROC_PER_NODE": "1", "PET_MASTER_ADDR": namespaces.address(0), "PACELINE_TOKEN": "a secret"}
    with namespaces.star(2, 1e9) as names, Host(names[0], tmp_path) as first, Host(names[1], tmp_path) as second:
        for is_evicted in (True, False):
            pods = [
                host.start(*command, **variables | {"PET_NODE_RANK": str(rank)})
                for rank, host in enumerate((first, second))
            ]
            if is_evicted:
                first.wait_for_pause(pods[0])
                os.kill(descendants(pods[0].pid)[0], signal.SIGTERM)
            assert [first.wait(pod) != 0 for pod in pods] == [is_evicted] * 2
    preempted.check_resumed(tmp_path / "runs" / variables["PACELINE_RUN_ID"])


def test_restarted_workers_resume_after_sigterm(host: Host) -> None:
    """Code after launch() runs once."""
    torchrun = host.start(*TORCHRUN, "2", "--max-restarts", "1", preempted.__file__)
    os.kill(host.wait_for_pause(torchrun), signal.SIGTERM)
    assert host.wait(torchrun) == 0
    assert host.output.count("one run") == 1
    (folder,) = (host.folder / "runs").iterdir()
    preempted.check_resumed(folder)


def test_a_killed_worker_rejoins(host: Host) -> None:
    """The restarted worker is rank 0, which started the run."""
    assert host.wait(host.start(*TORCHRUN, "1", "--max-restarts", "1", launched.__file__, "runs", "died")) == 0
    assert host.output.count("one run") == 1
    (folder,) = (host.folder / "runs").iterdir()
    events = read_all(folder)["server-0"]
    assert [e["used"] for e in events if e["kind"] == "epoch"] == [96] * launched.EPOCHS
    assert [e["incarnation"] > 0 for e in events if e["kind"] == "join"] == [False, True]


PLAIN = """
import paceline, torch
class Mine(torch.optim.SGD):
    rebuild_on_servers = True
worker = paceline.join()
model = torch.nn.Linear(1, 1)
model, optimizer = worker.prepare(model, Mine(model.parameters(), lr=0.1))
model.weight.sum().backward()
optimizer.step()
print("stepped")
"""


def test_a_plain_script_may_have_an_optimizer_of_its_own(host: Host) -> None:
    (host.folder / "script.py").write_text(PLAIN)
    assert host.run(*TORCHRUN, "2", "script.py").count("stepped") == 2


def test_a_script_under_ddp_becomes_a_run_by_three_lines(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """With torch.compile too, it learns what the one before learns, here as one process with the whole batch."""
    monkeypatch.chdir(host.folder)
    script = str(EXAMPLES / "ddp" / "after.py")
    printed = host.run(*TORCHRUN, "2", script, "--epochs", "2", "--compile", "eager", "--save", "after")
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29501"}
    with monkeypatch.context() as patched, namespaces.inside(host.namespace):
        for name, value in alone.items():
            patched.setenv(name, value)
        patched.setattr(sys, "argv", ["before.py", "--epochs", "2", "--batch", "64", "--save", "before"])
        runpy.run_path(str(EXAMPLES / "ddp" / "before.py"), run_name="__main__")
    before, after = torch.load("before"), torch.load("after")
    bare: dict[str, Any] = {name.removeprefix("_orig_mod."): value for name, value in after.items()}
    assert difference(bare, {name.removeprefix("module."): value for name, value in before.items()}) < 1e-5
    assert float(printed.partition("%")[0]) > 85
