"""The result of a check, which its user can paste into a public bug report."""

import itertools
import os
import re
import textwrap
from collections.abc import Sequence
from typing import Any, Literal

import msgspec

HIDDEN = "***"
SECRET_NAME = re.compile(r"(token|key|secret|passw(or)?d|credentials?|auth|invitation)$", re.IGNORECASE)
SECRET_SHAPES = re.compile(r"\b(hf_|sk-|ghp_|github_pat_)[\w-]{8,}|(?<=://)[^/\s@]+(?=@)|(?<=\?)\w+=[^\s'\"]+")
"""Well-known tokens, and the user and the query of a URL."""

MIN_SECRET_LENGTH = 4


class Finding(msgspec.Struct, frozen=True):
    """The outcome of one comparison. `step` counts updates from 1; it and `parameter` locate the first difference."""

    status: Literal["agrees", "differs", "failed", "not checked"]
    detail: str
    cause: str = ""
    step: int | None = None
    parameter: str | None = None


class Report(msgspec.Struct):
    """What was run, and what has been found.

    Attributes:
        findings: The outcome of each comparison, by its name.
        notes: Explanations of what was left out, and of expected differences.
        warnings: Those that paceline has printed in the shared runs.
        way: How the machines have shared the work, with the flag that selects it.
        plain_step_s: The median time of a step in the first plain run, and `shared_step_s` that on the machines.
        machines: The versions and the device of each.
        file: Where the report's text is saved, beside the output of the runs.
    """

    findings: dict[str, Finding] = {}
    notes: list[str] = []
    warnings: list[str] = []
    command: str = ""
    way: str = ""
    plain_step_s: float | None = None
    shared_step_s: float | None = None
    speed_up: float | None = None
    machines: list[str] = []
    file: str = ""

    @property
    def exit_code(self) -> int:
        """1 after a fault, 2 if nothing could be compared, and otherwise 0."""
        statuses = {finding.status for finding in self.findings.values()}
        if statuses & {"differs", "failed"}:
            return 1
        if "gradients" in self.findings:  # A resume that agrees says nothing about sharing.
            statuses = {self.findings["gradients"].status}
        return 0 if "agrees" in statuses else 2

    def to_json(self) -> str:
        return msgspec.json.format(msgspec.json.encode(self)).decode()

    def __str__(self) -> str:
        lines = [
            textwrap.fill(text, 110, initial_indent=f"{name:<14}", subsequent_indent=" " * 14, break_long_words=False)
            for name, text in self._rows()
        ]
        verdict = ("No fault was found.", "The check found a fault.", "Nothing could be compared.")[self.exit_code]
        return "\n".join([*lines, verdict])

    def _rows(self) -> list[tuple[str, str]]:
        rows = [("command", self.command)]
        rows += [(f"machine {index}", text) for index, text in enumerate(self.machines)]
        rows += [("way", self.way)] if self.way else []
        for name, finding in self.findings.items():
            rows.append((name, f"{finding.status}: {finding.detail}"))
            rows += [("", f"likely cause: {finding.cause}")] if finding.cause else []
        if self.speed_up is not None:
            times = f"a step takes {self.shared_step_s:.3g} s instead of {self.plain_step_s:.3g} s"
            rows.append(("speed", f"{self.speed_up:.2f} times as fast as the plain command: {times}"))
        return rows + [("note", text) for text in self.notes] + [("warning", text) for text in self.warnings]

    def without_secrets(self, command: Sequence[str]) -> Report:
        """Return a copy without the secrets of the command and the environment, and without the home folder."""
        secrets = sorted(_secrets(command), key=len, reverse=True)
        home = os.path.expanduser("~").rstrip("/")

        def clean(value: Any) -> Any:
            if isinstance(value, dict):
                return {key: clean(each) for key, each in value.items()}
            if isinstance(value, list):
                return [clean(each) for each in value]
            if not isinstance(value, str) or value in ("agrees", "differs", "failed", "not checked"):
                return value
            for secret in secrets:
                value = value.replace(secret, HIDDEN)
            return SECRET_SHAPES.sub(HIDDEN, value.replace(f"{home}/", "~/") if home else value)

        return msgspec.convert(clean(msgspec.to_builtins(self)), Report)


def _secrets(command: Sequence[str]) -> set[str]:
    """Return the values of variables and arguments whose names suggest a secret.

    >>> sorted(_secrets(["train.py", "--hub_token", "abcd", "api.key=efgh", "--tokenizer", "gpt2"]) - _secrets([]))
    ['abcd', 'efgh']
    """
    words = [part for word in command for part in word.split()]  # `sh -c` has a whole command in one word.
    pairs = [(name, value) for name, value in os.environ.items() if len(value) >= 2 * MIN_SECRET_LENGTH]
    pairs += [(word.partition("=")[0], word.partition("=")[2]) for word in words]
    for sequence in (command, words):
        pairs += [(flag, value) for flag, value in itertools.pairwise(sequence) if flag.startswith("-")]
    values = {value.strip("'\"") for name, value in pairs if SECRET_NAME.search(name) and not value.startswith("--")}
    return {value for value in values if len(value) >= MIN_SECRET_LENGTH}
