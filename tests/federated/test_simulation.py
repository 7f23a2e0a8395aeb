"""The simulation driver, its processes and its report."""

import functools
import gc
import json
import multiprocessing
import os
import sys
import time
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from paceline import cli
from paceline.errors import DataError, JobError, ModelError, TimedOut, TrainError, WorkerLost
from paceline.federated import simulation
from paceline.federated.report import FederatedRun
from tests.scripts.simulated_clients import UNRELIABLE, outcome, train

simulate = functools.partial(simulation.simulate, progress=False)


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def shift(worker: Any) -> None:
    """Add the client's number to a weight that starts at 0."""
    model = worker.prepare(nn.ParameterDict({"x": torch.zeros(())}))
    worker.weight(1)
    worker.report(x=model.x)
    worker.log(own=worker.index)
    model.x.data += float(worker.data or 1)


@pytest.mark.parametrize(
    "settings",
    [{"algorithm": "scaffold", "local_layers": "2"}, {"algorithm": "fedbuff:3"}, {"secure_aggregation": True}],
    ids=str,
)
def test_any_number_of_processes_gives_the_same_bits(settings: dict[str, Any]) -> None:
    run = functools.partial(simulate, train, rounds=4, **UNRELIABLE, **settings)
    assert outcome(run()) == outcome(run(processes=3)) != outcome(run(seed=1))
    assert not multiprocessing.active_children()


def test_a_full_batch_round_is_a_step_of_central_sgd() -> None:
    def step(rows: torch.Tensor, prepare: Any = lambda *things: things) -> nn.Module:
        torch.manual_seed(0)
        model = nn.Linear(3, 1).double()
        model, optimizer, loader = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), [rows])
        for x in loader:
            (model(x) - 1).square().mean().backward()
            optimizer.step()
        return model

    rows = torch.randn(20, 3, dtype=torch.float64)
    run = simulate(lambda worker: step(worker.data, worker.prepare), rows.split([1, 6, 13]), rounds=1)
    torch.testing.assert_close(run.weights(), step(rows).state_dict(), rtol=0, atol=1e-14)


def test_a_hanging_client_times_out() -> None:
    with pytest.raises(TimedOut, match="within 1 s"):
        simulate(lambda worker: time.sleep(600), processes=2, process_timeout_s=1)


def test_a_run_resumes_exactly_after_a_process_has_died() -> None:
    def dying(worker: Any) -> None:
        if worker.round == 3 and worker.index > 5:
            os._exit(1)
        train(worker)

    settings = {"rounds": 5, "algorithm": "scaffold", **UNRELIABLE}
    with pytest.raises(WorkerLost, match="resume"):
        simulate(dying, name="run", processes=2, **settings)
    assert "2 rounds: unfinished" in str(FederatedRun("runs/run"))
    assert outcome(simulate(train, resume="runs/run")) == outcome(simulate(train, **settings))


def test_a_resume_needs_the_same_inputs() -> None:
    data, args = {"a": 1, "b": 3}, {"model": object()}
    folder = simulate(shift, data, rounds=1, args=args).folder
    for given, message in [({}, "with data"), ({"data": data}, "'model'"), ({"data": [1, 3], "args": args}, "differ")]:
        with pytest.raises(JobError, match=message):
            simulate(shift, resume=folder, **given)
    assert simulate(shift, data, resume=folder, rounds=3, args=args).weights()["x"] == 6


def test_stragglers_and_deadlines_take_virtual_time() -> None:
    run = functools.partial(simulate, shift, clients=20, rounds=2, stragglers=0.3, client_s="1h")
    waited, hurried = run(deadline_s="10h").summary(), run(deadline_s="2h").summary()
    slow = [name for name, seconds in waited["busy_s"].items() if seconds == 72_000]
    assert (waited["seconds"], waited["dropouts"], hurried["seconds"]) == (72_000, 0, 14_400)
    assert hurried["failures"] == {"dropout (deadline)": dict.fromkeys(slow, 2)}
    assert run(algorithm="fedbuff:5").summary()["seconds"] == 3600


def test_memory_does_not_grow_with_rounds() -> None:
    blocks = {}

    def measured(worker: Any) -> None:
        if worker.round in (10, 100) and worker.round not in blocks:
            gc.collect()
            blocks[worker.round] = sys.getallocatedblocks()
        shift(worker)

    run = simulate(measured, clients=100, clients_per_round=40, rounds=100, evaluate_every=0, dropout=0.25)
    assert blocks[100] - blocks[10] < 1500  # One object for each update would be 2,700.
    assert run.summary()["dropouts"] == pytest.approx(1000, abs=100)
    assert not (run.folder / "clients").exists()


@pytest.mark.parametrize("settings", [{}, {"algorithm": "scaffold"}, {"secure_aggregation": True}], ids=str)
def test_a_model_is_freed_without_the_garbage_collector(settings: dict[str, Any]) -> None:
    alive, counts = weakref.WeakValueDictionary(), []

    def tracked(worker: Any) -> None:
        model = nn.Linear(1, 1)
        alive[len(counts)] = model.weight
        counts.append(len(alive))
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), [torch.ones(1)])
        for x in loader:
            model(x).backward()
            optimizer.step()

    gc.disable()
    try:
        simulate(tracked, clients=6, rounds=1, **settings)
    finally:
        gc.enable()
    assert max(counts) <= 3  # PyTorch's lazy imports can keep the first ones.


@pytest.mark.parametrize("processes", [1, 2])
def test_a_failed_client_drops_out_and_a_broken_script_raises(processes: int, capfd: Any) -> None:
    run = simulate(shift, {"a": 2, "b": "Alice", "c": "nan"}, rounds=2, processes=processes, client_logs=True)
    assert run.weights()["x"] == 4
    assert "2 dropouts, 2 rejected" in str(run)
    assert capfd.readouterr().err.count("client b failed") == 1
    assert "Alice" not in (run.folder / "events/server.jsonl").read_text()
    assert '"own":1' in (run.folder / "clients/1/events.jsonl").read_text()
    with pytest.raises(TrainError, match=r"client \d+ failed in round 1: ValueError.*Alice"):
        simulate(shift, lambda _: "Alice", clients=5000, rounds=1000, processes=processes)
    with pytest.raises(ModelError, match="prepare"):
        simulate(lambda worker: None, processes=processes)


def test_a_script_gets_its_files_and_arguments_and_leaves_the_caller_unchanged() -> None:
    Path("script.py").write_text(
        "import sys, pathlib, torch\n"
        "def train(worker):\n"
        "    model = worker.prepare(torch.nn.ParameterDict({'x': torch.zeros(())}))\n"
        "    model.x.data += int(pathlib.Path(worker.data).read_text()) * int(sys.argv[1])\n"
    )
    Path("lima.csv").write_text("1")
    Path("oslo.csv").write_text("3")

    def state() -> Any:
        return sys.argv[:], sys.path[:], id(sys.modules["__main__"]), torch.get_rng_state().tolist()

    before = state()
    run = simulate(resume=simulate("script.py", "*.csv", argv=["10"], rounds=1).folder, rounds=2)
    assert run.model("oslo").x == 40
    assert state() == before
    listed = simulate("script.py", ["lima.csv", "oslo.csv"], argv=["10"], rounds=1)
    assert simulate(resume=listed.folder, rounds=2).model().x == 40


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"dropout": 1.5}, "from 0 to 1"),
        ({"client_s": float("nan")}, "client_s"),
        ({"proceses": 2}, "processes"),
        ({"processes": 2, "threads": 2}, "conflicts"),
        ({"data": [1, 2], "clients": 3}, "2 entries"),
        ({"data": []}, "empty"),
        ({"data": torch.zeros(9)}, "one entry for each client"),
        ({"data": "*.csv"}, "no file matches"),
        ({"resume": "."}, "federated simulation"),
    ],
)
def test_bad_input_leaves_no_folder(given: dict[str, Any], message: str) -> None:
    with pytest.raises((JobError, DataError), match=message):
        simulate(shift, **given)
    assert not Path("runs").exists()


def test_progress_show_and_export(capsys: Any) -> None:
    run = simulate(shift, clients=20, rounds=2, progress=True, clip_norm=1, noise_multiplier=1, sampling="poisson")
    first, second = (line for line in capsys.readouterr().err.splitlines() if line.startswith("round"))
    assert "ε 4.729" in first
    assert "ε 7.077" in second
    assert cli.show(str(run.folder), json_=True) == 0
    assert json.loads(capsys.readouterr().out)["epsilon"] == run.epsilon
    assert cli.show(str(run.folder)) == 0
    assert "ε 7.077" in capsys.readouterr().out
    assert (run.folder / "run.png").read_bytes().startswith(b"\x89PNG")
    assert cli.export(str(run.folder), "out.safetensors") == 0
    assert load_file("out.safetensors") == run.weights()


def test_the_example_federation_beats_each_site_alone() -> None:
    from examples import federated

    scores = federated.main(rounds=8)
    assert scores["federated"] > max(score for name, score in scores.items() if "alone" in name)
