"""The script's own saving and loading on a split worker."""

from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from tests.split.worker import scripts


def restores_the_first_step(worker):
    model, optimizer, scheduler = scripts.build()
    loader = DataLoader(torch.utils.data.Subset(scripts.dataset(), range(16)), scripts.BATCH // worker.data_world)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    path = Path(worker.args["folder"], "best.pt")
    for number, batch in enumerate(loader):
        scripts.step(worker, model, optimizer, scheduler, batch)
        if worker.rank == 0 and number == 0:
            torch.save(model.state_dict(), path)
    if worker.rank == 0:
        model.load_state_dict(torch.load(path, mmap=True))


@pytest.mark.parametrize(("parallel", "workers"), [("fsdp=2", 2), ("pipeline=2", 1)])
def test_worker_zero_saves_and_restores_the_whole_model(tmp_path, parallel, workers):
    run = scripts.launch(restores_the_first_step, tmp_path, parallel, workers=workers)
    expected, _ = scripts.one_process([scripts.dataset()[: scripts.BATCH]])
    scripts.assert_weights(torch.load(tmp_path / "best.pt"), expected)
    scripts.assert_weights(run.weights(), expected)
