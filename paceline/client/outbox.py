"""Send the routine messages of very short steps together, because each frame wakes several threads."""

import math
import time
from collections.abc import Callable

from paceline.protocol import messages as m

SHORT_STEP_S = 0.01
HOLD_S = 0.02
"""Held messages leave with the first one that is this much younger than the last frame."""


class Outbox:
    """Passes a worker's messages to `send` in order. Call `flush` before waiting for a reply, and periodically.

    Attributes:
        may_hold: Whether step reports and prefetches may wait, because the worker does not wait for their answers.
    """

    def __init__(
        self, send: Callable[[m.Message | list[m.Message]], object], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.may_hold = False
        self._send = send
        self._clock = clock
        self._held: list[m.Message] = []
        self._stepped_s = self._flushed_s = -math.inf
        self._has_short_steps = False

    def put(self, message: m.Message) -> None:
        self._held.append(message)
        if not (self.may_hold and self._can_wait(message)):
            self.flush()

    def flush(self) -> None:
        if self._held:
            held = self._held
            self._held = []
            self._flushed_s = self._clock()
            self._send(held if len(held) > 1 else held[0])

    def _can_wait(self, message: m.Message) -> bool:
        now_s = self._clock()
        if isinstance(message, m.Announce):
            self._has_short_steps = now_s - self._stepped_s < SHORT_STEP_S
            self._stepped_s = now_s
        elif not isinstance(message, m.RequestBatch) or message.wait:
            return False
        return self._has_short_steps and now_s - self._flushed_s < HOLD_S
