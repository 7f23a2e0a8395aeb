"""Let the worker protocol's coroutines call a blocking exchange when they rejoin, end an epoch or leave the run."""

from collections.abc import Callable, Sequence
from typing import Any

from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Coroutine, WeightSync
from paceline.train.exchange.interfaces import Exchange


class ExchangeWeightSync(WeightSync):
    """Forwards to an exchange. The `rejoin` callback also drops the worker's in-flight batches."""

    def __init__(self, exchange: Exchange, rejoin: Callable[[], object]) -> None:
        self._exchange = exchange
        self._rejoin = rejoin

    def rejoin(self) -> Coroutine[object]:
        return _call(self._rejoin)

    def wait(self) -> Coroutine[None]:
        return _call(self._exchange.wait)

    def publish_edits(self) -> Coroutine[None]:
        return _call(self._exchange.publish_edits)

    def refresh(self, now: m.WeightsSent | None = None) -> Coroutine[None]:
        return _call(self._exchange.refresh, now)

    def finish_replay(self) -> Coroutine[None]:
        return _call(self._exchange.finish_replay)

    def load_final(self, versions: Sequence[int]) -> Coroutine[None]:
        return _call(self._exchange.load_final, versions)


def _call(function: Callable[..., object], *args: Any) -> Coroutine[None]:
    function(*args)
    yield from ()
