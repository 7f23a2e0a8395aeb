"""Send the `paceline` logger to stderr, independently of the application's root logger."""

import logging
import re
import sys
import time

from paceline.utils.advice import reworded

PREFIX = "paceline: "
"""Starts every diagnostic. The launcher shows such a line once, however many processes print it."""

_logger = logging.getLogger("paceline")


class _StderrHandler(logging.Handler):
    """Looks up `sys.stderr` for each record, because the progress display and notebooks replace it."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            sys.stderr.write(f"{PREFIX}{reworded(self.format(record))}\n")
            sys.stderr.flush()
        except Exception:
            self.handleError(record)


def configure() -> None:
    """Install the handler and default to level INFO, unless the application has already set its own."""
    if not _logger.handlers:
        _logger.addHandler(_StderrHandler())
        _logger.propagate = False
    _logger.setLevel(_logger.level or logging.INFO)


class ignoring_errors:
    """Like `contextlib.suppress(Exception)`, but the error is logged with its traceback at level DEBUG.

    Use it around code of the script or of a library that may raise anything, if paceline has a fallback.

    Args:
        attempt: What the block does, such as "reading the loader's state".
        *others: Further classes to catch, such as `SystemExit`.
    """

    def __init__(self, attempt: str, *others: type[BaseException]) -> None:
        self._attempt = attempt
        self._caught: tuple[type[BaseException], ...] = (Exception, *others)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        is_caught = isinstance(error, self._caught)
        if is_caught:
            _logger.debug("%s has failed", self._attempt, exc_info=error)
        return is_caught


class TransferProgress:
    """Logs how far a long transfer has come. A short one logs nothing."""

    INTERVAL_S = 5.0

    def __init__(self, what: str, total_bytes: int) -> None:
        self._what = what
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._began_s = self._shown_s = time.monotonic()

    def reach(self, position: int, is_shown: bool = True) -> None:
        """Count the bytes up to `position`."""
        self.advance(position - self._done_bytes, is_shown)

    def advance(self, nbytes: int, is_shown: bool = True) -> None:
        """Count more bytes."""
        self._done_bytes += nbytes
        now_s = time.monotonic()
        if is_shown and now_s - self._shown_s >= self.INTERVAL_S and self._done_bytes:
            self._shown_s = now_s
            done = self._done_bytes / 1e6
            total = self._total_bytes / 1e6
            left_s = (now_s - self._began_s) * (total - done) / done
            _logger.info("%s: %.0f of %.0f MB, about %.0f s left", self._what, done, total, left_s)


class _Notice:
    """Logs a warning once per process, as one line. A line relayed from a child already has the prefix."""

    def __init__(self) -> None:
        self._said: dict[str, object] = {}

    def __call__(self, text: str, topic: str = "") -> None:
        """Log `text`, unless it has been logged before. Of the texts that share a `topic`, only the first appears."""
        token = object()
        if self._said.setdefault(topic or text, token) is token:  # Of several threads, exactly one is the first.
            _logger.disabled = False  # dictConfig() disables existing loggers by default, which hides wrong results.
            _logger.warning(re.sub(r"\s*\n\s*", " ", text.removeprefix(PREFIX)), stacklevel=2)

    def cache_clear(self) -> None:
        """Let every warning appear again."""
        self._said.clear()


notice = _Notice()
