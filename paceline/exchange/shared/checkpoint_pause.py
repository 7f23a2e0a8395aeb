"""Pause shared-memory steps while a checkpoint is copied, so that it holds exactly the reported steps.

A worker between steps confirms the pause in the background, so no worker waits longer than one step plus the copy.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from paceline.exchange.client.connection import Client
from paceline.protocol import messages as m


class CheckpointPause:
    """A worker's side of the pause."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._is_paused = self._is_stepping = False
        client.route(m.Halt, self._on_pause, self._reset)

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Wrap a step and its announcement. Wait first if steps are paused; raises the run's error if it ends."""
        self._client.wait(self._begin)
        try:
            yield
        finally:
            self._client.call(self._end)

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def _begin(self) -> bool:
        self._is_stepping = not self._is_paused
        return self._is_stepping

    def _end(self) -> None:
        self._is_stepping = False
        if self._is_paused:
            self._client.send(m.Halted())

    def _on_pause(self, _: int, message: m.Halt, __: memoryview) -> None:
        self._is_paused = not message.over
        if self._is_paused and not self._is_stepping:
            self._client.send(m.Halted())

    def _reset(self) -> None:
        self._is_paused = False
