"""Launched split workers train, log, evaluate and save what one process would."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import paceline
from tests.split.worker import scripts


def train(worker: paceline.Worker) -> None:
    before = torch.rand(()).item()
    loader = DataLoader(scripts.dataset(), scripts.BATCH // worker.data_world // worker.job.accumulate)
    model, optimizer, scheduler, loader = worker.prepare(*scripts.build(), loader)
    after, length = torch.rand(()).item(), len(loader)
    for _ in worker.epochs(scripts.EPOCHS):
        for batch in loader:
            with worker.accumulate():
                scripts.step(worker, model, optimizer, scheduler, batch)
    if worker.rank == 0:
        with worker.evaluate():
            worker.log(examples=sum(len(x) for x, _ in loader), final=scripts.loss_of(model, scripts.dataset()[:]))
        worker.save(Path(worker.args["folder"], "saved.safetensors"))
    if worker.process_rank == worker.job.parallel.ranks - 1:
        worker.log(alone=7)
    gathered = [worker.all_gather("workers", worker.rank), worker.all_gather("seeds", worker.seed, per_rank=True)]
    common = [before, length, worker.version, gathered, len(worker.without_gradient())]
    scripts.record(worker, common=common, own=[worker.data_rank, after])


@pytest.mark.parametrize(
    ("parallel", "accumulate"),
    [
        ("fsdp=2", 1),
        ("pipeline=2", 1),
        ("tensor=2", 1),
        ("fsdp=2,pipeline=2", 1),
        ("fsdp=2,tensor=2", 2),
        ("pipeline=2,tensor=2", 2),
    ],
)
def test_twenty_steps_equal_one_process(tmp_path: Path, parallel: str, accumulate: int) -> None:
    run = scripts.launch(train, tmp_path, f"{parallel},micro_batches=2", accumulate=accumulate, args={"backward": True})
    model, expected = scripts.one_process()
    scripts.assert_weights(run.weights(), model)
    scripts.assert_weights(load_file(tmp_path / "saved.safetensors"), model)

    assert run.metrics["examples"] == scripts.EPOCHS * scripts.EXAMPLES  # the batches are weighted by tokens
    *steps, evaluated, alone = scripts.logs(run)
    final = scripts.loss_of(model, scripts.dataset()[:]).item()
    assert (evaluated, alone) == (pytest.approx({"examples": scripts.EXAMPLES, "final": final}), {"alone": 7})
    if accumulate == 1:
        assert steps == [pytest.approx(values, rel=1e-9) for values in expected]

    ranks, fsdp = scripts.records(tmp_path), run.job.parallel.fsdp
    gathered = [{"0": 0}, {str(index): run.job.seed + index for index in range(fsdp)}]
    common = [ranks[0]["common"][0], 4 * accumulate + 1, 20, gathered, len(list(model.parameters()))]
    assert [rank["common"] for rank in ranks] == [common] * run.job.parallel.ranks
    assert len({tuple(rank["own"]) for rank in ranks}) == len({rank["own"][1] for rank in ranks}) == fsdp


def test_two_split_workers_equal_one_process(tmp_path: Path) -> None:
    run = scripts.launch(train, tmp_path, "fsdp=2", workers=2)
    scripts.assert_weights(run.weights(), scripts.one_process()[0])
    assert [rank["own"][0] for rank in scripts.records(tmp_path)] == [0, 2, 1, 3]
