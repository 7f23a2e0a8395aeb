"""A split worker stops, resumes and restarts as a whole."""

import os
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.errors import ModelError, Suspended
from paceline.model.serialization.state_dicts import EncodedState
from paceline.train.resume import rank_states
from paceline.train.resume.rank_states import RankLayout
from tests.split.worker import scripts


def train(worker: paceline.Worker) -> None:
    args = worker.args
    loader = DataLoader(scripts.dataset(), scripts.BATCH // worker.data_world)
    *prepared, loader = worker.prepare(*scripts.build(args.get("dropout", 0.0)), loader)
    kept, examples = worker.keep("kept", {"steps": 0}), 0
    for _ in worker.epochs(args.get("epochs", scripts.EPOCHS)):
        for batch in loader:
            if worker.version + 1 == args.get("suspend"):
                worker._context.client.suspend()
            assert worker.version >= args.get("first", 0)
            scripts.step(worker, *prepared, batch)
            kept["steps"] += 1
            examples += int(batch[0].sum())
    scripts.record(worker, steps=kept["steps"], examples=examples, rate=prepared[2].get_last_lr())


def is_first_time(worker: paceline.Worker) -> bool:
    marker = Path(worker.args["folder"], "crashed")
    if worker.rank != worker.world - 1 or marker.exists():
        return False
    marker.touch()
    return True


def test_the_same_split_resumes_bitwise_with_dropout(tmp_path: Path) -> None:
    split, args = "fsdp=2,pipeline=2,micro_batches=2", {"dropout": 0.3, "epochs": 2}
    whole = scripts.launch(train, tmp_path, split, save_every=7, args=args)
    weights, ranks = {name: each.clone() for name, each in whole.weights().items()}, scripts.records(tmp_path)
    assert ranks[0]["examples"] != ranks[1]["examples"]
    (whole.folder / "model.safetensors").unlink()
    for path in tmp_path.glob("rank-*.json"):
        path.unlink()
    resumed = scripts.launch(train, tmp_path, split, resume=whole.folder, args=args | {"first": 7})
    torch.testing.assert_close(resumed.weights(), weights, rtol=0, atol=0)
    assert scripts.records(tmp_path) == ranks


def test_a_run_resumes_under_other_splits(tmp_path: Path) -> None:
    resume: str | Path = ""
    for split, version in (("pipeline=2", 3), ("fsdp=2", 7), ("", 13)):
        with pytest.raises(Suspended):
            scripts.launch(train, tmp_path, split, save_every=100, resume=resume, args={"suspend": version})
        resume = next(tmp_path.glob("*/cuts")).parent
    run = scripts.launch(train, tmp_path, "tensor=2", resume=resume, args={"first": 13, "suspend": -1})
    scripts.assert_weights(run.weights(), scripts.one_process()[0])
    assert [rank["steps"] for rank in scripts.records(tmp_path)] == [20, 20]


def train_until_stopped(worker: paceline.Worker) -> None:
    prepared = worker.prepare(*scripts.build(dropout=0.3))
    for step in worker.steps(100):
        if step == 4 and worker.process_rank == 1:
            worker.stop()
        scripts.step(worker, *prepared, scripts.dataset()[torch.randint(scripts.EXAMPLES, (3,))])
    scripts.record(worker, version=worker.version, stopped=worker.stopped)


def test_one_rank_stops_a_loop_without_a_loader_that_also_resumes(tmp_path: Path) -> None:
    run = scripts.launch(train_until_stopped, tmp_path, "fsdp=2", save_every=3)
    assert scripts.records(tmp_path) == [{"version": 5, "stopped": True}] * 2
    weights = {name: each.clone() for name, each in run.weights().items()}
    (run.folder / "model.safetensors").unlink()
    resumed = scripts.launch(train_until_stopped, tmp_path, "fsdp=2", resume=run.folder)
    torch.testing.assert_close(resumed.weights(), weights, rtol=0, atol=0)


def train_until_rejoined(worker: paceline.Worker) -> None:
    model, optimizer, scheduler = scripts.build()
    model.register_buffer("ballast", torch.zeros(20_000))  # makes the average too large for a progress report
    *prepared, loader = worker.prepare(model, optimizer, scheduler, DataLoader(scripts.dataset(), 2, drop_last=True))
    kept, large = worker.keep("kept", {"steps": 0}), worker.keep("large", {"values": torch.zeros(20_000)})
    average = worker.average_weights(0.5)
    is_restarted = Path(worker.args["folder"], "crashed").exists()
    for _ in worker.epochs(1000):
        for batch in loader:
            if worker.version == 3 and worker.process_rank == 1 and is_first_time(worker):
                os._exit(1)
            if is_restarted:
                worker.stop()
            scripts.step(worker, *prepared, batch)
            kept["steps"] += 1
            large["values"] += 1
            average.update()
        if worker.stopped:
            break
    counts = {"steps": kept["steps"], "schedule": prepared[2].last_epoch, "averaged": average.count}
    scripts.record(worker, large=large["values"][0].item(), **counts)


def test_all_ranks_of_a_restarted_worker_take_over_the_state(tmp_path: Path) -> None:
    scripts.launch(train_until_rejoined, tmp_path, "fsdp=2", workers=2, on_failure="restart")
    *_, leader, follower = ranks = scripts.records(tmp_path)
    assert len(ranks) == 4
    assert leader == follower
    assert min(leader.values()) > 3


def train_through_a_reconnection(worker: paceline.Worker) -> None:
    *prepared, loader = worker.prepare(*scripts.build(), DataLoader(scripts.dataset(), scripts.BATCH // 2))
    protocol = worker._context.client.protocol
    for index, batch in enumerate(loader):
        protocol.was_interrupted |= index == 2 and worker.process_rank == 0
        scripts.step(worker, *prepared, batch)
    scripts.record(worker, incarnation=protocol.incarnation, version=worker.version)


def test_followers_learn_that_their_leader_has_rejoined(tmp_path: Path) -> None:
    scripts.launch(train_through_a_reconnection, tmp_path, "fsdp=2", on_failure="restart")
    assert scripts.records(tmp_path) == [{"incarnation": 1, "version": 5}] * 2


def test_tensors_that_each_stage_kept_need_the_same_split() -> None:
    leader, follower = ({"parts": {"kept average": torch.ones(size)}} for size in (2, 0))
    encoded = torch.tensor(list(EncodedState(follower, "state").to_bytes()), dtype=torch.uint8)
    state = rank_states.combine(leader, [encoded], RankLayout(pipeline=2))
    assert not rank_states.select(state, RankLayout(1, pipeline=2), None)[0]["parts"]["kept average"].numel()
    with pytest.raises(ModelError, match="kept average"):
        rank_states.select(state, RankLayout(), None)
