"""Make `preset="auto"` take local steps on any machine, with a result that a test can compute."""

from collections.abc import Callable
from typing import Any

from paceline.exchange import autotuned
from paceline.exchange.servers import worker as servers
from paceline.protocol import messages as m


def pretend_slow_link(patch: Callable[[Any, str, Any], None] = setattr) -> None:
    """Report a round trip of days, which no codec shortens, and average the workers' deltas without outer momentum."""
    patch(servers, "measure_link", lambda *_: m.LinkSpeed(1e9, 1e6))
    patch(autotuned, "overlapped_settings", lambda *_: {"lr": 1.0, "momentum": 0.0})
