"""Machines measure the work that each of them repeats, and suggest the command that divides it."""

import shlex
import time

import pytest
import torch
from msgspec.structs import replace

from paceline import job as jobs
from paceline.machines.choice import repeated_work
from paceline.machines.choice.repeated_work import RepeatedWork, Sample, advice, workers_gain
from paceline.machines.model import MachinesModel
from tests.machines.test_real_steps import accumulated
from tests.support.ranks import run_ranks
from tests.support.terminals import execute

HOUR_S = 3600.0
JOB = jobs.job(machines=2, listen="0.0.0.0:7000", offer_project=True, command=["trl", "grpo"])


def measure(settings, rows=4, encoder="unprepared"):
    """Return the leader's events. A layer takes an hour for each row on their clock, so real time does not matter."""
    job = jobs.job(JOB, **settings)

    def rank(mesh):
        linear = torch.nn.functional.linear
        computed = []

        def counting_linear(inputs, *weights):
            computed.append(0 if inputs.is_meta else len(inputs))
            return linear(inputs, *weights)

        torch.nn.functional.linear = counting_linear
        repeated_work.read_clock = lambda _: time.perf_counter() + HOUR_S * sum(computed)
        torch.manual_seed(0)
        frozen = torch.nn.Identity() if encoder == "none" else torch.nn.Linear(4, 4).requires_grad_(False)
        model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
        mesh.parallel = job.parallel
        split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
        if encoder == "prepared":
            split.adaptive.frozen.add(frozen)
        events = []
        work = RepeatedWork(split.shared, split.adaptive, job, True, lambda **fields: events.append(fields))
        for step in range(11):
            if step == 9:  # An evaluation is no part of a usual step.
                frozen(torch.randn(100, 4))
            for _ in range(2):
                model(frozen(torch.randn(rows, 4))).square().mean().backward()
            split.finish_gradients()
            model.zero_grad()
            work.after_step()
        return events

    return run_ranks({"pipeline": 2}, rank, links=True)[0]


@pytest.mark.parametrize(
    ("settings", "rows", "encoder", "hours"),
    [
        ({"shares": [1, 1]}, 4, "unprepared", 8),
        ({"turns": [1, 1]}, 4, "unprepared", 8),
        ({"pipeline": 2}, 4, "unprepared", 8),
        ({"shares": [1, 1]}, 4, "prepared", 0),
        ({"shares": [1, 1]}, 1, "none", 4),
        ({"turns": [1, 1]}, 1, "none", 0),
    ],
)
def test_only_unshared_calls_count_as_repeated(settings, rows, encoder, hours):
    _, last = measure(settings, rows, encoder)
    assert round(last["repeated_s"] / HOUR_S) == hours
    assert bool(last["lines"]) == bool(hours)


def test_the_advice_has_the_share_the_command_and_the_batch_size():
    finding, command, batch = advice(Sample(2.0, 1.2), JOB, is_alone=False, can_gain=True)
    assert "repeats 60% of a step" in finding
    assert command.endswith(": paceline run --workers 2 --listen 0.0.0.0:7000 --offer-project -- trl grpo")
    assert "batch size or gradient accumulation by 2" in batch
    assert advice(Sample(2.0, 1.2), JOB, is_alone=True, can_gain=True)[1:] == [command, batch]
    assert advice(Sample(2.0, 1.2), JOB, is_alone=False, can_gain=False) == [finding]


@pytest.mark.parametrize("sample", [Sample(2.0, 0.4), Sample(0.01, 0.009)])
def test_little_repeated_work_gets_no_advice(sample):
    assert not advice(sample, JOB, is_alone=False, can_gain=True)


def test_workers_are_not_suggested_beside_a_slow_machine_or_link():
    profile = accumulated(1, [1, 1])
    distant = replace(profile, machines=[replace(each, latency_s=10.0) for each in profile.machines])
    assert workers_gain(profile, 10.0, sums_gradients=False)
    assert workers_gain(distant, 10.0, sums_gradients=True)
    assert not workers_gain(distant, 10.0, sums_gradients=False)
    assert not workers_gain(accumulated(1, [1, 5]), 10.0, sums_gradients=True)


PROGRAM = """
import sys, time
import torch
import paceline
from paceline.machines.choice import repeated_work

encoded = []
repeated_work.read_clock = lambda _: time.perf_counter() + 3600 * len(encoded)
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.randn(48, 4), int(sys.argv[1]))
worker = paceline.join()
model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for batch in loader:
    encoded += batch
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
weights = model.state_dict()
if worker.rank == worker.process_rank == 0:
    torch.save((weights, len(encoded)), f"{sys.argv[1]}.pt")
"""


@pytest.mark.timeout(600)
def test_a_run_gives_the_command_early_and_at_its_end_and_that_halves_the_work(tmp_path):
    (tmp_path / "my loop.py").write_text(PROGRAM)
    said = execute(tmp_path, "paceline run --machines 2 --shares 1,1 -- python 'my loop.py' 4")
    command = shlex.join(["paceline", "run", "--workers", "2", "--", "python", "my loop.py"])
    for part in said.partition("Trained 12 steps")[::2]:
        assert part.count("Every machine repeats 100% of a step") == 1
        assert f"{command} 4\n" in part
    execute(tmp_path, f"{command} 2")
    weights, rows = torch.load(tmp_path / "4.pt")
    torch.testing.assert_close(torch.load(tmp_path / "2.pt"), (weights, rows // 2))
