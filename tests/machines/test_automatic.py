"""Machines that choose their way train like one process, and one that they leave out does no harm."""

import json
import os
import re
import signal
import time

import pytest
import torch
from torch import nn

import paceline
from paceline import cli
from paceline.cli.training import show_run
from paceline.machines.choice import real_steps
from paceline.machines.choice.ways import Way
from tests.machines import script, tour
from tests.machines.pool import Pool, assert_speaks_only_of_machines, assert_weights, launch
from tests.support.deployment import wait_for


@pytest.fixture(scope="module")
def alone():
    return script.train().state_dict()


def arrangements(folder):
    events = map(json.loads, (folder / "events" / "worker-0.jsonl").read_text().splitlines())
    return [event for event in events if event["kind"] == "arrangement"]


def test_three_shares_of_a_mean_over_padded_tokens_equal_one_process(tmp_path, alone):
    assert_weights(launch(tmp_path, machines=3, shares=[4, 1, 3]).weights(), alone, 1e-10)


def test_joined_machines_leave_one_by_one_and_an_idle_one_may_die(tmp_path, alone):
    with Pool(tmp_path, holds=[7]) as pool:
        pool.serve({"tour": "SHRINKING"}, machines=3, automatic=True, save_every=3)
        processes = {disk: pool.join(disk) for disk in "abc"}
        wait_for((tmp_path / "at-7-2").exists)
        wait_for(lambda: any("machine 1 is idle" in pool.output(disk) for disk in processes))
        (first_idle,) = (disk for disk in processes if "machine 1 is idle" in pool.output(disk))
        processes.pop(first_idle).kill()
        pool.release(7)
        assert_weights(pool.serving.wait().weights(), alone, 1e-10)
        assert [process.wait(60) for process in processes.values()] == [0, 0]
    assert [event["way"] for event in arrangements(pool.folder) if "choosing_s" in event] == [
        "machines 0, 1 and 2 with 1, 2 and 1 rows of each batch",
        "a pipeline of machines 0, 1 and 2, cut at blocks 1 and 3, in 4 micro-batches",
        "a pipeline of machines 0 and 2, cut at block 2, in 2 micro-batches, with recomputation",
        "machines 0 and 2 with 1 and 1 rows of each batch",
        "machine 0 alone",
    ]


def test_an_idle_machine_returns_when_the_leader_is_replaced(tmp_path, alone):
    with Pool(tmp_path, holds=[4, 7]) as pool:
        pool.serve({"tour": "ALONE"}, automatic=True, save_every=3)
        processes = {disk: pool.join(disk) for disk in "ab"}
        pool.release_when_saved(4)
        (leader,) = pool.wait_at(7, machines=1)
        wait_for(lambda: pool.saved_steps(is_complete=False) == 6)
        (disk,) = (disk for disk, process in processes.items() if process.pid == leader)
        os.kill(leader, signal.SIGKILL)
        pool.release(7)
        processes[disk] = pool.join(disk)
        assert_weights(pool.serving.wait().weights(), alone, 1e-10)
        assert [process.wait(60) for process in processes.values()] == [0, 0]


def test_an_idle_machine_returns_after_sigterm_on_the_leader(tmp_path, alone):
    with Pool(tmp_path, holds=[7]) as pool:
        pool.serve({"tour": "ALONE"}, automatic=True, save_every=3)
        processes = {disk: pool.join(disk) for disk in "ab"}
        (leader,) = pool.wait_at(7, machines=1)
        leading, idle = sorted(processes, key=lambda disk: processes[disk].pid != leader)
        (tmp_path / "slow").touch()
        processes[leading].terminate()
        pool.release(7)
        assert processes[leading].wait(60) == 75
        (tmp_path / "slow").unlink()
        processes[leading] = pool.join(leading)
        assert_weights(pool.serving.wait().weights(), alone, 1e-10)
        assert processes[idle].wait(60) == 0


@pytest.mark.parametrize("restarts", [False, True])
def test_a_preempted_idle_machine_joins_again_without_disturbing_the_run(tmp_path, alone, restarts):
    with Pool(tmp_path, holds=[4, 7]) as pool:
        pool.serve({"tour": "ALONE"}, automatic=True, save_every=3)
        processes = {disk: pool.join(disk) for disk in "ab"}
        pool.release_when_saved(4)
        (leader,) = pool.wait_at(7, machines=1)
        leading, idle = sorted(processes, key=lambda disk: processes[disk].pid != leader)
        wait_for(lambda: "machine 1 is idle" in pool.output(idle) and pool.saved_steps(is_complete=False) == 6)
        processes[idle].terminate()
        assert processes[idle].wait(60) == 75
        processes[idle] = pool.join(idle)
        wait_for(lambda: "this machine is idle" in pool.output(idle))
        if restarts:
            os.kill(leader, signal.SIGKILL)
            processes[leading] = pool.join(leading)
        pool.release(7)
        assert_weights(pool.serving.wait().weights(), alone, 1e-10)
        assert [process.wait(60) for process in processes.values()] == [0, 0]
        assert pool.output(leading).count("as machine 0") == 1 or restarts


class Sleeping(nn.Linear):
    row_s = 0.0

    def forward(self, x):
        time.sleep(self.row_s * len(x))
        return super().forward(x)


def train_sleeping(worker=None):
    torch.manual_seed(0)
    has_norm = worker is None or worker.args.get("norm")
    model = nn.Sequential(Sleeping(4, 4), nn.BatchNorm1d(4) if has_norm else nn.Tanh(), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(torch.randn(8 * 16, 4), 16)
    if worker is not None:
        Sleeping.row_s = 0.0 if has_norm else 0.04 * (1 + 2 * worker.process_rank)
        real_steps.can_start = lambda _: not has_norm  # Only a trial looks at the buffers.
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def test_the_faster_machine_gets_more_rows_and_the_choice_is_printed(tmp_path, capfd):
    run = paceline.launch(train_sleeping, machines=2, threads=1, runs=tmp_path)
    chosen, measured = arrangements(run.folder)[:2]
    fast, slow = map(int, chosen["flags"].removeprefix("--machines 2 --shares ").split(","))
    assert fast + slow == 16
    assert fast > slow
    assert measured["measured_s"] >= max(fast, 3 * slow) * 0.04
    show_run(run, as_json=False)
    closing, live = capfd.readouterr()
    assert f"divide each batch, and compute {fast} and {slow} of its rows" in live
    assert re.fullmatch(
        r"Trained 8 steps .*\nA step took .*\n(The most time.*\n)?"
        r"The model is in \S+-machines/model.safetensors\n",
        closing,
    )
    assert_speaks_only_of_machines(live, closing)
    assert cli.run(["show", str(run.folder)]) == 0
    shown = capfd.readouterr().out
    for text in "machine 0 alone", "a pipeline of machines 0 and 1", "predicted for", "--machines 2 --shares":
        assert text in shown
        assert text not in live


def test_batch_norm_keeps_its_whole_batch_and_is_explained(tmp_path):
    run = paceline.launch(train_sleeping, machines=2, threads=1, runs=tmp_path, progress=False, args={"norm": True})
    assert_weights(run.weights(), train_sleeping().state_dict(), 1e-6)
    candidates = "".join(arrangements(run.folder)[0]["candidates"])
    assert "because the forward pass updates the buffer 1.running_mean, as batch norm" in candidates


class Changing(nn.Module):
    """It gains a second mean at its third call, and mixes examples from its fifth."""

    def __init__(self):
        super().__init__()
        self.layers, self.calls = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3)), 0

    def forward(self, x, y):
        self.calls += 1
        logits = self.layers(x)
        loss = nn.functional.cross_entropy(logits + logits.flip(0) if self.calls >= 5 else logits, y)
        return loss + 0.1 * logits.square().mean() if self.calls >= 3 else loss


def train_changing(worker=None):
    torch.manual_seed(0)
    model, data = Changing().double(), list(zip(torch.randn(7, 8, 4).double(), torch.randint(3, (7, 8)), strict=True))
    data[3][1][:5] = -100
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    if worker is not None:
        tour.follow([Way("divided", (0, 1), shares=(5, 3))], reviews=False)
        model, optimizer = worker.prepare(model, optimizer)
    for x, y in data:
        model(x, y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def test_a_model_that_starts_to_mix_examples_keeps_its_body_divided(tmp_path):
    run = paceline.launch(train_changing, machines=2, threads=1, runs=tmp_path, progress=False)
    assert_weights(run.weights(), train_changing().state_dict(), 1e-12)
    ways = [(event["step"], event["flags"]) for event in arrangements(run.folder) if "choosing_s" in event]
    assert ways == [(0, "--machines 2 --shares 5,3")]
