"""A `Worker` that communicates with nobody, so that a train function runs as a plain PyTorch program."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import torch
from torch import nn

from paceline.runtime.check.report import NotComparable
from paceline.train.worker import Worker


class Replay(Protocol):
    """The recorded run that a `PlainWorker` follows."""

    version: int
    gathered: list[Any]
    uses_own_generator: bool

    def prepare(self, things: Sequence[Any]) -> tuple[Any, ...]: ...


class PlainWorker(Worker):
    """Looks like worker 0 of 2, so that the script sizes its data and schedules as in the recorded run.

    `idle` is this process's real worker, which never prepares anything.
    """

    def __init__(self, idle: Worker, job: Any, replay: Replay) -> None:
        vars(self).update(vars(idle), job=job, record_weight=lambda _: None)
        self._replay = replay
        self._model = nn.ModuleList()

    @property
    def seed(self) -> int:  # type: ignore[override]
        self._replay.uses_own_generator = True
        return self.job.seed

    @property
    def version(self) -> int:
        return self._replay.version

    def prepare(self, *things: Any, **_: Any) -> Any:
        self._model.extend(each for each in things if isinstance(each, nn.Module))
        return self._replay.prepare(things)

    def steps(self, *bounds: int) -> Iterator[int]:
        return iter(range(*bounds))

    def accumulate(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        return nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        nn.utils.clip_grad_value_(parameters, clip_value)

    def without_gradient(self) -> list[str]:
        model = self._model[0] if len(self._model) == 1 else self._model
        return [name for name, p in model.named_parameters() if p.requires_grad and p.grad is None]

    def all_gather(self, name: str, value: Any = None, timeout_s: float = 1800.0, **_: Any) -> dict[int, Any]:
        for index, (recorded, _values) in enumerate(self._replay.gathered):
            if recorded == name:
                return self._replay.gathered.pop(index)[1]
        raise NotComparable(f"the workers made no call of all_gather({name!r}) here")

    @contextlib.contextmanager
    def evaluate(self) -> Iterator[None]:
        training = [module for module in self._model.modules() if module.training]
        self._model.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            for module in training:
                module.training = True

    def prefetch(self, embedding: Any, ids: Callable[[Any], Any]) -> None:
        """All rows are in this process."""

    def stop(self) -> None:
        """The replay ends where the recorded run did."""

    def save(self, path: Any = None, *, folder: Any = None) -> None:
        """The recorded run has written this file."""
