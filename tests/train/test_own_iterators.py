"""A DataLoader subclass with its own iterator is divided among the workers, or refused."""

import itertools

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from paceline.errors import DataError
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice

DATA = torch.arange(24.0)[:, None]


class Forever:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return itertools.chain.from_iterable(itertools.repeat(self.batches))


class OpenedOnce(DataLoader):
    is_eager = True

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        vars(self)["batch_sampler"] = Forever(self.batch_sampler)
        self.stream = super().__iter__() if self.is_eager else None

    def __len__(self):
        return len(self.batch_sampler.batches)

    def __iter__(self):
        self.stream = super().__iter__() if self.stream is None else self.stream
        return itertools.islice(self.stream, len(self))


class OpenedLater(OpenedOnce):
    is_eager = False


class Slicing(DataLoader):
    def __iter__(self):
        return iter(self.dataset.split(self.batch_size))


class Converting(DataLoader):
    def __iter__(self):
        return (batch.float() for batch in super().__iter__())


def epochs(make, workers, folder):
    """Return the examples that all workers together trained on in each of two epochs."""
    seen = [[], []]

    def train(worker):
        model = torch.nn.Linear(1, 1)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), make(worker))
        for epoch in seen:
            for x in loader:
                epoch += x.flatten().tolist()
                model(x).mean().backward()
                optimizer.step()
                optimizer.zero_grad()

    notice.cache_clear()
    launch_threads(train, workers=workers, runs=str(folder))
    return [sorted(epoch) for epoch in seen]


@pytest.mark.parametrize(("kind", "workers"), [(OpenedOnce, 2), (OpenedOnce, 1), (Slicing, 1), (Converting, 2)])
def test_each_epoch_covers_the_data_once(kind, workers, tmp_path):
    assert epochs(lambda _: kind(DATA, 4), workers, tmp_path) == [list(range(24))] * 2


def test_a_loader_that_the_script_has_divided_is_left_alone(tmp_path, capfd):
    def make(worker):
        return OpenedOnce(DATA, 4, sampler=DistributedSampler(DATA, 2, worker.rank, shuffle=False))

    assert epochs(make, 2, tmp_path) == [list(range(24))] * 2
    assert "pass shard=False" in capfd.readouterr().err


def test_a_loader_that_ignores_its_sampler_is_refused(tmp_path):
    with pytest.raises(DataError, match="Slicing has its own iterator"):
        epochs(lambda _: Slicing(DATA, 4), 2, tmp_path)


def test_a_loader_that_counts_out_whole_epochs_warns(tmp_path, capfd):
    assert len(epochs(lambda _: OpenedLater(DATA, 4), 2, tmp_path)[0]) == 48
    assert "an epoch covers the data 2 times" in capfd.readouterr().err
