"""After a failed check, a whole run returns to its last right checkpoint, or stops with only right ones."""

import os
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.errors import CheckFailed
from paceline.protocol.findings import Precaution, Verdict
from paceline.store.checkpoints import checkpoint_folder, failed_checks
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from tests.support.warm_python import WarmPython

STEPS, LATE_STEP = 12, 9
SETTINGS = {"machines": 2, "threads": 1, "progress": False, "name": "run", "save_every": 2}


class Peak(nn.Linear):
    """It rescales itself when a large input arrives, which first happens in `LATE_STEP`."""

    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("scale", torch.ones(()))

    def forward(self, x):
        if x.abs().max() > 100:
            self.scale *= 0.5
        return super().forward(x.tanh()) * self.scale


class Centre(nn.Linear):
    """It mixes the rows in its backward pass, once a tensor that no check reads is set."""

    strength = torch.zeros(())

    def forward(self, x):
        output = super().forward(x.tanh())
        return _Centring.apply(output)


class _Centring(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: gradient - Centre.strength * gradient.mean(0))


def fit(prepare, fault):
    torch.manual_seed(0)
    model = nn.Sequential(Peak() if fault == "buffer" else Centre(4, 4), nn.Linear(4, 4), nn.Linear(4, 4)).double()
    data = torch.randn(STEPS, 16, 5).double()
    data[:, :, 4] = torch.arange(STEPS)[:, None]
    data[LATE_STEP, :, 0] = 1000
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model, optimizer, loader = prepare(model, optimizer, DataLoader(data.flatten(0, 1), 16))
    for batch in loader:
        Centre.strength.fill_(batch[0, 4] >= STEPS - 1)
        for rows in batch[:, :4].chunk(4 if fault == "buffer" else 1):
            model(rows).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def train(worker):
    fit(worker.prepare, worker.args["fault"])


def assert_like_one_process(weights, fault):
    expected = fit(lambda *things: things, fault).state_dict()
    torch.testing.assert_close(dict(weights), dict(expected), rtol=0, atol=1e-10)


def restarts(folder):
    return list(replay(folder / "events" / "launcher.jsonl", ev.Again))


@pytest.mark.parametrize(
    ("way", "precaution"),
    [({"turns": [1, 1]}, Precaution.NO_SHORTCUTS), ({"pipeline": 2}, Precaution.WHOLE_BATCHES)],
    ids=["turns", "pipeline"],
)
def test_a_late_side_effect_repeats_only_the_steps_since_a_checkpoint(tmp_path, way, precaution):
    run = paceline.launch(train, args={"fault": "buffer"}, runs=tmp_path, **SETTINGS, **way)
    assert_like_one_process(run.weights(), "buffer")
    (restart,) = restarts(run.folder)
    assert restart.how.startswith("from checkpoint")
    assert failed_checks.precautions(run.folder) == [precaution]


def test_a_run_that_may_not_restart_stops_and_its_resume_is_right(tmp_path):
    settings = {"args": {"fault": "buffer"}, "runs": tmp_path, "turns": [1, 1], "on_failure": "stop", **SETTINGS}
    with pytest.raises(CheckFailed, match=r"has begun to have side effects.*--resume"):
        paceline.launch(train, **settings)
    assert not (tmp_path / "run" / "model.safetensors").exists()
    assert_like_one_process(paceline.launch(train, resume=tmp_path / "run", **settings).weights(), "buffer")


def test_a_stop_keeps_no_suspect_checkpoint(tmp_path):
    with pytest.raises(CheckFailed, match="an audit found that"):
        paceline.launch(train, args={"fault": "rows"}, runs=tmp_path, shares=[1, 1], on_failure="stop", **SETTINGS)
    folder = tmp_path / "run"
    assert not checkpoint_folder.any_saved(folder)
    assert not (folder / "model.safetensors").exists()
    assert list((folder / failed_checks.SUSPECT).glob("*/*/*.json"))


PROGRAM = """
import time, torch, paceline
from tests.machines.test_returning import fit

worker = paceline.join()
state = fit(worker.prepare, "rows").state_dict()
if worker.process_rank == 0:
    torch.save(state, f"model-{time.time_ns()}.pt")
"""


def test_a_program_saves_only_the_model_that_has_passed(tmp_path):
    run_program(tmp_path, PROGRAM)
    (saved,) = tmp_path.glob("model-*.pt")
    assert_like_one_process(torch.load(saved), "rows")


OWN_FILES = """
import os, torch, paceline
from tests.machines.test_returning import fit

worker = paceline.join()


def prepare(model, optimizer, loader):
    if os.path.exists("last.pt"):
        model.load_state_dict(torch.load("last.pt"))
    marked = {name: 2 * each for name, each in model.state_dict().items()}
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    return model, optimizer, saving(marked, loader)


def saving(marked, loader):
    for batch in loader:
        if worker.process_rank == 0 and batch[0, 4] == 1:
            torch.save(marked, "last.pt")
        yield batch


state = fit(prepare, "rows").state_dict()
if worker.process_rank == 0:
    torch.save(state, "model.pt")
"""


def run_program(folder, text):
    command = ["-m", "paceline", "run", "--machines", "2", "--shares", "1,1", "--threads", "1", "--name", "run"]
    (folder / "train.py").write_text(text)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    with WarmPython([*command, "--", sys.executable, "train.py"], cwd=folder, env=environment) as process:
        _, errors = process.communicate(timeout=240)
        assert process.returncode == 0, errors
    assert len(restarts(folder / "runs" / "run")) == 1


def test_a_program_does_not_continue_from_its_own_suspect_file(tmp_path):
    run_program(tmp_path, OWN_FILES)
    assert_like_one_process(torch.load(tmp_path / "model.pt"), "rows")


def test_a_check_without_a_recorded_verdict_leaves_no_weights(tmp_path):
    (tmp_path / "model.safetensors").touch()
    assert not failed_checks.remove_suspects(tmp_path)
    assert (tmp_path / "model.safetensors").exists()
    assert not failed_checks.remove_suspects(tmp_path, has_check_failed=True)
    assert not (tmp_path / "model.safetensors").exists()


def test_a_verdict_removes_suspects_once_and_its_precaution_stays(tmp_path):
    failed_checks.record(tmp_path, Verdict("a cause", 3, Precaution.ALONE))
    assert [failed_checks.remove_suspects(tmp_path) for _ in range(2)] == [True, False]
    assert failed_checks.precautions(tmp_path) == [Precaution.ALONE]
