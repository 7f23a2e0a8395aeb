"""Custom optimizers step on the machines, in every way, and give the result of one process."""

import json
import re
from unittest import mock

import pytest
import torch

import paceline
from paceline.costs.units import Bytes
from paceline.errors import OptimizerError, WorkerLost
from tests.machines import optimizer_script, script
from tests.machines.pool import assert_weights

TARGET = "tests.machines.optimizer_script:train"
PER_TENSOR = ["schedule-free", "history", "lookahead", "adamw"]
COUPLED = ["prodigy", "noisy"]


def launch(folder, args, **settings):
    return paceline.launch(TARGET, runs=folder, name="run", threads=1, progress=False, args=args, **settings)


def one_process(names):
    return optimizer_script.train(optimizers=names).state_dict()


def events(run, kind):
    lines = (run.folder / "events" / "worker-0.jsonl").read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def test_state_follows_the_weights_through_every_way(tmp_path, capfd):
    run = launch(tmp_path, {"optimizers": PER_TENSOR, "tour": "EVERY_WAY", "reloads": True}, machines=2)
    assert_weights(run.weights(), one_process(PER_TENSOR), 1e-10)
    assert sum("pipeline" in event["way"] for event in events(run, "arrangement") if "choosing_s" in event) == 1
    assert events(run, "step")[-1]["bytes_out"] < sum(each.nbytes for each in run.weights().values()) / 4
    assert not re.search("Each step sends|was not given", capfd.readouterr().err)


def test_an_optimizer_that_couples_tensors_rules_out_a_pipeline_that_is_not_needed(tmp_path):
    run = launch(tmp_path, {"optimizers": COUPLED, "tour": "EVERY_WAY"}, machines=2)
    assert_weights(run.weights(), one_process(COUPLED), 1e-10)
    ways = [event["way"] for event in events(run, "arrangement")]
    assert "rows of each batch" in ways[0]
    assert not any("pipeline" in way for way in ways)


@pytest.mark.parametrize("way", [{"turns": [1, 1]}, {"cuts": [2]}], ids=str)
def test_the_leaders_edits_of_the_state_count_on_every_machine(tmp_path, way):
    args = {"optimizers": ["momentum"], "edits": True}
    assert_weights(
        launch(tmp_path, args, machines=2, **way).weights(), optimizer_script.train(**args).state_dict(), 1e-10
    )


def kill(folder, names, on_servers=False, **settings):
    (flag := folder / "kill").touch()
    args = {"optimizers": names, "kill_at": 8 * len(names), "flag": str(flag)}
    with pytest.raises(WorkerLost):
        launch(folder, args | {"on_servers": on_servers}, save_every=7 * len(names), **settings)
    flag.unlink()
    return folder / "run", args


def test_a_pipeline_resumes_to_the_same_bits_and_says_what_a_coupling_costs(tmp_path, capfd):
    names, split = [*PER_TENSOR, *COUPLED, "clipping"], {"machines": 2, "pipeline": 2, "cuts": [2]}
    whole = launch(tmp_path / "whole", {"optimizers": names}, **split).weights()
    assert_weights(whole, one_process(names), 1e-10)
    said = [line for line in capfd.readouterr().err.splitlines() if "Each step sends" in line]
    assert [re.search("Prodigy|Noisy|Clipping|$", line)[0] for line in said] == ["Prodigy", "Noisy", "Clipping"]
    folder, _ = kill(tmp_path, names, **split)
    assert_weights(paceline.launch(TARGET, resume=folder, progress=False).weights(), whole)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"machines": 2, "shares": [1, 1]}, {"machines": 1, "parallel": "none"}),
        ({"workers": 1}, {"parallel": {"pipeline": 2}}),
    ],
)
def test_a_checkpoint_resumes_under_another_split(tmp_path, before, after):
    names = [*PER_TENSOR[:3], "prodigy"]
    folder, _ = kill(tmp_path, names, **before)
    assert_weights(paceline.launch(TARGET, resume=folder, progress=False, **after).weights(), one_process(names), 1e-10)


def test_machines_resume_a_checkpoint_of_a_server_that_has_stepped(tmp_path, capfd):
    folder, args = kill(tmp_path, ["momentum"], on_servers=True, machines=2, pipeline=2)
    nbytes = sum(
        each.nbytes for each in optimizer_script.train(optimizers=["momentum"]).parameters() if each.requires_grad
    )
    assert f"Each step sends them {Bytes(nbytes)} of gradients" in capfd.readouterr().err
    run = paceline.launch(TARGET, resume=folder, progress=False, args=args | {"on_servers": False})
    assert_weights(run.weights(), one_process(["momentum"]), 1e-10)
    assert "servers hold the model" not in capfd.readouterr().err


def step_with_sam(worker):
    from pytorch_optimizer import SAM

    model = script.Model()
    model, optimizer = worker.prepare(model, SAM(model.parameters(), torch.optim.SGD, lr=0.1))
    model(torch.ones(4, 8, dtype=torch.long)).loss.backward()
    optimizer.first_step()


def test_a_method_that_reads_gradients_is_refused(tmp_path):
    with pytest.raises(OptimizerError, match=r"SAM.first_step"):
        paceline.launch(step_with_sam, runs=tmp_path, threads=1, progress=False, machines=2, shares=[1, 1])


def train_without_memory(worker):
    with mock.patch("paceline.split.exchange.optimizer_placement.free_bytes", return_value=1000):
        optimizer_script.train(worker)


def test_stages_that_cannot_hold_a_coupled_optimizer_refuse_it(tmp_path):
    settings = {"runs": tmp_path, "threads": 1, "progress": False, "machines": 2, "pipeline": 2}
    with pytest.raises(OptimizerError, match=r"Prodigy .* the stages lack the memory to step all weights"):
        paceline.launch(train_without_memory, args={"optimizers": ["prodigy"]}, **settings)
