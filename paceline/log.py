"""Send the `paceline` logger to stderr, independently of the application's root logger."""

from __future__ import annotations

import functools
import logging
import sys

PREFIX = "paceline: "
"""Starts every diagnostic. The launcher shows such a line once, however many processes print it."""

_logger = logging.getLogger("paceline")


class _StderrHandler(logging.Handler):
    """Looks up `sys.stderr` for each record, because the progress display and notebooks replace it."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            sys.stderr.write(f"{PREFIX}{self.format(record)}\n")
            sys.stderr.flush()
        except Exception:
            self.handleError(record)


def configure() -> None:
    """Install the handler and default to level INFO, unless the application has already set its own."""
    if not _logger.handlers:
        _logger.addHandler(_StderrHandler())
        _logger.propagate = False
    _logger.setLevel(_logger.level or logging.INFO)


@functools.cache
def notice(text: str) -> None:
    """Log a warning once per process. A line relayed from a child already has the prefix."""
    _logger.disabled = False  # dictConfig() disables existing loggers by default, which would hide wrong results.
    _logger.warning(text.removeprefix(PREFIX), stacklevel=2)
