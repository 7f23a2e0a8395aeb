"""Tell the operator which sites the server waits for or has dropped, and end a long wait for connections."""

from __future__ import annotations

import logging
import math
import shlex
from pathlib import Path
from typing import Any

from paceline.costs.units import Seconds
from paceline.errors import TimedOut
from paceline.federated.report.text import printable
from paceline.federated.server import Server

logger = logging.getLogger(__name__)

FIRST_REPORT_S, MAX_REPORT_GAP_S = 30.0, 600.0
MAX_NAMES = 10


class WaitMonitor:
    """Watches a deployed server. Call `check` regularly, and add `on_event` to `RunFolder.listeners`."""

    def __init__(self, server: Server, folder: Path, timeout_s: float, now: float) -> None:
        self._server, self._folder, self._timeout_s = server, folder, timeout_s
        self._stage, self._since_s = (server.state.round, server.open_round), now
        self._report_after_s = FIRST_REPORT_S
        self._last_dropout: dict[tuple[str, str], str] = {}

    def check(self, now: float) -> None:
        """Log a long wait at growing intervals. Raises TimedOut if no round could start for `timeout_s`."""
        server = self._server
        if server.done:
            return
        if (stage := (server.state.round, server.open_round)) != self._stage:
            self._stage, self._since_s, self._report_after_s = stage, now, FIRST_REPORT_S
        waited_s = now - self._since_s
        if waited_s >= self._timeout_s and server.open_round is None and server.deadline == math.inf:
            resume = f"paceline federate serve --resume {shlex.quote(str(self._folder))}"
            raise TimedOut(self._describe(waited_s), f"continue with {resume}, and raise --timeout-s to wait longer")
        if waited_s >= self._report_after_s:
            self._report_after_s = waited_s + min(waited_s, MAX_REPORT_GAP_S)
            logger.info("%s", self._describe(waited_s))

    def on_event(self, kind: str, event: dict[str, Any]) -> None:
        """Log a dropout, unless the site's previous one in that phase had the same reason."""
        if kind == "dropout" and self._last_dropout.get(key := (event["client"], event["phase"])) != event["reason"]:
            self._last_dropout[key] = event["reason"]
            logger.info("%s", printable("round {round} ({phase}): site {client} dropped out: {reason}".format(**event)))

    def _describe(self, waited_s: float) -> str:
        server, waited = self._server, Seconds(round(waited_s))
        if current := server.open_round:
            return f"round {current.number} ({current.phase}) has waited {waited} for {_names(list(current.pending))}"
        offline = sorted(server.state.clients.keys() - server.state.revoked - server.connected)
        missing = f"offline: {_names(offline)}" if offline else "no other site has a key"
        return f"the server has waited {waited} for more sites ({len(server.connected)} online; {missing})"


def _names(names: list[str]) -> str:
    return ", ".join(names[:MAX_NAMES]) + (f" and {len(names) - MAX_NAMES:,} more" if names[MAX_NAMES:] else "")
