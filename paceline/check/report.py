"""The result of a check, as text or JSON."""

import textwrap
from typing import Literal

import msgspec


class Finding(msgspec.Struct, frozen=True):
    """The outcome of one comparison. `step` counts updates from 1; it and `parameter` locate the first difference."""

    status: Literal["agrees", "differs", "failed", "not checked"]
    detail: str
    cause: str = ""
    step: int | None = None
    parameter: str | None = None


class Report(msgspec.Struct):
    """The findings by comparison, explanations of expected differences, and the warnings that the workers printed."""

    findings: dict[str, Finding] = {}
    notes: list[str] = []
    warnings: list[str] = []

    @property
    def exit_code(self) -> int:
        """1 after a fault, 2 if nothing could be compared, and otherwise 0."""
        statuses = {finding.status for finding in self.findings.values()}
        return 1 if statuses & {"differs", "failed"} else 0 if "agrees" in statuses else 2

    def to_json(self) -> str:
        return msgspec.json.format(msgspec.json.encode(self)).decode()

    def _rows(self) -> list[tuple[str, str]]:
        return self._finding_rows() + self._remark_rows()

    def _finding_rows(self) -> list[tuple[str, str]]:
        rows = []
        for name, finding in self.findings.items():
            rows.append((name, f"{finding.status}: {finding.detail}"))
            rows += [("", f"likely cause: {finding.cause}")] if finding.cause else []
        return rows

    def _remark_rows(self) -> list[tuple[str, str]]:
        return [("note", text) for text in self.notes] + [("warning", text) for text in self.warnings]

    def __str__(self) -> str:
        lines = [
            textwrap.fill(text, 110, initial_indent=f"{name:<14}", subsequent_indent=" " * 14, break_long_words=False)
            for name, text in self._rows()
        ]
        verdict = ("No fault was found.", "The check found a fault.", "Nothing could be compared.")[self.exit_code]
        return "\n".join([*lines, verdict])


class NotComparable(BaseException):
    """Ends a comparison that has no meaning for this script. A script's `except Exception` does not catch it."""
