"""Every kind of loader gives a split worker the batches of one process."""

import itertools
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import paceline
from paceline.errors import DataError
from paceline.split.loop import batch_weight
from paceline.split.loop.batch_weight import BatchWeight
from paceline.train.data.batch_sources import WHOLE, FsdpSlice
from paceline.train.data.source_choice import make_source
from tests.split.worker import scripts


def train(worker: paceline.Worker) -> None:
    data, kind, size = scripts.dataset(), worker.args["kind"], scripts.BATCH // 2
    batches = list(DataLoader(data, size))
    own = batches[worker.data_rank :: worker.data_world]
    loaders: dict[str, Any] = {
        "own": DataLoader(data, size),
        "batch sampler": DataLoader(data, batch_sampler=list(DataLoader(data, size).batch_sampler), num_workers=1),
        "per rank": own,
    }
    if kind == "none":
        *prepared, loader = *worker.prepare(*scripts.build()), own[:4]
    else:
        options = {"shard": kind == "batch sampler", "per_rank": kind == "per rank"}
        *prepared, loader = worker.prepare(*scripts.build(), loaders[kind], **options)
        assert len(loader) == 5
        next(iter(loader))
    for _ in range(2):
        for batch in loader:
            scripts.step(worker, *prepared, batch)


@pytest.mark.parametrize("kind", ["own", "batch sampler", "per rank", "none"])
def test_fsdp_ranks_share_the_data(tmp_path: Path, kind: str) -> None:
    run = scripts.launch(train, tmp_path, "fsdp=2", args={"kind": kind})
    batches = list(DataLoader(scripts.dataset(), scripts.BATCH))[: 4 if kind == "none" else 5]
    model, expected = scripts.one_process(batches * 2)
    scripts.assert_weights(run.weights(), model)
    assert scripts.logs(run) == [pytest.approx(values, rel=1e-9) for values in expected]


class Silent:
    def send(self, message: object) -> None:
        pass


def counted(source: Any, batches: Any) -> list[int]:
    return [int(batch) for batch in batches if source.pop_grant()[1] != 0]


def test_workers_with_unequal_fsdp_read_each_batch_of_a_stream_once() -> None:
    readers = [(0, WHOLE), *((1, FsdpSlice(rank, 3)) for rank in range(3))]
    for make in (lambda: iter(range(9)), lambda: DataLoader(range(9), sampler=iter(range(9)))):
        sources = [make_source(make(), True, rank, 2, 0, Silent(), share) for rank, share in readers]
        assert [counted(source, source.draw(0)) for source in sources] == [[0, 2, 4, 6, 8], [1, 7], [3], [5]]


@pytest.mark.parametrize("shard", [True, False])
@pytest.mark.parametrize("sizes", list(itertools.permutations([1, 2, 3])))
def test_a_stream_resumes_under_other_fsdp_sizes(shard: bool, sizes: tuple[int, ...]) -> None:
    seen, position = [], None
    for read, size in enumerate(sizes):
        sources = [make_source(range(9), shard, 0, 1, 0, Silent(), FsdpSlice(rank, size)) for rank in range(size)]
        seen += [next(source.resume(0, read, position)) for source in sources]
        position = sources[0].position()
    assert seen == list(range(6))


class Augmented(Dataset[Any]):
    def __len__(self) -> int:
        return 6

    def __getitem__(self, index: int) -> Any:
        unseeded = np.random.default_rng().random() if index > 3 else 0.0
        return *scripts.dataset()[index], torch.rand(()) + np.random.rand() + random.random() + unseeded


def train_augmented(worker: paceline.Worker) -> None:
    *prepared, loader = worker.prepare(*scripts.build(dropout=0.2), DataLoader(Augmented(), 2))
    seen = []
    for batch in loader:
        seen += [*batch[2].tolist(), torch.rand(()).item()]
        scripts.step(worker, *prepared, batch)
        torch.rand(worker.process_rank if worker.version == 2 else 0)
    scripts.record(worker, seen=seen)


def test_pipeline_ranks_get_the_same_augmentation_even_if_it_is_unseeded(tmp_path: Path) -> None:
    scripts.launch(train_augmented, tmp_path, "pipeline=2")
    first, second = scripts.records(tmp_path)
    assert first == second
    assert len(set(first["seen"])) == 9


def test_each_backward_pass_has_the_weight_stated_before_it() -> None:
    weight = BatchWeight(1)
    weight.on_batch([4, 3])
    assert weight.use() == 3
    for amount in (5, 7):
        weight.add(amount)
        assert weight.use() == weight.use() == amount
    weight.check(3)
    weight.on_batch([1, 0])
    assert weight.add(9) == weight.use() == 0


def test_a_loop_that_draws_ahead_of_a_short_batch_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    notices: list[str] = []
    monkeypatch.setattr(batch_weight, "notice", notices.append)
    weight = BatchWeight(0)
    for sizes in ([4, 4], [2, 1]):
        weight.on_batch(sizes)
        weight.use()
        weight.warn_if_ahead(sizes[0])
    assert not notices
    weight.warn_if_ahead(4)
    assert notices == [batch_weight.DRAWS_AHEAD]


def test_batches_that_are_drawn_first_must_be_shared_alike() -> None:
    weight = BatchWeight(0)
    weight.on_batch([4, 4])
    weight.on_batch([2, 1])
    weight.use()
    weight.check(1)  # the first batch was skipped
    weight.use()
    with pytest.raises(DataError, match="drew several batches"):
        weight.check(2)
