"""Expand a grid of settings into the methods of a comparison."""

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from paceline import job as jobs
from paceline.errors import JobError
from paceline.job import Job
from paceline.policies import Policy

FIX = 'write an axis as --grid every=1,16; use | if values contain commas, as in --grid "when=bsp|quorum:2,0.5"'
SHORT = ("preset", "when")
"""Labels omit the names of these settings."""


def axes(texts: Iterable[str]) -> dict[str, list[str]]:
    """Parse `setting=a,b` or `setting=a|b`, merging repeated settings. Raises JobError.

    >>> axes(["every=1,16", "when=bsp|quorum:2,0.5", "every=64"])
    {'every': ['1', '16', '64'], 'when': ['bsp', 'quorum:2,0.5']}
    """
    found: dict[str, list[str]] = {}
    for text in texts:
        key, equals, rest = text.partition("=")
        values = [value.strip() for value in rest.split("|" if "|" in rest else ",")]
        if not (key.strip() and equals and all(values)):
            raise JobError(f"--grid {text!r}", FIX)
        found.setdefault(key.strip().removeprefix("--").replace("-", "_"), []).extend(values)
    return found


def methods(
    grid: Mapping[str, Sequence[Any]], make: Callable[[dict[str, Any]], Job], baseline: bool = False
) -> dict[str, Job]:
    """Return each combination's job by label. Raises JobError for an invalid job, or fewer than two methods."""
    found: dict[str, Job] = {}
    for values in itertools.product(*grid.values()):
        point = dict(zip(grid, values, strict=True))
        label = ", ".join(_label(key, value) for key, value in point.items()) or "distributed"
        if label in found:
            raise JobError(f"compare got {label!r} twice", "give each method once")
        try:
            found[label] = make(point)
        except JobError as error:
            raise JobError(f"{label}: {error.what}", error.fix) from None
    if len(found) + baseline < 2:
        fix = "give two or more, as in --when bsp --when ssp:3, or --grid every=1,16; or add --baseline"
        raise JobError(f"compare got {len(found) if grid else 0} methods", fix)
    if baseline and (fsdp := next(iter(found.values())).parallel.fsdp) > 1:
        what = f"the baseline trains without data parallelism, but the first method has fsdp = {fsdp}"
        raise JobError(what, "leave the baseline out, or put a method without fsdp first")
    return found


def _label(key: str, value: Any) -> str:
    """
    >>> _label("when", "ssp"), _label("every", 16)
    ('ssp:3', 'every=16')
    """
    if key == "when":
        return jobs.label(jobs.policy(value)) if isinstance(value, str | Policy) else str(value)
    return str(value) if key in SHORT else f"{key}={value}"
