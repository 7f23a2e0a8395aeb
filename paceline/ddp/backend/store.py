"""The `torch.distributed.Store` of a rank. It replaces torchrun's `TCPStore`, which needs a port of its own."""

# mypy: disable-error-code="override"

import contextlib
import itertools
import queue
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import msgspec
import torch.distributed as dist

from paceline.ddp.backend.runner import TICK_S
from paceline.model.tensor_bytes import Bytes
from paceline.protocol import messages as m


class LinkStore(dist.Store):
    """Sends each call to the run's hub with `post`, and waits until `deliver` gets the reply.

    Args:
        now_s: Reads the clock of the program's timeouts.
    """

    def __init__(self, post: Callable[[bytes], object], now_s: Callable[[], float]) -> None:
        super().__init__()
        self._post = post
        self._now_s = now_s
        self._numbers = itertools.count()
        self._replies: dict[int, queue.SimpleQueue[m.StoreReply]] = {}

    def deliver(self, payload: Bytes) -> None:
        reply = msgspec.msgpack.decode(payload, type=m.StoreReply)
        if (waiting := self._replies.get(reply.number)) is not None:  # Its caller may have timed out.
            waiting.put(reply)

    def set(self, key: str, value: str | bytes) -> None:
        self._ask("set", [key], value=_as_bytes(value))

    def append(self, key: str, value: str | bytes) -> None:
        """PyTorch's fallback would lose one of two equal values that ranks append at the same time."""
        self._ask("append", [key], value=_as_bytes(value))

    def get(self, key: str) -> bytes:
        return self._ask("get", [key]).value

    def add(self, key: str, amount: int) -> int:
        return self._ask("add", [key], amount=amount).count

    def compare_set(self, key: str, expected: str | bytes, value: str | bytes) -> bytes:
        return self._ask("compare_set", [key], value=_as_bytes(value), expected=_as_bytes(expected)).value

    def delete_key(self, key: str) -> bool:
        return bool(self._ask("delete_key", [key]).count)

    def check(self, keys: Sequence[str]) -> bool:
        return bool(self._ask("check", keys).count)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._ask("wait", keys, timeout)

    def list_keys(self) -> list[str]:
        return list(self._ask("list_keys", []).keys)

    def num_keys(self) -> int:
        return len(self.list_keys())

    def clone(self) -> LinkStore:
        """Any number of threads can use this one."""
        return self

    deleteKey = delete_key
    getNumKeys = num_keys

    def _ask(
        self, method: m.StoreMethod, keys: Sequence[str], timeout: timedelta | None = None, **fields: Any
    ) -> m.StoreReply:
        request = m.StoreRequest(next(self._numbers), method, tuple(keys), **fields)
        timeout_s = (timeout or self.timeout).total_seconds()  # type: ignore[attr-defined]
        waiting = self._replies[request.number] = queue.SimpleQueue()
        self._post(msgspec.msgpack.encode(request))
        try:
            reply = self._await(waiting, timeout_s)
        finally:
            del self._replies[request.number]
        if reply is None:
            self._post(msgspec.msgpack.encode(m.StoreRequest(request.number, "cancel")))
            raise dist.DistStoreError(f"the store's {method}({list(keys)}) has reached its timeout of {timeout_s:g} s")
        if reply.error:
            raise dist.DistStoreError(reply.error)
        return reply

    def _await(self, waiting: queue.SimpleQueue[m.StoreReply], timeout_s: float) -> m.StoreReply | None:
        """As in PyTorch's stores, a timeout of zero means none."""
        deadline_s = self._now_s() + timeout_s + TICK_S
        while not timeout_s or self._now_s() < deadline_s:
            with contextlib.suppress(queue.Empty):
                return waiting.get(timeout=TICK_S)
        return None


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
