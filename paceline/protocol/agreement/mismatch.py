"""A difference between two processes, and what the job's `on_mismatch` makes of it."""

from paceline.errors import PacelineError
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, broadcast
from paceline.utils.records import Record

OVERRIDE = 'If the difference is intended, set on_mismatch = "warn"'


class Difference(Record):
    """`error` describes the difference between two `ranks`. It `is_fatal` if training with it is certainly wrong."""

    error: PacelineError
    ranks: tuple[int, int]
    is_fatal: bool = False

    def stops(self, on_mismatch: str) -> bool:
        return on_mismatch == "stop" or (self.is_fatal and on_mismatch == "auto")

    def warning(self, on_mismatch: str) -> str:
        """Return the text to warn with, or raise the error."""
        if self.stops(on_mismatch):
            raise type(self.error)(self.error.what, f"{self.error.fix}. {OVERRIDE}")
        return str(self.error)

    def report(self, on_mismatch: str) -> list[Action]:
        """Warn in the run's log and on both workers, or raise the error."""
        text = self.warning(on_mismatch)
        return [LogEvent("mismatch", {"text": text}), *broadcast(self.ranks, m.Mismatch(text))]
