"""A loader with its own state resumes through it, and always yields the batches of the uninterrupted run."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

from paceline.model.serialization import state_dicts
from paceline.run.launcher.threads import launch_threads
from paceline.train.data.loader_state import LoaderBookmarks
from tests.support.models import wait_for
from tests.train.test_resume import back_to, numbers

ROWS = 24


class Log(list[int]):
    """A resume would restore a plain list, with what the first run has read."""


class Rows(IterableDataset[Tensor]):
    """Noisy rows. A loaded state applies to the next pass, or to all of them if it `is_sticky`."""

    read: ClassVar[Log] = Log()

    def __init__(self, is_sticky: bool = False) -> None:
        self.start = self.position = 0
        self.is_sticky = is_sticky

    def __iter__(self) -> Iterator[Tensor]:
        start, self.start = self.start, self.start * self.is_sticky
        for row in range(start, ROWS):
            self.position = row + 1
            Rows.read.append(row)
            yield row + torch.rand(1)

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["position"]


class Buffered(Rows):
    """Its state lacks the rows in its buffer."""

    def __iter__(self) -> Iterator[Tensor]:
        buffer: list[Tensor] = []
        for row in super().__iter__():
            buffer.append(row)
            if len(buffer) > 3:
                yield buffer.pop(0)
        yield from buffer


def hugging_face(buffer_size: int = 0) -> Any:
    stream = pytest.importorskip("datasets").Dataset.from_dict({"x": range(ROWS)}).to_iterable_dataset(2)
    return stream.shuffle(seed=0, buffer_size=buffer_size) if buffer_size else stream


@pytest.mark.parametrize(
    ("make", "skipped"),
    [
        (Rows, 5),
        (lambda: Rows(is_sticky=True), 5),
        (Buffered, 0),
        (hugging_face, 5),
        (lambda: hugging_face(buffer_size=4), 0),
    ],
    ids=["exact", "sticky", "buffered", "datasets", "shuffled datasets"],
)
def test_a_state_is_used_only_if_it_reproduces_the_batches(make: Any, skipped: int) -> None:
    first, again = (LoaderBookmarks(DataLoader(make(), batch_size=2)) for _ in range(2))
    first.is_recording = True
    torch.manual_seed(0)
    batches = first.open(0)[1]
    expected = [next(batches) for _ in range(6)]  # one batch is read ahead
    bookmark = first.latest(0, consumed=5)
    expected += [*batches, *first.open(1)[1]]

    torch.manual_seed(0)
    again.resume_from(bookmark)
    found, batches = again.open(0, skip=5)
    assert found == skipped
    torch.testing.assert_close([*batches, *again.open(1)[1]], expected[skipped:], rtol=0, atol=0)


@pytest.mark.parametrize(("shard", "workers", "accumulate"), [(False, 1, 1), (False, 1, 2), (True, 2, 2)])
def test_a_run_resumes_without_reading_its_first_rows(
    tmp_path: Path, shard: bool, workers: int, accumulate: int
) -> None:
    def train(worker: Any) -> None:
        model = nn.Linear(1, 1, bias=False)
        nn.init.ones_(model.weight)
        data = DataLoader(Rows())
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 1e-3), data, shard=shard)
        for _ in worker.epochs(2):
            for x in loader:
                with worker.accumulate():
                    model(x).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
        wait_for(lambda: numbers(tmp_path / "run"))

    settings = {"workers": workers, "accumulate": accumulate}
    run = launch_threads(train, save_every=4, keep=100, runs=tmp_path, name="run", **settings)
    copy = back_to(run.folder, numbers(run.folder)[0], tmp_path / "copy")
    place = state_dicts.read(next(copy.glob("cuts/*/worker-0*")))["place"]
    assert place["read"] % accumulate == 0  # the gradients of an unfinished step are not saved
    Rows.read.clear()
    assert torch.equal(launch_threads(train, resume=copy, **settings).weights()["weight"], run.weights()["weight"])
    assert Rows.read.count(0) == workers * (1 - place["epoch"] + (place["read"] < 2))
