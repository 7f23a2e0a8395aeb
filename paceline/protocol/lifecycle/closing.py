"""Decide when a server may exit. The launcher then writes the summary, which needs every worker's last events."""

import math
from collections.abc import Hashable, Mapping

from paceline.protocol.membership.leases import Member

GRACE_S = 4.0
"""How long a server waits for joined processes after its run has ended."""


class Closing:
    """Tracks the links whose workers may still write their logs. The launcher itself waits for the first `launched`."""

    def __init__(self, launched: int) -> None:
        self._launched = launched
        self._writers: set[Hashable] = set()
        self._exit_by_s = math.inf

    @property
    def has_begun(self) -> bool:
        return not math.isinf(self._exit_by_s)

    def on_upload(self, link: Hashable) -> None:
        self._writers.add(link)

    def on_closed(self, link: Hashable) -> None:
        """Forget a link that has closed, or that a newer one has replaced."""
        self._writers.discard(link)

    def begin(self, links: Mapping[Member, Hashable], has_finished: bool, now_s: float) -> None:
        """End the run. `has_finished` is set on server 0 if there was no error."""
        self._exit_by_s = now_s + GRACE_S
        if has_finished:  # A joined worker that shares the run folder has uploaded nothing.
            self._writers.update(
                link for (role, rank), link in links.items() if role == "worker" and rank >= self._launched
            )

    def may_exit(self, is_relaying: bool, now_s: float) -> bool:
        """Return whether to exit now. While the server `is_relaying`, a process may still wait for a message."""
        return self.has_begun and (now_s >= self._exit_by_s or not (self._writers or is_relaying))
