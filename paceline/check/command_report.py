"""The result of checking a command, which its user can paste into a public bug report."""

import itertools
import os
import re
from collections.abc import Sequence
from typing import Any

import msgspec

from paceline.check.report import Report

HIDDEN = "***"
SECRET_NAME = re.compile(r"(token|key|secret|passw(or)?d|credentials?|auth|invitation)$", re.IGNORECASE)
SECRET_SHAPES = re.compile(r"\b(hf_|sk-|ghp_|github_pat_)[\w-]{8,}|(?<=://)[^/\s@]+(?=@)|(?<=\?)\w+=[^\s'\"]+")
"""Well-known tokens, and the user and the query of a URL."""

MIN_SECRET_LENGTH = 4


class CommandReport(Report):
    """Adds what was run, and where.

    Attributes:
        way: How the machines have shared the work, with the flag that selects it.
        plain_step_s: The median time of a step in the first plain run, and `shared_step_s` that on the machines.
        machines: The versions and the device of each.
    """

    command: str = ""
    way: str = ""
    plain_step_s: float | None = None
    shared_step_s: float | None = None
    speed_up: float | None = None
    machines: list[str] = msgspec.field(default_factory=list)

    @property
    def exit_code(self) -> int:
        """A resume that agrees says nothing about sharing, so 0 needs gradients that agree."""
        code = super().exit_code
        gradients = self.findings.get("gradients")
        return 2 if code == 0 and (gradients is None or gradients.status != "agrees") else code

    def _rows(self) -> list[tuple[str, str]]:
        rows = [("command", self.command)]
        rows += [(f"machine {index}", text) for index, text in enumerate(self.machines)]
        rows += [("way", self.way)] if self.way else []
        rows += self._finding_rows()
        if self.speed_up is not None:
            times = f"a step takes {self.shared_step_s:.3g} s instead of {self.plain_step_s:.3g} s"
            rows.append(("speed", f"{self.speed_up:.2f} times as fast as the plain command: {times}"))
        return rows + self._remark_rows()

    def without_secrets(self, command: Sequence[str]) -> CommandReport:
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

        return msgspec.convert(clean(msgspec.to_builtins(self)), CommandReport)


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
