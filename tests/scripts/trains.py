"""Train functions that tests start in processes of their own."""

import itertools
import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import threadpoolctl
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset, get_worker_info

from tests.support.models import mse, regression, small_model, wait_for


def dataset() -> TensorDataset:
    return TensorDataset(*regression(96))


def fit(worker: Any) -> None:
    """Plain training on shared data; `sleep_s` seconds a batch, for `epochs`."""
    model = small_model(seed=worker.rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    loader = DataLoader(dataset(), batch_size=worker.args.get("batch", 4), shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(worker.args.get("epochs", 1)):
        for x, y in loader:
            time.sleep(worker.args.get("sleep_s", 0.0))
            loss = mse(model, x, y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.log(loss=loss)


def die(worker: Any) -> None:
    """As `fit`, but one worker kills itself in the middle of its fourth step, on its first start. `batches` are
    the workers' batch sizes."""
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    loader = DataLoader(dataset(), batch_size=worker.args.get("batches", [4, 4, 4])[worker.rank], shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    marker = worker.args["marker"]
    for step, (x, y) in enumerate(loader):
        time.sleep(0.02)
        if worker.rank == 1 and step == 3 and not os.path.exists(marker):
            open(marker, "w").close()
            os.kill(os.getpid(), getattr(signal, worker.args.get("signal", "SIGKILL")))
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()


def rejoin(worker: Any) -> None:
    """One worker kills itself in its fourth step, on its first start. All go on until it has made five steps the
    second time. Each loads a checkpoint at the start, and writes down what it holds in the end."""
    folder = worker.args["folder"]
    model = small_model(seed=worker.rank)
    x, y = regression()
    model, optimizer = worker.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    model.load_state_dict(small_model(seed=7).state_dict())
    is_first = not os.path.exists(f"{folder}/died")
    for step in itertools.count():
        if worker.rank == 1 and is_first and step == 3:
            open(f"{folder}/died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        if worker.rank == 1 and not is_first and step == 5:
            worker.stop()
        mse(model, x[worker.rank :: 3], y[worker.rank :: 3]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker.stopped:
            break
    torch.save({"steps": step + 1, **model.state_dict()}, f"{folder}/{worker.rank}-{worker.version}.pt")


def end_once(worker: Any) -> None:
    """Each worker ends in its own way, on its first start, and trains the next time."""
    model = small_model()
    loader = DataLoader(dataset(), batch_size=4)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05), loader)
    marker = f"{worker.args['marker']}-{worker.rank}"
    for x, y in loader:
        if not os.path.exists(marker):
            open(marker, "w").close()
            (lambda: os._exit(0), lambda: os._exit(7), os.abort)[worker.rank]()
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()


def kill_server(worker: Any) -> None:
    """Worker 0 kills a server process in the middle of training."""
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    loader = DataLoader(dataset(), batch_size=1)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for step, (x, y) in enumerate(loader):
        time.sleep(0.02)
        if worker.rank == 0 and step == 3:
            os.kill(_server(worker), signal.SIGKILL)
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()


def _server(worker: Any) -> int:
    import json

    path = f"{worker.job.runs}/{worker.job.name}/events/launcher.jsonl"
    with open(path) as file:
        events = [json.loads(line) for line in file]
    return int(
        next(e["pid"] for e in events if e["kind"] == "spawn" and e["name"] == f"server-{worker.args['server']}")
    )


def kill_parent(worker: Any) -> None:
    """Kill the process that this one was forked from."""
    os.kill(os.getppid(), signal.SIGKILL)
    time.sleep(60)


def long_evaluation(worker: Any) -> None:
    """Worker 0 evaluates for much longer than the lease."""
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    loader = DataLoader(dataset(), batch_size=16)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for step, (x, y) in enumerate(loader):
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker.rank == 0 and step == 1:
            with worker.evaluate():
                time.sleep(worker.args["seconds"])


def raises(worker: Any) -> None:
    """A bug in the user's script, on one worker, before or after prepare."""
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    loader = DataLoader(dataset(), batch_size=4)
    if worker.args["when"] == "before" and worker.rank == 1:
        raise ValueError("a bug")
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for step, (x, y) in enumerate(loader):
        if worker.rank == 1 and step == 2:
            raise ValueError("a bug")
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()


def look_around(worker: Any) -> None:
    """Record the state inherited from the launcher."""
    torch.set_num_threads(worker.job.threads)  # the helpers of tests set one
    worker.prepare(model := small_model(), torch.optim.SGD(model.parameters(), lr=0.05))
    mask = os.umask(0)
    os.umask(mask)
    seen = {
        "cwd": os.getcwd(),
        "environment": dict(os.environ),
        "sys.path": sys.path,
        "umask": mask,
        "stdin": sys.stdin.read(),
        "files": sorted(os.readlink(f"/proc/self/fd/{fd}").partition(":")[0] for fd in range(3)),
        "leads its session": os.getsid(0) == os.getpid(),
        "threads": {pool["user_api"]: pool["num_threads"] for pool in threadpoolctl.threadpool_info()},
        "signals": [str(signal.getsignal(number)) for number in (signal.SIGCHLD, signal.SIGPIPE)],
    }
    with open(worker.args["to"], "w") as file:
        json.dump(seen, file)


def one_large_tensor(worker: Any) -> None:
    """A step of a model of 1 MB."""
    model = torch.nn.Linear(512, 512, bias=False)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    model(torch.ones(1, 512)).sum().backward()
    optimizer.step()


class Looked(torch.nn.Module):
    """A sparse table and a dense layer."""

    def __init__(self) -> None:
        super().__init__()
        self.table = torch.nn.Embedding(100, 8, sparse=True)
        self.line = torch.nn.Linear(8, 1)
        self.register_buffer("count", torch.zeros(1))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        self.count += 1
        return self.line(self.table(ids)).squeeze(1)


def shared(worker: Any) -> None:
    """Hogwild on a sparse table and a dense layer: 20 epochs of 40 batches."""
    model = Looked()
    ids = torch.arange(400) % 100
    loader = DataLoader(TensorDataset(ids, (ids % 7).float()), batch_size=10, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for _ in range(20):
        for some, y in loader:
            (model(some) - y).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()


def two_arguments(worker: Any, other: Any) -> None:
    """Not callable with one worker."""


def raises_under_asp(worker: Any) -> None:
    """A bug that shows under one policy."""
    fit(worker)
    if worker.job.when.kind == "asp":
        raise ValueError("a bug")


class Numbers(Dataset[torch.Tensor]):
    """0 to 49."""

    def __len__(self) -> int:
        return 50

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor([float(index)])


class Stream(IterableDataset[torch.Tensor]):
    """The same, shuffled by each process of the loader."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        process = get_worker_info()
        numbers = list(range(50))[process.id :: process.num_workers]
        random.shuffle(numbers)
        return (torch.tensor([float(number)]) for number in numbers)


def reads_ahead(worker: Any) -> None:
    """Three epochs over a loader with processes of its own; the second is left after two batches."""
    model = torch.nn.Linear(1, 1)
    settings: dict[str, Any] = {"batch_size": 4, "num_workers": 2, "persistent_workers": True}
    numbers: Any = Stream() if worker.args["is_stream"] else Numbers()
    loader = DataLoader(numbers, shuffle=None if worker.args["is_stream"] else True, **settings)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0), loader)
    if worker.rank == 0:
        next(iter(loader))
    for epoch in range(3):
        for index, x in enumerate(loader):
            worker.log(**{f"{epoch}.{int(number)}": 1 for number in x.flatten()})
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if epoch == 1 and index == 1:
                break


def stops(worker: Any) -> None:
    """Train until stopped."""
    model = torch.nn.Linear(1, 1)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))
    while True:
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        if worker.rank == 0:
            worker.stop()


def die_between_steps(worker: Any) -> None:
    """Two optimizers take turns, and one worker kills itself between their steps, on its first start."""
    models = [small_model(seed=seed) for seed in (1, 2)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9) for model in models]
    *models, first, second, loader = worker.prepare(*models, *optimizers, DataLoader(dataset(), batch_size=4))
    for epoch in range(2):
        for step, (x, y) in enumerate(loader):
            first.zero_grad()
            mse(models[0], x, y).backward()
            first.step()
            if worker.rank == 1 and step == 3 and not os.path.exists(worker.args["marker"]):
                open(worker.args["marker"], "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            if (epoch * 100 + step) % 2:
                second.zero_grad()
                mse(models[1], x, models[0](x).detach()).backward()
                second.step()


def count(worker: Any) -> None:
    """All gradients are 1, so that the model tells how many steps are in it. Each worker loads a checkpoint at the
    start. One kills itself before its sixth step, and ends the run after as many after its restart."""
    marker = worker.args["marker"]
    model = torch.nn.Linear(1, 1, bias=False)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
    model.load_state_dict({"weight": torch.zeros(1, 1)})
    is_first = not os.path.exists(marker)
    for step in itertools.count():
        if worker.rank == 1 and step == 5:
            if is_first:
                open(marker, "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            worker.stop()
        model.weight.sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker.stopped:
            break


def go_on(worker: Any) -> None:
    """A long epoch, which waits in its fourth step until the run is to be saved."""
    model = small_model()
    loader: Any = DataLoader(TensorDataset(*regression(100_000)), batch_size=4)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05), loader)
    for step, (x, y) in enumerate(loader):
        if step == 3:
            (Path(worker.args["folder"]) / str(worker.rank)).touch()
            wait_for(lambda: worker._context.state.checkpointer._due)
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()
