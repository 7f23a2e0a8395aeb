"""Helpers for tests of a federation on loopback."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

WAIT_S = 90.0


def wait_for(condition: Callable[[], object], timeout_s: float = WAIT_S) -> None:
    until_s = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < until_s, "timed out"
        time.sleep(0.01)


def in_background(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future:
    """Call a function in a daemon thread, which cannot keep a failed test run from exiting."""
    future: Future = Future()

    def run() -> None:
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
