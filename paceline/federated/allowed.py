"""The rules of `Limits.allow`: which values a site lets the server choose for a setting or a script argument."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from paceline.errors import JobError

FORMS = 'give a range such as "0.001..0.1" or {min = 1, max = 5}, a list of values, or "*" for any value'


@dataclass(frozen=True)
class Range:
    """The numbers from `low` to `high`, both included."""

    low: float
    high: float

    def __contains__(self, value: Any) -> bool:
        return type(value) in (int, float) and self.low <= value <= self.high

    def __str__(self) -> str:
        return f"{self.low:g} to {self.high:g}"


@dataclass(frozen=True)
class Choices:
    """Listed values. Text is a glob pattern, and a list is allowed if all of its items are."""

    values: tuple[Any, ...]

    def __contains__(self, value: Any) -> bool:
        if "*" in self.values or value in self.values:
            return True
        if isinstance(value, list):
            return all(each in self for each in value)
        return isinstance(value, str) and any(fnmatchcase(value, each) for each in self.values if isinstance(each, str))

    def __str__(self) -> str:
        return " or ".join(map(repr, self.values)) or "no value"


def parse(name: str, rule: Any) -> Range | Choices:
    """Read one rule. Raises JobError.

    >>> 0.5 in parse("args.lr", "0..1"), "fedprox:1" in parse("algorithm", ["fedavg", "fedprox:*"])
    (True, True)
    """
    if isinstance(rule, list | tuple):
        return Choices(tuple(rule))
    if isinstance(rule, str) and ".." in rule and "/" not in rule:
        ends: Any = dict(zip(("min", "max"), rule.split("..", 1), strict=True))
    elif isinstance(rule, str | int | float):
        return Choices((rule,))
    else:
        ends = rule
    try:
        if ends and ends.keys() <= {"min", "max"}:
            low = ends.get("min", "")
            high = ends.get("max", "")
            found = Range(-math.inf if low == "" else float(low), math.inf if high == "" else float(high))
            if found.low <= found.high:
                return found
    except AttributeError, TypeError, ValueError:
        pass
    raise JobError(f"allow has {name} = {rule!r}", FORMS)


def rule_for(name: str, allow: Mapping[str, Any]) -> Range | Choices | None:
    """Return the rule for a name. "args.*" covers the script arguments that have no rule of their own."""
    key = name if name in allow or not name.startswith("args.") else "args.*"
    return parse(key, allow[key]) if key in allow else None
