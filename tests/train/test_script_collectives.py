"""A script's own collectives in each step meet on all workers, however an epoch's last examples are divided."""

import contextlib
import datetime
import json
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import paceline
from paceline.job import Job
from paceline.train.data import script_collectives
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.script_collectives import ScriptCollectives
from paceline.utils.log import notice

EPOCHS = 2


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def rows(count):
    return torch.randn(count, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))


def train(worker):
    args, place = worker.args, Path(worker.job.runs)
    timeout = datetime.timedelta(seconds=30)
    dist.init_process_group("gloo", f"file://{place}/store", timeout, worker.world, worker.rank)
    group = dist.new_group(timeout=timeout)
    data = rows(args["rows"])
    loader = list(data.split(4)) if args.get("is_list") else DataLoader(data, 4)
    model, optimizer, loader = worker.prepare(*build(), loader)
    batches = 0
    for _ in worker.epochs(EPOCHS):
        for x in loader:
            batches += 1
            with worker.accumulate() if worker.job.accumulate > 1 else contextlib.nullcontext():
                if args.get("states_weight"):
                    worker.weight(len(x))
                loss = model(x).square().mean()
                loss.backward()
                if args.get("reduces", True):
                    dist.all_reduce(loss.detach(), group=group)
                optimizer.step()
                optimizer.zero_grad()
        dist.barrier()
    (place / f"batches-{worker.rank}").write_text(str(batches))


def one_process(count, global_batch):
    model, optimizer = build()
    for x in rows(count).split(global_batch) * EPOCHS:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize(
    ("args", "settings", "batches"),
    [
        ({"rows": 17}, {}, [6, 6]),
        ({"rows": 18, "states_weight": True}, {"via": "allreduce", "save_every": 1}, [6, 6]),
        ({"rows": 26}, {"accumulate": 2}, [8, 8]),
        ({"rows": 16, "is_list": True}, {"workers": 3}, [4, 4, 4]),
        ({"rows": 3}, {}, [2, 2]),
        ({"rows": 17, "reduces": False}, {}, [6, 4]),
    ],
    ids=["one row", "stated weights", "accumulation", "a list", "one short batch", "only between epochs"],
)
def test_all_workers_reach_the_collective_and_train_as_one_process(args, settings, batches, tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    run = paceline.launch(train, args=args, runs=str(tmp_path), threads=1, progress=False, **settings)
    assert [json.loads(file.read_text()) for file in sorted(tmp_path.glob("batches-*"))] == batches
    torch.testing.assert_close(run.weights(), one_process(args["rows"], 4 * len(batches) * run.job.accumulate))


class ShortSource(BatchSource):
    def find_filler(self, read):
        return lambda: "another worker's batch"


@pytest.fixture
def busy_group(monkeypatch):
    """Imitate a process group whose count of collectives rises all the time."""
    monkeypatch.setattr(ScriptCollectives, "_has_group", True)
    monkeypatch.setattr(script_collectives, "_count_collectives", iter(range(100)).__next__)
    notice.cache_clear()


@pytest.mark.usefixtures("busy_group")
def test_a_filler_adds_nothing_to_accumulated_gradients_even_if_the_loop_breaks():
    weight = torch.ones(1, requires_grad=True)
    collectives = ScriptCollectives(Job(), [weight])
    weight.sum().backward()
    collectives.before_batch(is_filler=True)
    (10 * weight).sum().backward()
    collectives.end_pass()
    weight.sum().backward()
    assert weight.grad.item() == 2


@pytest.mark.usefixtures("busy_group")
@pytest.mark.parametrize(
    ("job", "has_trained", "fix"), [(Job(), False, "drop_last=True"), (Job(when="asp"), True, 'Set when = "bsp"')]
)
def test_a_loop_that_cannot_take_a_filler_is_warned(job, has_trained, fix, capsys):
    collectives = ScriptCollectives(job, [])
    collectives.before_batch(is_filler=False)
    collectives.after_batch(lambda: has_trained)
    assert collectives.draw_filler(ShortSource([]), read=1) is None
    assert fix in capsys.readouterr().err
