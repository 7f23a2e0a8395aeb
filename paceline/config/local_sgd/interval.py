"""The `every` setting: the schedule of local steps between exchanges."""

import math
import re
from dataclasses import dataclass

from paceline.errors import JobError

GROWING = "2, 4 from 10%, 16 from 30%"
"""The schedule of "auto". Frequent exchanges matter most early, while the weights change quickly."""

PHASE = re.compile(r"(\d+)(?:\s+from\s+(\d+(?:\.\d+)?)(%?))?")
FIX = f'give a number of steps, or phases, as in "{GROWING}" or "1, 8 from 500"'


@dataclass(frozen=True)
class Every:
    """A schedule of (interval, start) phases. A start is a step number or, with `shares`, a fraction of the run.

    >>> Every.parse("2, 4 from 10%, 16 from 30%").at(200, 1000)
    4
    >>> Every.parse(16).at(0)
    16
    """

    phases: tuple[tuple[int, float], ...] = ((1, 0.0),)
    shares: bool = False

    @classmethod
    def parse(cls, value: int | str) -> Every:
        """Raises JobError."""
        text = GROWING if value == "auto" else str(value)
        found = [PHASE.fullmatch(part.strip()) for part in text.split(",")]
        phases = []
        units = set()
        for place, match in enumerate(found):
            if match is None or (place > 0) != (match[2] is not None) or int(match[1]) < 1:
                raise JobError(f"every = {value!r}", FIX)
            phases.append((int(match[1]), float(match[2] or 0) / (100 if match[3] else 1)))
            units |= {match[3]} if place else set()
        starts = [start for _, start in phases]
        if len(units) > 1 or starts != sorted(set(starts)) or ("%" in units and starts[-1] >= 1):
            raise JobError(f"every = {value!r}: phases must ascend, all in steps or all in percent", FIX)
        return cls(tuple(phases), "%" in units)

    @property
    def most(self) -> int:
        """The longest interval."""
        return max(steps for steps, _ in self.phases)

    def at(self, step: int, steps: int = 0) -> int:
        """Return the interval at `step` of a run with `steps` steps per worker."""
        place = step / steps if self.shares and steps else step
        return next(every for every, start in reversed(self.phases) if place >= start)

    def exchanges(self, step: int, steps: int = 0, least: int = 1) -> int:
        """Count the exchanges before `step` whose interval is at least `least`.

        >>> Every.parse("2, 4 from 10%, 16 from 30%").exchanges(460, 1000, least=8)
        10
        """
        scale = steps if self.shares and steps else 1
        starts = [scale * start for _, start in self.phases]
        spans = zip(self.phases, starts, [*starts[1:], math.inf], strict=True)
        return sum(int(max(0, min(step, stop) - start) // every) for (every, _), start, stop in spans if every >= least)
