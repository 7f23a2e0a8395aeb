"""A run that resumes from a checkpoint equals an uninterrupted run."""

import functools
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import paceline
from paceline.errors import Suspended
from paceline.links.emulation import namespaces
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.export import export
from paceline.store.run import Run
from tests.links.test_namespaces import start
from tests.scripts import resumed
from tests.scripts.resumed import EPOCHS, Net, fit
from tests.support.models import HANGS_S, wait_for
from tests.support.raw_events import stream
from tests.support.warm_python import WarmPython, run_warm

EXAMPLES = 48


def held(folder: Path, rank: int = 0) -> dict[str, torch.Tensor]:
    found: dict[str, torch.Tensor] = torch.load(folder / f"{rank}.pt")
    return found


def back_to(run: Path, number: int, copy: Path) -> Path:
    """A copy of a run as it was left when this was its newest checkpoint."""
    shutil.copytree(run, copy)
    for path in (copy / "cuts").iterdir():
        if int(path.name) > number:
            checkpoint_folder.remove(copy, int(path.name))
    return copy


def numbers(run: Path) -> list[int]:
    return sorted(int(path.parent.name) for path in (run / "cuts").glob(f"*/{checkpoint_folder.MANIFEST}"))


def used(run: Path) -> dict[int, list[int]]:
    """The examples in the updates of each epoch, by their places in its order."""
    found: dict[int, list[int]] = {0: []}
    for event in stream(run / "events" / "server-0.jsonl", "update", "epoch"):
        if event["kind"] == "epoch":
            found[event["epoch"] + 1] = []
        else:
            found[max(found)] += [place for start, stop in event["ranges"] for place in range(start, stop)]
    return found


Settings = dict[str, Any]

SETTINGS: dict[str, Settings] = {
    "momentum": {"servers": 2, "args": {"optimizer": "momentum"}},
    "accumulated": {
        "accumulate": 2,
        "overlap": "full",
        "codec": "topk:20%",
        "codec_down": "int8",
        "args": {"optimizer": "adam"},
    },
    "all-reduce": {"via": "allreduce", "args": {"optimizer": "adam"}},
    "local steps": {"every": 2, "outer": "nesterov:0.7,0.9", "args": {"optimizer": "adam"}},
    "in parts": {"every": 4, "parts": 2, "delay": 1, "mix": 0.5, "args": {"optimizer": "momentum"}},
}


@pytest.fixture(scope="module")
def never_stopped(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Run]:
    """A run of each kind that was never stopped."""

    @functools.cache
    def begin(kind: str) -> Run:
        runs = tmp_path_factory.mktemp("runs")
        settings = SETTINGS[kind] | {"args": SETTINGS[kind]["args"] | {"folder": str(runs / "run")}}
        return paceline.launch(
            fit, workers=2, seed=0, save_every=2, keep=100, runs=runs, name="run", progress=False, threads=1, **settings
        )

    return begin


def resume(folder: Path, **settings: Any) -> Run:
    args = Run(folder).job.args | {"folder": str(folder)}
    return paceline.launch(fit, resume=folder, progress=False, args=args, **settings)


def check_examples(folder: Path) -> None:
    """Each was used once in each epoch, over both lives."""
    every = list(range(EXAMPLES))
    assert [sorted(places) for places in used(folder).values() if places] == [every] * EPOCHS


def check_same(one: Path, other: Path) -> None:
    for rank in range(2):
        before, after = held(one, rank), held(other, rank)
        for name, value in before.items():
            assert torch.equal(after[name], value), f"{name} of worker {rank}"


@pytest.mark.parametrize("kind", SETTINGS)
def test_resumes_to_the_same_weights(kind: str, never_stopped: Callable[[str], Run], tmp_path: Path) -> None:
    run = never_stopped(kind)
    there = numbers(run.folder)
    for number in {there[0], there[len(there) // 2]} if kind == "momentum" else {there[len(there) // 2]}:
        copy = back_to(run.folder, number, tmp_path / str(number))
        again = resume(copy)
        check_same(run.folder, copy)
        check_examples(copy)
        assert again.folder == copy
        assert again.metrics["updates"] == run.metrics["updates"]
        assert again.metrics["examples"] == run.metrics["examples"]
        logged = [e["values"]["epoch"] for e in stream(copy / "events" / "worker-0.jsonl", "log")]
        assert logged == list(range(EPOCHS))


@pytest.mark.parametrize(
    "settings",
    [{"workers": 3, "servers": 1}, {"when": "ssp:1"}, {"workers": 1, "servers": 1, "via": "shared", "when": "asp"}],
    ids=["others", "policy", "exchange"],
)
def test_resumes_with_other_settings(never_stopped: Callable[[str], Run], tmp_path: Path, settings: Settings) -> None:
    """With other numbers of workers and servers, another policy, another exchange: each example is used once."""
    run = never_stopped("momentum")
    there = numbers(run.folder)
    copy = back_to(run.folder, there[len(there) // 2], tmp_path / "copy")
    weights = tmp_path / "weights.safetensors"
    assert "update" in export(copy, weights) or (copy / "model.safetensors").exists()
    again = resume(copy, **settings)
    check_examples(copy)
    assert again.job.args["optimizer"] == "momentum"
    Net().double().load_state_dict(load_file(weights))


def test_shared_memory_checkpoints_are_consistent(tmp_path: Path) -> None:
    """Each step of either worker adds 1 to a parameter of its own."""

    def train(worker: Any) -> None:
        model = torch.nn.ParameterList([torch.zeros(1), torch.zeros(1)])
        loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(100, 1)))
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0), loader)
        for epoch in worker.epochs(2):
            for (x,) in loader:
                if epoch == 1:
                    wait_for(lambda: numbers(tmp_path / "run"))
                (-model[worker.rank] * x).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    settings: Settings = {"save_every": 1, "keep": 1000, "threads": 1, "progress": False}
    run = paceline.launch(train, workers=2, via="shared", runs=str(tmp_path), name="run", **settings)
    there = numbers(run.folder)
    for number in there:
        found = checkpoint_folder.load(run.folder / "cuts" / str(number))
        saved = load_file(found.folder / "server-0.safetensors")
        steps = sum(value.item() for name, value in saved.items() if name.startswith("values/"))
        assert steps == found.manifest.versions[0]
    copy = back_to(run.folder, there[len(there) // 2], tmp_path / "copy")
    again = paceline.launch(train, resume=copy, progress=False)
    assert sum(value.item() for value in again.weights().values()) == 200


def test_a_signal_saves_the_run_and_ends_it(never_stopped: Callable[[str], Run], tmp_path: Path) -> None:
    run = never_stopped("momentum")
    folder = tmp_path / "stopped"
    script = f"{Path(resumed.__file__)}:fit"
    settings = {"--workers": 2, "--servers": 2, "--threads": 1, "--save-every": 1000, "--runs": tmp_path}
    args = {"--name": folder.name, "--args.optimizer": "momentum", "--args.folder": folder, "--args.stops": "true"}
    words = [str(word) for pair in (settings | args).items() for word in pair]
    with WarmPython(["-m", "paceline", "train", script, *words]) as process:
        wait_for(lambda: (folder / "waits").exists())
        process.send_signal(signal.SIGTERM)
        _, said = process.communicate(timeout=HANGS_S)
        assert process.returncode == Suspended.exit_code
    assert f"--resume {folder}\n" in said
    assert run_warm(["-m", "paceline", "train", "--resume", folder], HANGS_S).returncode == 0
    check_same(run.folder, folder)
    check_examples(folder)


@pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())
def test_workers_of_other_hosts_resume_too(never_stopped: Callable[[str], Run], tmp_path: Path) -> None:
    """The workers share no file system with the run, so checkpoints are downloaded and uploaded."""
    run = never_stopped("momentum")
    there = numbers(run.folder)
    copy = back_to(run.folder, there[len(there) // 2], tmp_path / "copy")
    with namespaces.star(2, 1e9) as (first, other):
        folder, settings = f"--args.folder={copy}", ["--listen", "0.0.0.0:7000", "--save-every", "2"]
        serving = start(first, "serve", "--resume", str(copy), folder, *settings)
        invitation = copy / "invitation"
        wait_for(lambda: invitation.exists() or serving.poll() is not None)
        joined = [start(other, "join", str(invitation), "--rank", str(rank)) for rank in range(2)]
        for process in (*joined, serving):
            _, said = process.communicate(timeout=HANGS_S)
            assert process.returncode == 0, said
    check_same(run.folder, copy)
    check_examples(copy)
    assert numbers(copy)[-1] > there[len(there) // 2]
