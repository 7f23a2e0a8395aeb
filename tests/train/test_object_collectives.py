"""PyTorch's own object collectives work on the process group that a library's loop gets, and pickle nothing."""

import pytest
import torch
import torch.distributed as dist

import paceline
from paceline.errors import ScriptError
from paceline.train.lockstep.steps import Lockstep


def train(worker):
    model = torch.nn.Linear(1, 1)
    lockstep = Lockstep(worker)
    lockstep.provide_process_group()
    worker.prepare(model, torch.optim.SGD(model.parameters()))

    gathered = [None, None]
    dist.all_gather_object(gathered, {"rank": worker.rank})
    assert gathered == [{"rank": 0}, {"rank": 1}]

    names = [f"worker {worker.rank}"]
    dist.broadcast_object_list(names, src=1)
    assert names == ["worker 1"]

    on_first = None if worker.rank else [None, None]
    dist.gather_object(worker.rank, on_first, dst=0)
    assert on_first == (None if worker.rank else [0, 1])

    with pytest.raises(ScriptError, match="an object"):
        dist.all_gather_object(gathered, object())


def test_two_workers_exchange_objects(tmp_path):
    paceline.launch(train, workers=2, runs=tmp_path)  # It raises if an assertion in a worker fails.
