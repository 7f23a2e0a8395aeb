"""Sharded loaders and samplers give the result of one process."""

import functools
import itertools
import random
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

import paceline
from paceline.errors import DataError
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice
from tests.scripts import trains
from tests.support.raw_events import read, read_all

DATA = torch.arange(42.0)[:, None]


class Script:
    """What the loops below have: the worker, and a step on a batch. `seen`: the numbers trained on, by `key`."""

    def __init__(self, worker: Any, seen: dict[Any, Counter[int]]) -> None:
        self.worker = worker
        self._seen = seen
        self._model = nn.Linear(1, 1, bias=False)
        self._optimizer: Any = torch.optim.SGD(self._model.parameters(), lr=0.0)

    def prepare(self, loader: Any, **settings: Any) -> Any:
        self._model, self._optimizer, loader = self.worker.prepare(self._model, self._optimizer, loader, **settings)
        return loader

    def step(self, x: torch.Tensor, key: Any = 0) -> None:
        with LOCK:
            self._seen[key].update(x.flatten().int().tolist())
        self._model(x.reshape(-1, 1)).mean().backward()
        self._optimizer.step()
        self._optimizer.zero_grad()


LOCK = threading.Lock()


class Result:
    def __init__(self, folder: Path, seen: dict[Any, Counter[int]]) -> None:
        events = read(folder / "events" / "server-0.jsonl")
        self.seen = seen
        self.epochs = [(e["epoch"], e["used"], e["skipped"]) for e in events if e["kind"] == "epoch"]
        self.updates = [e["parts"] for e in events if e["kind"] == "update"]

    @property
    def weights(self) -> set[float]:
        return {weight for parts in self.updates for _, _, weight, _ in parts}


def play(loop: Callable[[Script], None], place: Path, workers: int = 2, **settings: Any) -> Result:
    seen: dict[Any, Counter[int]] = defaultdict(Counter)
    run = launch_threads(lambda worker: loop(Script(worker, seen)), workers=workers, runs=str(place), **settings)
    return Result(run.folder, dict(seen))


# Samplers -------------------------------------------------------------------------------------------------------------


class ByLength(Sampler[list[int]]):
    """Batches of at most 90, each number being its own length, in a new order each time: from NumPy and `random`."""

    def __iter__(self) -> Iterator[list[int]]:
        batch: list[int] = []
        numbers = np.random.permutation(len(DATA)).tolist()
        random.shuffle(numbers)
        for number in numbers:
            if sum(batch) + number > 90:
                yield batch
                batch = []
            batch.append(number)
        yield batch

    def __len__(self) -> int:
        return 12


class Counting(Sampler[int]):
    """Its order is of the epoch that it was told."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return iter([(i + 7 * self.epoch) % len(DATA) for i in range(20)])

    def __len__(self) -> int:
        return 20


def seeded() -> torch.Generator:
    return torch.Generator().manual_seed(4)


SAMPLERS: dict[str, Callable[[], dict[str, Any]]] = {
    "shuffle": lambda: {"shuffle": True, "batch_size": 4},
    "drop_last": lambda: {"shuffle": True, "batch_size": 4, "drop_last": True},
    "generator": lambda: {"shuffle": True, "batch_size": 4, "generator": seeded()},
    "num_samples": lambda: {"sampler": RandomSampler(DATA, num_samples=30), "batch_size": 4},
    "replacement": lambda: {"sampler": RandomSampler(DATA, True, 60, seeded()), "batch_size": 4},
    "weighted": lambda: {"sampler": WeightedRandomSampler(list(range(42)), 50), "batch_size": 4},
    "subset": lambda: {"sampler": SubsetRandomSampler(range(5, 25)), "batch_size": 4},
    "a list": lambda: {"sampler": [3, 1, 2, 9, 30, 31, 32], "batch_size": 2},
    "epochs": lambda: {"sampler": Counting(), "batch_size": 3},
    "distributed": lambda: {"sampler": DistributedSampler(DATA, 2, 1, seed=3), "batch_size": 4},  # type: ignore[arg-type]
    "batches": lambda: {"batch_sampler": BatchSampler(RandomSampler(DATA), 4, False)},
    "by length": lambda: {"batch_sampler": ByLength()},
    "no collation": lambda: {"sampler": BatchSampler(SequentialSampler(DATA), 4, False), "batch_size": None},
}


@pytest.mark.parametrize("kind", SAMPLERS)
def test_two_workers_draw_what_one_would(tmp_path: Path, kind: str) -> None:
    def loop(script: Script) -> None:
        given = DataLoader(DATA, **SAMPLERS[kind]())  # type: ignore[arg-type]
        loader = script.prepare(given)
        assert isinstance(loader, DataLoader)
        assert loader.dataset is DATA
        assert loader.batch_size == given.batch_size
        assert (loader.sampler, loader.batch_sampler) == (given.sampler, given.batch_sampler)
        for epoch in range(2):
            if hasattr(loader.sampler, "set_epoch"):
                loader.sampler.set_epoch(epoch)
            for x in loader:
                script.step(x, epoch)

    one, two = play(loop, tmp_path, workers=1), play(loop, tmp_path)
    assert one.seen == two.seen
    assert one.epochs == two.epochs
    assert len(one.updates) > len(two.updates)
    settings = SAMPLERS[kind]()
    if kind == "distributed":
        settings["sampler"] = DistributedSampler(DATA, 1, 0)  # type: ignore[arg-type]
    plain = Counter(int(i) for x in DataLoader(DATA, **settings) for i in x)  # type: ignore[arg-type]
    assert one.seen[0].total() == plain.total()
    if kind not in ("drop_last", "num_samples", "replacement", "weighted"):
        assert one.seen[0] == plain
    if kind == "epochs":
        assert one.seen[1] == Counter(range(7, 27))
    assert one.updates == play(loop, tmp_path, workers=1).updates


@pytest.mark.parametrize("more", [{}, {"num_workers": 1}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_a_seeded_loader_gives_the_batches_of_one_process(tmp_path: Path, more: dict[str, Any]) -> None:
    def build() -> DataLoader[Any]:
        return DataLoader(DATA, shuffle=True, batch_size=4, generator=seeded(), **more)  # type: ignore[arg-type]

    def loop(script: Script) -> None:
        loader = script.prepare(build())
        for _ in range(3):
            for x in loader:
                drawn.append(x.flatten().tolist())
                script.step(x)

    drawn: list[list[float]] = []
    play(loop, tmp_path, workers=1)
    plain = build()
    assert drawn == [x.flatten().tolist() for _ in range(3) for x in plain]


class Forever(Sampler[int]):
    def __iter__(self) -> Iterator[int]:
        while True:
            yield from torch.randperm(len(DATA)).tolist()


class Stream(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(DATA[torch.randperm(len(DATA))])


def shuffled() -> Iterator[torch.Tensor]:
    while True:
        yield from DATA[torch.randperm(len(DATA))].split(3)


def lasting(**settings: Any) -> DataLoader[Any]:
    """Has an end, but none in sight. Its own generator keeps threads from drawing each other's random numbers."""
    sampler = RandomSampler(DATA, num_samples=10**12, **settings)  # type: ignore[arg-type]
    return DataLoader(DATA, batch_size=3, sampler=sampler, generator=torch.Generator())  # type: ignore[arg-type]


def forever() -> DataLoader[Any]:
    return DataLoader(DATA, batch_size=3, sampler=Forever(), generator=torch.Generator())  # type: ignore[arg-type]


ENDLESS: dict[str, Callable[[], Any]] = {
    "a sampler without end": forever,
    "one without end in sight": lasting,
    "a generator": shuffled,
    "its iterator": lambda: iter(DataLoader(DATA, batch_size=3, shuffle=True)),  # type: ignore[arg-type]
    "a stream": lambda: DataLoader(Stream(), batch_size=3),
    "a list": lambda: list(DATA.split(3)),
}


@pytest.mark.parametrize("kind", ENDLESS)
def test_streams_are_sharded_by_stride(tmp_path: Path, kind: str) -> None:
    """One looks at a batch first; then 7 of 14 batches each, which together are the data."""

    def loop(script: Script) -> None:
        loader = script.prepare(ENDLESS[kind]())
        is_iterator = isinstance(loader, Iterator)
        assert is_iterator == (kind in ("a generator", "its iterator"))
        if script.worker.rank == 0 and not is_iterator:
            next(iter(loader))
        if is_iterator:
            script.step(next(loader))
        for x in itertools.islice(loader, 6 if is_iterator else 7):
            script.step(x)

    assert play(loop, tmp_path).seen == {0: Counter(range(42))}


def test_endless_sampler(tmp_path: Path) -> None:
    """Two workers go through what one process would, without its whole order."""

    def loop(script: Script) -> None:
        loader = script.prepare(lasting(replacement=True))
        assert len(loader) == -(-len(lasting()) // script.worker.world)
        for x, _ in zip(loader, range(12 // script.worker.world), strict=False):
            script.step(x)

    assert play(loop, tmp_path).seen == play(loop, tmp_path, workers=1).seen


# Loops ----------------------------------------------------------------------------------------------------------------


def loader_of(script: Script, **settings: Any) -> Any:
    return script.prepare(DataLoader(DATA, **{"batch_size": 3, "shuffle": True} | settings))  # type: ignore[arg-type]


@pytest.mark.parametrize("when", ["bsp", "asp"])
@pytest.mark.parametrize("assignment", ["fixed", "dynamic"])
def test_peeking_and_breaking(tmp_path: Path, when: str, assignment: str) -> None:
    def loop(script: Script) -> None:
        loader, rank = loader_of(script), script.worker.rank
        steps = []
        if rank == 1:
            next(iter(loader))
            for i, _ in enumerate(loader):
                if i == 2:
                    break
        for epoch in range(5):
            count = 0
            for x in loader:
                script.step(x, epoch)
                count += 1
                if (epoch == 1 and count == 2) or (epoch == 2 and count == 2 + rank) or (epoch == 3 and rank == 0):
                    break
            steps.append(count)
            if rank == 0:
                shown = iter(loader)  # kept, and never used again
                next(shown)
        assert steps[1:4] == [2, 2 + rank, 1 if rank == 0 else 13]
        assert steps[0] >= 1
        assert steps[4] >= 1

    result = play(loop, tmp_path, when=when, assignment=assignment)
    assert result.epochs[0] == (0, 42, 0)
    assert result.epochs[1:4] == [(1, 12, 0), (2, 15, 0), (3, 42, 0)]
    assert result.epochs[4] == (4, 42, 0)
    assert [result.seen[epoch] for epoch in (0, 3, 4)] == [Counter(range(42))] * 3


def test_peeking_does_not_change_the_result(tmp_path: Path) -> None:
    """`fixed`: what one has looked at is its own again, so that updates are made of the same examples."""

    def loop(script: Script) -> None:
        loader = loader_of(script)
        for epoch in range(2):
            if script.worker.args["looks"] and script.worker.rank == 1:
                next(iter(loader))
            for x in loader:
                script.step(x, epoch)

    one, two = (play(loop, tmp_path, args={"looks": looks}) for looks in (False, True))
    assert (one.updates, one.seen) == (two.updates, two.seen)


def test_iterators_in_steps(tmp_path: Path) -> None:
    """Loops that count steps: `next`, and a new iterator where one ends; zip; cycle, which repeats the first epoch."""

    def restarting(script: Script) -> None:
        loader = loader_of(script)
        batches = iter(loader)
        for _ in range(14):
            try:
                x = next(batches)
            except StopIteration:
                batches = iter(loader)
                x = next(batches)
            script.step(x)

    for when in ("bsp", "asp"):
        result = play(restarting, tmp_path, when=when)
        assert result.seen[0] == Counter(dict.fromkeys(range(42), 2))

    def zipped(script: Script) -> None:
        for _ in range(2):
            for _, x in zip(range(100), script_loader(script), strict=False):
                script.step(x)

    def script_loader(script: Script, kept: dict[int, Any] = {}) -> Any:  # noqa: B006
        if id(script) not in kept:
            kept[id(script)] = loader_of(script)
        return kept[id(script)]

    assert play(zipped, tmp_path).seen[0] == Counter(dict.fromkeys(range(42), 2))

    def ahead(script: Script) -> None:
        """Draws the next batch before it works on one."""
        for _ in range(2):
            batches = iter(script_loader(script))
            x = next(batches)
            while x is not None:
                following = next(batches, None)
                script.step(x)
                x = following

    assert play(ahead, tmp_path).seen[0] == Counter(dict.fromkeys(range(42), 2))

    def cycled(script: Script) -> None:
        for x in itertools.islice(itertools.cycle(loader_of(script, batch_size=4)), 18):
            script.step(x)

    last = [parts for parts in play(cycled, tmp_path).updates if parts[0][1] > 5]
    assert {weight for parts in last for _, _, weight, _ in parts} == {4.0}, "no longer that of the short batch"


def test_two_passes_at_a_time_are_refused(tmp_path: Path) -> None:
    def loop(script: Script) -> None:
        loader = loader_of(script)
        for x, _ in zip(loader, loader, strict=False):
            script.step(x)

    with pytest.raises(DataError, match="two passes"):
        play(loop, tmp_path)


def test_where_gradients_are_off_all_have_the_whole_data(tmp_path: Path) -> None:
    def whole(loader: Any) -> bool:
        return Counter(i for x in loader for i in x.flatten().int().tolist()) == Counter(range(42))

    def loop(script: Script) -> None:
        loader = loader_of(script, generator=seeded(), batch_size=4)
        for epoch in range(2):
            if script.worker.rank == 0:
                with torch.no_grad():
                    assert whole(loader)
                assert len(loader) == 11
            for i, x in enumerate(loader):
                if i == 2 and script.worker.rank == 1:
                    with script.worker.evaluate():
                        assert len(loader) == 11
                        assert whole(loader)
                script.step(x, epoch)
                assert len(loader) == 6

    result = play(loop, tmp_path)
    assert result.epochs == [(0, 42, 0), (1, 42, 0)]
    assert result.seen == {epoch: Counter(range(42)) for epoch in range(2)}

    def trains_there(script: Script) -> None:
        loader = loader_of(script)
        with torch.no_grad():
            for x in loader:
                with torch.enable_grad():
                    script.step(x)

    with pytest.raises(DataError, match="gradients disabled"):
        play(trains_there, tmp_path)


def test_what_is_not_trained_on_weighs_nothing(tmp_path: Path) -> None:
    """Some batches are passed over, with and without `accumulate`; an epoch in which one only measures."""

    def loop(script: Script) -> None:
        loader = loader_of(script, shuffle=False)
        for i, x in enumerate(loader):
            if i in (0, 2, 6):
                continue
            script.step(x)
        for x in loader:
            if script.worker.rank == 0:
                script.step(x, 1)

    result = play(loop, tmp_path)
    assert result.epochs == [(0, 24, 18), (1, 21, 21)]
    assert result.weights == {3.0}

    def accumulated(script: Script) -> None:
        for i, x in enumerate(loader_of(script, shuffle=False)):
            with script.worker.accumulate():
                if i in (1, 6):
                    continue
                script.step(x)

    result = play(accumulated, tmp_path, accumulate=3)
    assert result.epochs == [(0, 30, 12)]
    assert [[weight for _, _, weight, _ in parts] for parts in result.updates] == [[6.0, 6.0], [9.0, 9.0]]


# Loaders of others ----------------------------------------------------------------------------------------------------


class Wraps:
    """As Hugging Face's loaders: it is no DataLoader but says so, reads one batch ahead, and tells its sampler the
    epoch, by its own count of those that were read to the end."""

    def __init__(self, **settings: Any) -> None:
        self.base_dataloader = DataLoader(DATA, **settings)  # type: ignore[arg-type]
        self.iteration = 0

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return DataLoader

    def __getattr__(self, name: str) -> Any:
        if name == "base_dataloader":
            raise AttributeError(name)
        return getattr(self.base_dataloader, name)

    def __len__(self) -> int:
        return len(self.base_dataloader)

    def set_epoch(self, epoch: int) -> None:
        self.iteration = epoch
        self.batch_sampler.sampler.set_epoch(epoch)

    def __iter__(self) -> Iterator[torch.Tensor]:
        self.set_epoch(self.iteration)
        batches = iter(self.base_dataloader)
        present = next(batches, None)
        while present is not None:
            ahead = next(batches, None)
            yield present + 100
            present = ahead
            if present is None:
                self.iteration += 1


class Combines:
    """As Lightning's: an iterator that begins again, and gives a batch with its place."""

    def __iter__(self) -> Combines:
        self._batches = enumerate(DATA.split(3))
        return self

    def __next__(self) -> tuple[dict[str, torch.Tensor], int, int]:
        index, x = next(self._batches)
        return {"x": x}, index, 0

    def __len__(self) -> int:
        return 14


def test_loaders_that_wrap_others(tmp_path: Path) -> None:
    def wrapped(script: Script) -> None:
        sampler = DistributedSampler(DATA, 1, 0)  # type: ignore[arg-type]
        loader = script.prepare(Wraps(batch_sampler=BatchSampler(sampler, 4, False)))
        assert isinstance(loader, DataLoader)
        for epoch in range(4):
            for x in loader:
                script.step(x, epoch)
                if epoch == 1 and script.worker.rank == 1:
                    break

    result = play(wrapped, tmp_path)
    assert result.seen == {epoch: Counter(range(100, 142)) for epoch in range(4)}

    def combined(script: Script) -> None:
        loader = script.prepare(Combines())
        assert len(loader) == 7
        for epoch in range(2):
            for batch, index, _ in loader:
                assert batch["x"][0] == 3 * index
                script.step(batch["x"], epoch)

    result = play(combined, tmp_path)
    assert result.seen == {epoch: Counter(range(42)) for epoch in range(2)}
    assert result.weights == {3.0}


# What cannot be shared out --------------------------------------------------------------------------------------------


class Rest(Sampler[int]):
    """Gives every world-th, as samplers of other libraries do."""

    num_replicas, rank = 2, 1

    def __iter__(self) -> Iterator[int]:
        return iter(range(1, 42, 2))

    def __len__(self) -> int:
        return 21


class Unending(Forever):
    def __len__(self) -> int:
        return 42


REFUSED: dict[str, tuple[str, Callable[[int], Any]]] = {
    "seeded by rank": (
        "another order",
        lambda rank: DataLoader(DATA, shuffle=True, generator=torch.Generator().manual_seed(rank)),  # type: ignore[arg-type]
    ),
    "of one length": ("another order", lambda rank: DataLoader(DATA, sampler=[1, 2, rank])),  # type: ignore[arg-type]
    "of its own": ("another first batch.*shard=False", lambda rank: list((DATA + rank).split(3))),
    "shared already": ("already shards the data", lambda rank: DataLoader(DATA, sampler=Rest())),  # type: ignore[arg-type]
    "no end": ("is infinite", lambda rank: DataLoader(DATA, sampler=Unending())),  # type: ignore[arg-type]
    "several": ("dict of loaders", lambda rank: {"a": DataLoader(DATA)}),  # type: ignore[arg-type]
    "a dataset": ("Dataset is not a loader", lambda rank: Dataset()),
}


@pytest.mark.parametrize(("said", "loader"), REFUSED.values(), ids=REFUSED)
def test_unshardable_loaders_raise(tmp_path: Path, said: str, loader: Callable[[int], Any]) -> None:
    def loop(script: Script) -> None:
        for x in script.prepare(loader(script.worker.rank)):
            script.step(x)

    with pytest.raises(DataError, match=said):
        play(loop, tmp_path)


# Ending early ---------------------------------------------------------------------------------------------------------


SAME_STEP = {"checks": 15, "goes on": 6, "repeats": 20}


@pytest.mark.parametrize("when", ["bsp", "ssp:1", "asp"])
def test_one_worker_ends_the_run_for_all(tmp_path: Path, when: str) -> None:
    steps: dict[tuple[str, int], int] = {}

    def checks(script: Script) -> None:
        """Leaves its epochs when it is told."""
        loader, count = loader_of(script, batch_size=2), 0
        for epoch in range(50):
            for x in loader:
                script.step(x)
                count += 1
            if script.worker.stopped:
                break
            if epoch == 1 and script.worker.rank == 0:
                script.worker.stop()
        assert epoch < 49
        steps["checks", script.worker.rank] = count

    def goes_on(script: Script) -> None:
        """Has no end of its own, and no loader."""
        script.prepare([])
        for count in itertools.count():
            steps["goes on", script.worker.rank] = count
            if count == 5 and script.worker.rank == 1:
                script.worker.stop()
            script.step(DATA[:3])

    def repeats(script: Script) -> None:
        loader = loader_of(script, batch_size=2)
        for count, x in enumerate(x for _ in itertools.count() for x in loader):
            steps["repeats", script.worker.rank] = count
            if count == 20 and script.worker.rank == 1:
                script.worker.stop()
            script.step(x)

    for loop in (checks, goes_on, repeats):
        play(loop, tmp_path, when=when, workers=3)
    assert len(steps) == 9
    if when == "bsp":
        assert steps == {(name, rank): count for rank in range(3) for name, count in SAME_STEP.items()}


def test_a_run_of_processes_that_share_memory_ends_early_too(tmp_path: Path) -> None:
    run = paceline.launch(trains.stops, workers=2, via="shared", runs=str(tmp_path))
    assert run.metrics["status"] == "ok"


# Processes of the loader ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_loader_with_processes_of_its_own(tmp_path: Path, is_stream: bool) -> None:
    """They read ahead and stay between the epochs; one worker looks, both leave the second epoch early."""
    run = paceline.launch(trains.reads_ahead, workers=2, runs=str(tmp_path), args={"is_stream": is_stream})
    events = [event for events in read_all(run.folder).values() for event in events]
    seen = Counter(key for event in events if event["kind"] == "log" for key in event["values"])
    assert max(seen.values()) == 1
    assert Counter(key[0] for key in seen) == {"0": 50, "1": 16, "2": 50}


def test_evaluating_on_a_shard_warns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """As a loop does that evaluates on its training data, and leaves gradients on."""

    def loop(script: Script, is_plain: bool) -> None:
        loader = loader_of(script, batch_size=4)
        for _ in range(2):
            for x in loader:
                script.step(x)
            with torch.set_grad_enabled(is_plain):
                seen = sum(len(x) for x in loader)
            assert (seen == len(DATA)) == (not is_plain)

    for is_plain in (False, True):
        notice.cache_clear()
        play(functools.partial(loop, is_plain=is_plain), tmp_path)
        assert ("trained nothing" in capsys.readouterr().err) == is_plain
