"""A failed worker's own rows are trained by its replacement, or the run says that they were not."""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.client.interrupts import Interrupts
from paceline.errors import ResumeError, Suspended, WorkerLost
from paceline.run.launcher.joined_worker import acquire_slot
from paceline.run.session.worker_session import run_worker
from tests.support.models import wait_for
from tests.support.raw_events import stream

ROWS = ([0, 1, 2, 3, 4], [5, 6, 7, 8])
EPOCHS = 3


def train(worker: Any) -> None:
    folder = Path(worker.job.runs)

    def die_at(point: str) -> None:
        if worker.rank == 1 and point in worker.args["deaths"] and not (folder / point).exists():
            (folder / point).touch()
            os.kill(os.getpid(), signal.SIGKILL)

    model = torch.nn.Linear(9, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    model, optimizer, rows = worker.prepare(
        model, torch.optim.SGD(model.parameters(), lr=1.0), list(torch.eye(9)[ROWS[worker.rank]].split(1)), shard=False
    )
    for epoch in (range if worker.args.get("range") else worker.epochs)(EPOCHS):
        die_at(f"top {epoch}")
        for x in rows:
            die_at(point := f"{epoch} {x.argmax()}")
            optimizer.zero_grad()
            (-model(x).sum()).backward()
            optimizer.step()
            with (folder / "trained").open("a") as file:
                file.write(point + "\n")
        die_at(f"end {epoch}")


@pytest.mark.parametrize(
    ("settings", "args"),
    [
        ({"when": "asp"}, {"deaths": ["top 0", "end 0", "2 6"]}),
        ({}, {"deaths": ["0 6", "top 2"], "range": True}),
        ({"via": "allreduce"}, {"deaths": ["1 6", "end 2"]}),
        ({"via": "gossip:ring"}, {"deaths": ["1 6"]}),
        ({"via": "shared"}, {"deaths": ["1 6"]}),
        ({"every": 2}, {"deaths": ["1 5"]}),
    ],
)
def test_the_replacement_trains_the_remaining_rows(tmp_path: Path, settings: Any, args: Any) -> None:
    run = paceline.launch(train, on_failure="restart", args=args, runs=tmp_path, progress=False, **settings)
    assert all((tmp_path / point).exists() for point in args["deaths"])
    trained = sorted((tmp_path / "trained").read_text().splitlines())
    assert trained == [f"{epoch} {row}" for epoch in range(EPOCHS) for row in range(9)]
    assert (run.metrics["examples"], run.metrics["missing_data"]) == (9 * EPOCHS, [])


def train_with_evaluation(worker: Any) -> None:
    """Worker 1 dies while both evaluate, and its replacement reaches the next epoch before worker 0 gathers."""
    folder, model = Path(worker.job.runs), torch.nn.Linear(1, 1)
    optimizer, rows = torch.optim.SGD(model.parameters(), lr=0.1), [torch.full((1, 1), float(worker.rank))]
    model, optimizer, rows = worker.prepare(model, optimizer, rows, shard=False)
    for epoch in worker.epochs(2):
        (folder / f"entered {epoch} {worker.rank}").touch()
        for x in rows:
            model(x).sum().backward()
            optimizer.step()
        if (epoch, worker.rank) == (0, 1):
            os.kill(os.getpid(), signal.SIGKILL)
        wait_for((folder / "entered 1 1").exists)
        worker.log(gathered=len(worker.all_gather(f"epoch {epoch}", timeout_s=60)))


def test_a_gather_does_not_wait_for_a_replacement_in_the_next_epoch(tmp_path: Path) -> None:
    run = paceline.launch(train_with_evaluation, on_failure="restart", runs=tmp_path, progress=False)
    logs = stream(run.folder / "events" / "worker-0.jsonl", "log")
    assert [each["values"]["gathered"] for each in logs] == [1, 2]


class Shuffled:
    """Shuffles with an unseeded generator, which it keeps or creates anew in each epoch."""

    def __init__(self, rows: list[int], is_kept: bool) -> None:
        self.rows, self.rng = rows, np.random.default_rng() if is_kept else None

    def __iter__(self) -> Any:
        order = (self.rng or np.random.default_rng()).permutation(self.rows)
        return iter(torch.tensor(order).split(8))


def train_shuffled(worker: Any) -> None:
    folder, kind = Path(worker.job.runs), worker.args["kind"]
    rows = list(range(64))[worker.rank :: 2]
    loader = {
        "global": DataLoader(rows, 8, shuffle=True),
        "generator": DataLoader(rows, 8, shuffle=True, generator=torch.Generator().manual_seed(worker.rank)),
        "attribute": Shuffled(rows, is_kept=True),
        "stream": Shuffled(list(range(64)), is_kept=True),
        "unknown": Shuffled(rows, is_kept=False),
    }[kind]
    if kind == "stream":
        loader.rng = np.random.default_rng(0)
    model = torch.nn.ParameterDict({"seen": torch.zeros(EPOCHS, 64)})
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    model, optimizer, loader = worker.prepare(model, optimizer, loader, shard=kind == "stream")
    if kind == "stream":
        next(iter(loader))
    steps = 0
    for epoch in worker.epochs(EPOCHS):
        for x in loader:
            steps += 1
            if (worker.rank, steps) == (1, worker.args["step"]) and not (folder / "signalled").exists():
                (folder / "signalled").touch()
                if worker.args["signal"] == "kill":
                    os.kill(os.getpid(), signal.SIGKILL)
                worker._context.client.suspend()
            optimizer.zero_grad()
            (model["seen"][epoch, x].sum() * (1 + torch.rand(()))).backward()
            optimizer.step()


def interrupt_shuffled(folder: Path, kind: str, how: str, step: int = 6) -> Any:
    common = {"args": {"kind": kind, "signal": how, "step": step}, "runs": folder, "progress": False}
    if how == "kill":
        run = paceline.launch(train_shuffled, on_failure="restart", **common)
    else:
        with pytest.raises(Suspended):
            paceline.launch(train_shuffled, name="run", save_every=1000, **common)
        run = paceline.launch(train_shuffled, resume=folder / "run", progress=False)
    assert (folder / "signalled").exists()
    return run


@pytest.mark.parametrize("how", ["kill", "suspend"])
@pytest.mark.parametrize(
    ("kind", "step"), [("global", 6), ("generator", 6), ("attribute", 6), ("stream", 2), ("stream", 6)]
)
def test_an_interrupted_epoch_keeps_its_shuffle(tmp_path: Path, kind: str, step: int, how: str) -> None:
    run = interrupt_shuffled(tmp_path, kind, how, step)
    assert run.weights()["seen"].count_nonzero() == run.metrics["examples"] == EPOCHS * 64
    assert not any("another batch" in log.read_text() for log in tmp_path.glob("*/log/*"))


def test_a_shuffle_that_cannot_be_repeated_stops_a_resume(tmp_path: Path) -> None:
    with pytest.raises(ResumeError, match="epoch 1 starts with another batch"):
        interrupt_shuffled(tmp_path, "unknown", "suspend")


def test_a_shuffle_that_cannot_be_repeated_warns(tmp_path: Path) -> None:
    interrupt_shuffled(tmp_path, "unknown", "kill")
    assert "epoch 1 starts with another batch" in next(tmp_path.glob("*/log/worker-1.log")).read_text()


def test_continue_reports_the_missing_data(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    run = paceline.launch(train, on_failure="continue", args={"deaths": ["1 6"]}, runs=tmp_path, progress=False)
    assert (run.metrics["status"], run.metrics["missing_data"], run.metrics["examples"]) == ("ok", [1], 20)
    assert "its remaining data is left out" in " ".join(capfd.readouterr().err.split())


def joined(invitation: str, rank: int, fail_at: int | None = None, has_loader: bool = True) -> list[int]:
    """Return the rows that this worker trained on."""
    trained = []

    def fit(worker: Any) -> None:
        model, rows = torch.nn.Linear(1, 1), [torch.tensor([[float(row)]]) for row in ROWS[rank]]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if has_loader:
            model, optimizer, rows = worker.prepare(model, optimizer, rows, shard=False)
        else:
            model, optimizer = worker.prepare(model, optimizer)
        for x in rows:
            if int(x) == fail_at:
                raise RuntimeError("unreadable partition")
            model(x).sum().backward()
            optimizer.step()
            trained.append(int(x))

    slot = acquire_slot(invitation, rank)
    with contextlib.closing(slot.log):
        run_worker(slot.spec, lambda: fit, slot.log, Interrupts(), slot.folder, slot.link)
    return trained


def test_a_served_run_waits_for_the_retry(tmp_path: Path) -> None:
    with ThreadPoolExecutor(2) as pool, paceline.serve(runs=tmp_path, progress=False) as served:
        peer = pool.submit(joined, served.invitation, 0)
        assert "unreadable" in str(pool.submit(joined, served.invitation, 1, 7).exception(60))
        assert pool.submit(joined, served.invitation, 1).result(60) == [7, 8]
        assert peer.result(60) == ROWS[0]
        assert served.wait().metrics["examples"] == 9


@pytest.mark.parametrize(("via", "has_loader"), [("servers", True), ("servers", False), ("allreduce", False)])
def test_a_served_run_fails_without_a_replacement(tmp_path: Path, via: str, has_loader: bool) -> None:
    with ThreadPoolExecutor(2) as pool, paceline.serve(runs=tmp_path, progress=False, via=via, start_s=2) as served:
        for rank in range(2):
            pool.submit(joined, served.invitation, rank, 7, has_loader)
        with pytest.raises(WorkerLost, match=r"worker 1 was lost .* no other worker has its data"):
            served.wait()
