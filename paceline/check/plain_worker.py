"""A worker that communicates with nobody, so that a train function runs as a plain PyTorch program."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from torch import Tensor, nn
from torch.utils.data import DataLoader

from paceline.check.report import NotComparable
from paceline.job import Job
from paceline.train.base_worker import BaseWorker
from paceline.train.data.batch_size import resized
from paceline.train.library_loop import LibraryLoop
from paceline.train.sync_batch_norm import keep_local, sync_layers


class Replay(Protocol):
    """The recorded run that a `PlainWorker` follows."""

    gathered: list[Any]
    uses_own_generator: bool

    @property
    def version(self) -> int: ...

    def prepare(self, things: Sequence[Any]) -> tuple[Any, ...]: ...


class PlainRun(Replay, Protocol):
    """The recorder of an `OnlyWorker`."""

    def add_loss(self, loss: Tensor) -> None: ...

    def end(self) -> object: ...


class PlainWorker(BaseWorker):
    """Looks like worker 0 of `job.workers`, so that the script sizes its data and schedules as in the recorded run."""

    rank = data_rank = 0

    def __init__(self, job: Job, replay: Replay) -> None:
        self.job, self.args = job, job.args
        self.record_weight = lambda _: None
        self.cleanup = contextlib.ExitStack()
        self._replay = replay
        self._models = nn.ModuleList()

    @property
    def seed(self) -> int:  # type: ignore[override]
        self._replay.uses_own_generator = True
        return self.job.seed

    @property
    def version(self) -> int:
        return self._replay.version

    @property
    def stopped(self) -> bool:
        return False

    def prepare(self, *things: Any, shard: bool = True, per_rank: bool = False) -> Any:
        self._models.extend(each for each in things if isinstance(each, nn.Module))
        keep_local(sync_layers(self._models), self.cleanup)
        return self._replay.prepare(things)

    def _prepared_model(self, call: str) -> nn.Module:
        return self._models[0] if len(self._models) == 1 else self._models

    def library_loop(self) -> LibraryLoop:
        loop = LibraryLoop(self.cleanup)
        loop.world = self.world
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
        if self.world == 1:
            return {0: value}
        for index, (recorded, _values) in enumerate(self._replay.gathered):
            if recorded == name:
                return self._replay.gathered.pop(index)[1]
        raise NotComparable(f"the workers made no call of all_gather({name!r}) here")

    def log(self, **values: Any) -> None:
        """The recorded run has logged them."""

    def stop(self) -> None:
        """The replay ends where the recorded run did."""

    def save(self, path: Any = None) -> None:
        """The recorded run has written this file."""


class OnlyWorker(PlainWorker):
    """What `paceline.join()` returns in the plain runs of a checked command. It follows no other run."""

    def __init__(self, job: Job, recorder: PlainRun) -> None:
        super().__init__(job, recorder)
        self._recorder = recorder

    def prepare(self, *things: Any, shard: bool = True, per_rank: bool = False) -> Any:
        for model in (each for each in things if isinstance(each, nn.Module)):
            self.prepare_frozen(model)  # Machines move a prepared model to their device too.
        things = tuple(self.apply_batch_size(each) if isinstance(each, DataLoader) else each for each in things)
        prepared = super().prepare(*things)
        return prepared[0] if len(prepared) == 1 else prepared

    def backward(self, *args: Any, **kwargs: Any) -> Tensor:
        loss = super().backward(*args, **kwargs)
        self._recorder.add_loss(loss)
        return loss

    def stop(self) -> None:
        self._recorder.end()

    def leave(self) -> None:
        """There is no run to leave."""

    def __enter__(self) -> OnlyWorker:
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()
