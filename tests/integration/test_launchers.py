"""Scripts that other launchers start: torchrun on two nodes, as the Kubernetes example has it; srun, as the batch
script."""

from __future__ import annotations

import contextlib
import os
import re
import runpy
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

import paceline
from paceline.network import namespaces
from paceline.watch.events import read_all
from tests.helpers import difference
from tests.integration import launched

HERE = Path(__file__).parent
EXAMPLES = HERE.parent.parent / "examples"
ROOT = str(HERE.parent.parent)
BIN = Path(sys.executable).parent


def environment(**more: str) -> dict[str, str]:
    path = os.pathsep.join([str(HERE), str(BIN), os.environ["PATH"]])
    return os.environ | {"PYTHONPATH": ROOT, "PATH": path, "OMP_NUM_THREADS": "1"} | more


def run_all(commands: Sequence[tuple[Sequence[str], dict[str, str]]]) -> list[str]:
    """What these print, started at once. All are to end well."""
    started = [
        subprocess.Popen(command, env=variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        for command, variables in commands
    ]
    try:
        said = [process.communicate() for process in started]
    finally:
        for process in started:
            process.terminate()  # which a launcher passes on
    assert [process.returncode for process in started] == [0] * len(started), said
    return [out for out, _ in said]


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        return str(sock.getsockname()[1])


@contextlib.contextmanager
def hosts(count: int) -> Iterator[tuple[str, list[list[str]]]]:
    """The first one's address, and for each what stands before a command to run it there: network namespaces with
    processes of their own, or else this host."""
    if namespaces.lacking():
        yield "127.0.0.1", [[]] * count
        return
    apart = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    with namespaces.star(count, 1e9) as names:
        yield namespaces.address(0), [["ip", "netns", "exec", name, *apart] for name in names]


def pods(name: str, first: str) -> list[dict[str, str]]:
    """The environment of each pod of a manifest, with one worker each, where `first` is the first one's address."""
    manifest = yaml.safe_load((EXAMPLES / "cluster" / name).read_text())
    job = manifest["spec"]["replicatedJobs"][0]["template"]["spec"]
    container = job["template"]["spec"]["containers"][0]
    assert container["command"][0] == "torchrun"
    assert (EXAMPLES.parent / container["command"][1]).is_file()
    given = {variable["name"]: variable.get("value") for variable in container["env"]}
    assert given["PET_NNODES"] == str(job["completions"])
    given |= {"PET_NPROC_PER_NODE": "1", "PET_MASTER_ADDR": first, "PET_MASTER_PORT": free_port()}
    given["PACELINE_TOKEN"] = "of a secret"
    return [given | {"PET_NODE_RANK": str(index)} for index in range(job["completions"])]


def test_two_nodes_of_torchrun_are_the_run_of_launch(tmp_path: Path) -> None:
    """Bit by bit; and what follows launch() in the script runs once."""
    command = ["torchrun", str(HERE / "launched.py"), str(tmp_path / "there")]
    with hosts(2) as (first, places):
        variables = [environment(**pod) for pod in pods("digits.jobset.yaml", first)]
        printed = run_all([([*place, *command], pod) for place, pod in zip(places, variables, strict=True)])
    assert [len(re.findall("one run", text)) for text in printed] == [1, 0]
    (folder,) = (tmp_path / "there").iterdir()
    there = paceline.Run(folder).weights()
    here = paceline.launch(launched.train, workers=2, runs=str(tmp_path), progress=False).weights()
    assert here.keys() == there.keys()
    assert all(torch.equal(here[name], there[name]) for name in here)


def test_a_worker_that_torchrun_starts_again_finds_the_run_as_it_was(tmp_path: Path) -> None:
    """Though it is the one that began it."""
    command = ["torchrun", "--nproc-per-node", "1", "--max-restarts", "1", "--master-port", free_port()]
    command += [str(HERE / "launched.py"), str(tmp_path / "runs"), str(tmp_path / "died")]
    (printed,) = run_all([(command, environment())])
    assert printed.count("one run") == 1
    (folder,) = (tmp_path / "runs").iterdir()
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


def test_a_plain_script_may_have_an_optimizer_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(PLAIN)
    command = ["torchrun", "--nproc-per-node", "2", "--master-port", free_port(), "script.py"]
    (printed,) = run_all([(["env", "-C", str(tmp_path), *command], environment())])
    assert printed.count("stepped") == 2


def test_a_batch_script_runs_with_srun(tmp_path: Path) -> None:
    script = (EXAMPLES / "cluster" / "digits.sbatch").read_text()
    assert script.count("srun python examples/digits.py") == 1
    script = script.replace("examples/digits.py", f"{HERE / 'launched.py'} {tmp_path}")
    (printed,) = run_all([(["bash", "-c", script], environment(PRETENDED_TASKS="2"))])
    assert printed.count("one run") == 1
    (folder,) = tmp_path.iterdir()
    assert paceline.Run(folder).metrics["updates"] == launched.EPOCHS * 6


def test_a_script_under_ddp_becomes_a_run_by_three_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With torch.compile too, it learns what the one before learns, here as one process with the whole batch."""
    monkeypatch.chdir(tmp_path)
    command = ["torchrun", "--nproc-per-node", "2", "--master-port", free_port(), str(EXAMPLES / "ddp" / "after.py")]
    (printed,) = run_all([([*command, "--epochs", "2", "--compile", "eager", "--save", "after"], environment())])
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    with monkeypatch.context() as patched:
        for name, value in alone.items():
            patched.setenv(name, value)
        patched.setattr(sys, "argv", ["before.py", "--epochs", "2", "--batch", "64", "--save", "before"])
        runpy.run_path(str(EXAMPLES / "ddp" / "before.py"), run_name="__main__")
    before, after = torch.load("before"), torch.load("after")
    bare: dict[str, Any] = {name.removeprefix("_orig_mod."): value for name, value in after.items()}
    assert difference(bare, {name.removeprefix("module."): value for name, value in before.items()}) < 1e-5
    assert float(printed.partition("%")[0]) > 85
