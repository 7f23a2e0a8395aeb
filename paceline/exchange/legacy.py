"""Run custom exchanges written for the earlier `paceline.exchange.core.Exchange`. New code uses `interfaces.py`.

`paceline/_aliases.py` serves the earlier base class, and the helpers whose signatures have changed, from here.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Protocol, cast

from torch import nn
from torch.optim import Optimizer

from paceline.exchange.client.connection import Client
from paceline.exchange.common.independent_step import report_step
from paceline.exchange.interfaces import Contribution, JoinResult, StepResult
from paceline.exchange.servers.weight_receiver import WeightReceiver
from paceline.model.replica.cpu import Replica
from paceline.model.spec import ModelSpec
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import WorkerProtocol
from paceline.protocol.worker.servers import ChunkArrivals, ServerProtocol

LEGACY_NAMES = {
    "submit": "offer",
    "flush": "give_rest",
    "discard": "drop",
    "load_final": "take_last",
    "optimizer_state": "state",
    "publish_edits": "settle",
    "latest_weights": "newest",
    "can_checkpoint": "can_save",
    "snapshot": "save",
    "stateful": "own",
    "resume_from": "go_on_from",
    "finish_replay": "catch_up",
}


class LegacyExchange(Protocol):
    """The earlier base class. `LEGACY_NAMES` and `LegacyAdapter` give the current name of each member.

    `part` is the index of an optimizer.
    """

    spec: ModelSpec
    steps: list[int]
    can_save: bool = True
    _offered: Contribution

    @property
    def version(self) -> int: ...
    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, foresee: Callable[[], float]
    ) -> m.Release: ...
    def come_back(self) -> m.Release | None: ...
    def wait(self) -> None: ...
    def contribute(self, contribution: Contribution) -> m.Release: ...
    def stand(self, part: int) -> None: ...
    def drop(self, part: int) -> None: ...
    def settle(self) -> None: ...
    def refresh(self, now: m.WeightsSent | None = None) -> None: ...
    def state(self, part: int) -> dict[Any, Any]: ...
    def take_last(self, versions: Sequence[int]) -> None: ...
    def go_on_from(self, model: Sequence[Path]) -> None: ...
    def catch_up(self) -> None: ...
    def save(self) -> tuple[Any, float]: ...
    def own(self) -> dict[str, Any]: ...
    def close(self) -> None: ...

    def offer(self, contribution: Contribution) -> None:
        self._offered = contribution

    def collect(self, part: int) -> m.Release:
        return self.contribute(self._offered)

    def give_rest(self) -> bool:
        return False

    @contextmanager
    def newest(self) -> Iterator[None]:
        self.refresh()
        yield


class LegacyAdapter:
    """Presents a `LegacyExchange` as an `Exchange`."""

    steps_locally = False
    optimizer_home = "independent"
    is_replaceable = True

    def __init__(self, legacy: LegacyExchange) -> None:
        self._legacy = legacy

    def __getattr__(self, name: str) -> Any:
        return getattr(self._legacy, LEGACY_NAMES.get(name, name))

    def for_optimizers(self, *_: Any) -> LegacyAdapter:
        return self

    def join(self, *args: Any) -> JoinResult:
        return JoinResult.from_message(self._legacy.join(*args))

    def save_stages(self, number: int) -> None:
        return None

    def state_only_on_leader(self) -> AbstractContextManager[object]:
        return nullcontext()

    def switching_mode(self, optimizer_index: int, call: str) -> AbstractContextManager[object]:
        return nullcontext(self.optimizer_state(optimizer_index))

    def skip_to(self, steps: Sequence[int]) -> None:
        self.steps[:] = map(max, self.steps, steps)

    def rejoin(self) -> JoinResult | None:
        release = self._legacy.come_back()
        return None if release is None else JoinResult.from_message(release)

    def contribute(self, contribution: Contribution) -> StepResult:
        return StepResult.from_message(self._legacy.contribute(contribution))

    def collect(self, optimizer_index: int, is_delayed: bool = False) -> StepResult:
        if is_delayed:
            self._legacy.stand(optimizer_index)
        return StepResult.from_message(self._legacy.collect(optimizer_index))


class WithShards(ServerProtocol):
    """A `ServerProtocol` with a fixed registration."""

    come_back, take_last = ServerProtocol.rejoin, ServerProtocol.load_final

    def __init__(self, place: WorkerProtocol, register: m.Register, arrived: ChunkArrivals) -> None:
        super().__init__(place, lambda: register, arrived)


class Values(WeightReceiver):
    """A `WeightReceiver` for a worker that registers no hashes, and therefore needs only `Replica.memory`."""

    def __init__(self, client: Client, arrived: ChunkArrivals, memory: Callable[..., memoryview | None]) -> None:
        super().__init__(client, arrived, cast(Replica, SimpleNamespace(memory=memory)), None)


def report(client: Client, contribution: Contribution, step: int, version: int, is_made: bool) -> m.Release:
    result = report_step(client, contribution, step, version, is_made)
    return m.Release(step, version, discarded="not finite" if result.discarded else "", stop=result.stop)
