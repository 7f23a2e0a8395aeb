"""Every rank of a pipeline reads the same buffers, whichever stage computes them."""

import copy
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim import swa_utils
from torch.utils.data import DataLoader

import paceline
from paceline.errors import ScriptError


def fit(worker=None):
    """Return the buffers as the script sees them after a forward pass, after the steps, and after `update_bn`."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(4)))
    data, seen, buffers = torch.randn(24, 4), [], list(model.buffers())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(data, 8 // worker.data_world if worker else 8)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for batch in loader:
        model(batch).sin().mean().backward()
        seen.append(copy.deepcopy(buffers))
        optimizer.step()
        optimizer.zero_grad()
    after_steps = copy.deepcopy(dict(model.named_buffers()))
    swa_utils.update_bn(DataLoader(data, 12), model)
    return {"after each pass": seen, "after the steps": after_steps, "after update_bn": dict(model.named_buffers())}


def train(worker):
    torch.save(fit(worker), Path(worker.args["folder"], f"{worker.rank}-{worker.process_rank}.pt"))


def seen_by_ranks(folder, **job):
    paceline.launch(train, runs=str(folder / "runs"), args={"folder": str(folder)}, threads=1, **job)
    return [torch.load(path) for path in sorted(folder.glob("*.pt"))]


@pytest.mark.parametrize("split", [{"pipeline": 2}, {"machines": 2, "pipeline": 2}], ids=str)
def test_batch_norm_statistics_equal_one_process_on_all_stages(tmp_path, split):
    found = seen_by_ranks(tmp_path, workers=1, parallel={"micro_batches": 1, "pipeline": 2}, **split)
    assert len(found) == 2
    for each in found:
        torch.testing.assert_close(each, fit())


def test_all_stages_get_the_average_over_workers(tmp_path):
    first, *others = seen_by_ranks(tmp_path, workers=2, parallel={"micro_batches": 1, "pipeline": 2})
    assert len(others) == 3
    for each in others:
        torch.testing.assert_close(each["after the steps"], first["after the steps"])


def count_examples(worker):
    """The last batch has one example, so the second fsdp rank gets a filler."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model.register_buffer("seen", torch.zeros(()))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.ones(9, 4), 4))
    for batch in loader:
        model(batch).mean().backward()
        own = None if worker.is_filler and worker.args["skips_fillers"] else len(batch)
        model.seen += sum(each or 0 for each in worker.all_gather("examples", own, per_rank=True).values())
        optimizer.step()
    assert not worker.is_filler


def test_a_gathered_count_is_exact_without_fillers_and_reported_with_them(tmp_path):
    job = {"workers": 1, "fsdp": 2, "threads": 1, "on_mismatch": "stop", "runs": str(tmp_path)}
    assert paceline.launch(count_examples, args={"skips_fillers": True}, **job).weights()["seen"] == 9
    with pytest.raises(ScriptError, match=r"pass None if worker\.is_filler"):
        paceline.launch(count_examples, args={"skips_fillers": False}, **job)
