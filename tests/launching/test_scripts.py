"""Workers see a script's globals, arguments and imports as a single process would."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline import cli
from paceline.launching.processes.interpreter import environment

ROOT = Path(__file__).parents[2]

SCRIPT = '''
"""What real scripts have at their top, between it and launch(), and in their functions."""
from __future__ import annotations

import os

os.environ["OF_THE_SCRIPT"] = "1"

import argparse
import calendar  # the one beside this script
import config
import dataclasses
import inspect
import multiprocessing
import pickle
import random
import sys
from functools import partial

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

import paceline

torch.set_default_dtype(torch.float64)
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.01)
options = parser.parse_args()
drawn = [random.random(), np.random.rand(), torch.rand(1).item()]
table = {"momentum": 0.0}
same_table = table
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


@dataclasses.dataclass
class Settings:
    rate: float = 0.1
    name: str | None = None

    shared = "old"


class Numbers(Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.full((1,), float(index))


settings = Settings()


def draw():
    return [random.random(), np.random.rand(), torch.rand(1).item()]


def train(worker):
    split = [*draw(), list(set("a script's own words".split()))]
    batches = DataLoader(Numbers(), batch_size=2, num_workers=1)
    _, steps, loader = worker.prepare(model, optimizer, batches)
    for x in loader:
        model(x).sum().backward()
        steps.step()
        steps.zero_grad()
    seen = {
        "arguments": [options.lr, arguments.lr, sys.argv[1:]],
        "set before launch": [only["x"], helper(), same_table["momentum"], settings.rate, Settings.shared, config.rate],
        "optimizer": steps.param_groups[0]["lr"],
        "torch": [str(model.weight.dtype), torch.get_float32_matmul_precision(), torch.backends.cudnn.benchmark],
        "beside the script": [calendar.MINE, open("data.txt").read(), os.environ["OF_THE_SCRIPT"]],
        "module": [__spec__, os.path.basename(__file__), vars(sys.modules["__main__"]) is globals()],
        "classes": type(pickle.loads(pickle.dumps(settings))) is Settings,
        "loaders": multiprocessing.get_start_method(),
        "source": "def train" in inspect.getsource(train),
        "drawn at the top": drawn,
        "drawn before prepare": split,
    }
    saved = f"best-{worker.rank}.pt"
    torch.save("old", saved)
    with open(saved, "rb") as read_by_another:
        torch.save("new", saved)
        seen["saved in whole"] = [torch.load(read_by_another), torch.load(saved)]
    write(worker, "seen", seen)
    write(worker, "drawn", draw())


def write(worker, name, value):
    import json

    with open(f"{name}-{worker.rank}.json", "w") as file:
        json.dump(value, file)


def ready(worker):
    one = torch.nn.Linear(1, 1)
    worker.prepare(one, torch.optim.SGD(one.parameters(), lr=0.1))


def main():
    global arguments
    arguments = options
    settings.rate = config.rate = 0.7
    Settings.shared = "new"
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.benchmark = True
    for group in optimizer.param_groups:
        group["lr"] = 0.5
    multiprocessing.set_start_method("spawn")
    start = partial(paceline.launch, workers=2, runs="runs", progress=False)
    print(start(train, name="first", servers=2).job.script)

    def inside(worker, number=1):
        ready(worker)
        write(worker, "inside", [number, only["x"], type(settings) is Settings])

    start(inside)
    start(partial(inside, number=2))
    start(lambda worker: ready(worker) or write(worker, "lambda", arguments.lr))
    model.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.ones(1)})
    try:
        start(train)
    except paceline.PacelineError as error:
        print(error)


if __name__ == "__main__":
    table["momentum"] = 0.9
    only = {"x": 7}

    def helper():
        return only["x"] * 2

    main()
'''


def python(folder: Path, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
    """Run a command of Python's in `folder`, with `text` on its standard input."""
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(
        [sys.executable, *words], cwd=folder, env=env, input=text, capture_output=True, text=True, check=False
    )


def run(folder: Path, *words: str, text: str = "") -> str:
    """What it prints."""
    done = python(folder, *words, text=text)
    assert done.returncode == 0, done.stderr
    return done.stdout


def read(folder: Path, name: str) -> list[Any]:
    return [json.loads((folder / f"{name}-{rank}.json").read_text()) for rank in (0, 1)]


SCALED_DATA = """
import json
import torch
import paceline

scale = 1


class Scaled(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        return scale


def train(worker):
    with open("loaded.json", "w") as file:
        json.dump([int(each) for each in torch.utils.data.DataLoader(Scaled(), num_workers=1)], file)
    model = torch.nn.Linear(1, 1)
    worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))


if {guard}:
    scale = 3
    paceline.launch(train, workers=1, progress=False)
"""


@pytest.mark.parametrize("guard", ['__name__ == "__main__"', "True"])
def test_loader_processes_see_the_scripts_globals(tmp_path: Path, guard: str) -> None:
    (tmp_path / "script.py").write_text(SCALED_DATA.format(guard=guard))
    run(tmp_path, "script.py")
    assert json.loads((tmp_path / "loaded.json").read_text()) == [3]


def test_workers_see_the_scripts_globals(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "config.py").write_text("rate = 0.1\n")
    (tmp_path / "calendar.py").write_text("MINE = 1\n")
    (tmp_path / "data.txt").write_text("data")
    first, refused = run(tmp_path, "script.py", "--lr", "0.5").splitlines()
    seen = read(tmp_path, "seen")
    assert seen[0] == seen[1]
    assert len({*seen[0].pop("drawn at the top"), *seen[0].pop("drawn before prepare")[:3]}) == 6
    assert seen[0] == {
        "arguments": [0.5, 0.5, ["--lr", "0.5"]],
        "set before launch": [7, 14, 0.9, 0.7, "new", 0.7],
        "optimizer": 0.5,
        "torch": ["torch.float64", "high", True],
        "beside the script": [1, "data", "1"],
        "module": [None, "script.py", True],
        "classes": True,
        "loaders": "spawn",
        "source": True,
        "saved in whole": ["old", "new"],
    }
    assert read(tmp_path, "inside") == [[2, 7, True]] * 2
    assert read(tmp_path, "lambda") == [0.5] * 2
    assert "'model' was changed before launch()" in refused
    assert len({number for drawn in read(tmp_path, "drawn") for number in drawn}) == 6

    assert first == f"{tmp_path / 'script.py'}:train"
    assert paceline.Run(tmp_path / "runs" / "first").job.argv == ["--lr", "0.5"]


PLAIN = """
import sys
import paceline, torch

rate = float(sys.argv[1])

class Mine(torch.optim.SGD):
    rebuild_on_servers = True

def train(worker):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    model, optimizer = worker.prepare(model, Mine(model.parameters(), lr=rate))
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()

"""


def weight(runs: Path, name: str) -> float:
    return paceline.Run(runs / name).weights()["weight"].item()


def test_a_script_has_its_own_command_line_and_runs_again_from_its_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Arguments after `--` reach the script. Workers stop loading it at an unguarded launch()."""
    launch = "rate *= 2\npaceline.launch(train, runs='runs', name='{}', progress=False)\nprint('after')\n"
    (tmp_path / "script.py").write_text(PLAIN + launch.format("launched"))
    assert run(tmp_path, "script.py", "0.5") == "after\n"
    monkeypatch.chdir(tmp_path)
    job = tmp_path / "runs" / "launched" / "job.toml"
    assert cli.run(["train", str(job), "--name", "again"]) == 0
    assert cli.run(["train", "script.py", "--runs", "runs", "--name", "other", "--", "0.25"]) == 0
    assert [weight(tmp_path / "runs", name) for name in ("launched", "again", "other")] == [-1.0, -1.0, -0.5]


def test_modules_prompts_and_standard_input_launch_too(tmp_path: Path) -> None:
    """`python -m` with a relative import, `python -c`, and `python -`; the optimizer's class is the script's."""
    text = PLAIN.replace("import sys", "import sys\nfrom . import values")
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "values.py").write_text("")
    launch = "if __name__ == '__main__':\n    paceline.launch(train, runs='runs', name='{}', progress=False)\n"
    (tmp_path / "package" / "script.py").write_text(text + launch.format("module"))
    run(tmp_path, "-m", "package.script", "0.5")
    run(tmp_path, "-c", PLAIN + launch.format("command"), "0.5")
    run(tmp_path, "-", "0.5", text=PLAIN + launch.format("input"))
    assert [weight(tmp_path / "runs", name) for name in ("module", "command", "input")] == [-0.5] * 3


DEBUGGED = """
import sys
import paceline, torch

class Mine(torch.optim.SGD):
    rebuild_on_servers = True

def train(worker):
    model = torch.nn.Linear(1, 1)
    worker.prepare(model, Mine(model.parameters(), lr=0.1))
    found = worker.world + 40
    breakpoint()
    if len(sys.argv) > 1:
        raise KeyError("mine")

if __name__ == "__main__":
    paceline.launch(train, workers=3, slow={2: 2.0}, debug=True, runs="runs")
    print("went on")
"""


def test_debugging_is_as_in_a_plain_script(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(DEBUGGED)
    said = run(tmp_path, "script.py", text="print(found + 1)\ncontinue\n")
    assert "42" in said
    assert said.endswith("went on\n")
    failed = python(tmp_path, "script.py", "fail", text="continue\n")
    assert failed.returncode == 1
    assert "running one worker instead of 3" in failed.stderr
    assert failed.stderr.endswith("""in train\n    raise KeyError("mine")\nKeyError: 'mine'\n""")


CELLS = [
    """
import paceline, torch
rate = 0.5
class Mine(torch.optim.SGD):
    rebuild_on_servers = True
class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.line = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.line.weight)
    def forward(self, x):
        return self.line(x)
def build():
    model = Model()
    return model, Mine(model.parameters(), lr=rate)
""",
    """
def train(worker):
    import pickle
    model, optimizer = worker.prepare(*build())
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    assert type(pickle.loads(pickle.dumps(model))) is Model
    print("said in a worker")
run = paceline.launch(train, workers=2, servers=2, runs="runs")
print(run.weights()["line.weight"].item())
""",
]


def test_a_notebook_trains_what_its_cells_define_and_shows_it(tmp_path: Path) -> None:
    """In a real kernel: model, optimizer and function are of cells; one output is replaced as the run goes on."""
    manager = pytest.importorskip("jupyter_client.manager")
    kernel, client = manager.start_new_kernel(
        kernel_name="python3", cwd=str(tmp_path), env=os.environ | {"PYTHONPATH": str(ROOT)}
    )
    messages: list[dict[str, Any]] = []
    try:
        for cell in CELLS:
            reply = client.execute_interactive(cell, timeout=110, output_hook=messages.append)
            assert reply["content"]["status"] == "ok", messages
    finally:
        client.stop_channels()
        kernel.shutdown_kernel(now=True)
    views = [m["content"] for m in messages if m["msg_type"] == "update_display_data"]
    assert len({view["transient"]["display_id"] for view in views}) == 1
    assert "finished" in views[-1]["data"]["text/plain"]
    assert "finished" in views[-1]["data"]["text/html"]
    assert any("said in a worker" in str(m["content"]) for m in messages if m["msg_type"] == "display_data")
    assert [m["content"]["text"] for m in messages if m["msg_type"] == "stream"] == ["-0.5\n"]


def test_a_set_has_one_order_in_processes_that_are_started_anew() -> None:
    command = [sys.executable, "-c", "print({'every', 'worker', 'makes', 'its', 'own', 'vocabulary'})"]
    outputs = {subprocess.run(command, env=environment(1), capture_output=True, check=True).stdout for _ in range(4)}
    assert len(outputs) == 1
