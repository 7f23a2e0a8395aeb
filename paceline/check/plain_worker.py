"""A worker that communicates with nobody, so that a train function runs as a plain PyTorch program."""

import contextlib
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from paceline.check.recorder import Recorder
from paceline.job import Job
from paceline.train.base_worker import BaseWorker
from paceline.train.data.batch_size import resized
from paceline.train.library_loop import LibraryLoop
from paceline.train.sync_batch_norm import keep_local, sync_layers


class PlainWorker(BaseWorker):
    """Looks like worker 0 of `job.workers`, so that the script sizes its data and schedules as in the recorded run."""

    rank = data_rank = 0
    has_given_seed = False
    """Whether the script has read `seed`, and so may have a generator of its own."""

    def __init__(self, job: Job, recorder: Recorder) -> None:
        self.job = job
        self.args = job.args
        self.record_weight = lambda _: None
        self.cleanup = contextlib.ExitStack()
        self._recorder = recorder
        self._models = nn.ModuleList()

    @property
    def seed(self) -> int:  # type: ignore[override]
        self.has_given_seed = True
        return self.job.seed

    @property
    def version(self) -> int:
        return self._recorder.step

    @property
    def stopped(self) -> bool:
        return False

    def prepare(self, *things: Any, shard: bool = True, per_rank: bool = False) -> Any:
        self._models.extend(each for each in things if isinstance(each, nn.Module))
        keep_local(sync_layers(self._models), self.cleanup)
        return things[0] if len(things) == 1 else things

    def _prepared_model(self, call: str) -> nn.Module:
        return self._models[0] if len(self._models) == 1 else self._models

    def library_loop(self) -> LibraryLoop:
        loop = LibraryLoop(self.cleanup)
        loop.world = self.data_world
        return loop

    def apply_batch_size(self, loader: Any) -> Any:
        return resized(loader, self.job.batch_size)

    def epochs(self, *bounds: int) -> Iterator[int]:
        return iter(range(*bounds))

    def steps(self, *bounds: int) -> Iterator[int]:
        return iter(range(*bounds))

    def keep[Kept](self, name: str, thing: Kept) -> Kept:
        return thing

    def all_gather(
        self, name: str, value: Any = None, timeout_s: float = 1800.0, *, per_rank: bool = False
    ) -> dict[int, Any]:
        return {0: value}

    def log(self, **values: Any) -> None:
        """The recorded run has logged them."""

    def stop(self) -> None:
        """The replay ends where the recorded run did."""

    def save(self, path: Any = None) -> None:
        """The recorded run has written this file."""

    def leave(self) -> None:
        """There is no run to leave."""

    def __enter__(self) -> PlainWorker:
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()


class OnlyWorker(PlainWorker):
    """What `paceline.join()` returns in the plain runs of a checked command. It follows no other run."""

    def prepare(self, *things: Any, shard: bool = True, per_rank: bool = False) -> Any:
        for model in (each for each in things if isinstance(each, nn.Module)):
            self.prepare_frozen(model)  # Machines move a prepared model to their device too.
        things = tuple(self.apply_batch_size(each) if isinstance(each, DataLoader) else each for each in things)
        return super().prepare(*things)

    def backward(self, *args: Any, **kwargs: Any) -> Tensor:
        loss = super().backward(*args, **kwargs)
        self._recorder.add_loss(loss)
        return loss

    def stop(self) -> None:
        self._recorder.end()
