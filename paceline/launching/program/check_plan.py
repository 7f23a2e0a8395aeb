"""What the copies of a command do in one run of `paceline check`."""

from collections.abc import Mapping
from typing import Any, Literal

import msgspec

KEY = "paceline check"
"""The entry of the job's `args` that brings the plan to joining machines. Programs never see it."""

ENDED = "the check has ended the program"
"""The refusal with which a copy asks its supervisor to kill it, so that none of its later code runs."""


class CheckPlan(msgspec.Struct, frozen=True):
    """One run of a check.

    Attributes:
        role: "first" is the plain run that finds out how many steps the program has, "second" the other plain run.
        last_step: The program ends after this update.
        done_steps: The updates that precede a resumed run.
        rounding: The relative size of the noise that the second plain run adds to weights and gradients.
        has_constant_noise: Whether a constant replaces the noise that the program draws while it trains.
        number: Tells a joined machine the runs of one check apart.
        is_last: Whether no further run needs the joined machines.
        run_folder: The shared run's folder, in which the program's process may write.
        folder: A private folder on this host for the run's records and redirected writes.
    """

    role: Literal["first", "second", "shared"]
    last_step: int
    done_steps: int = 0
    rounding: float = 0.0
    has_constant_noise: bool = False
    number: int = 0
    is_last: bool = False
    run_folder: str = ""
    folder: str = ""

    @classmethod
    def of_job(cls, table: Mapping[str, Any]) -> CheckPlan | None:
        """Return the plan in a served job, or None if the run is not part of a check."""
        found = table.get("args", {}).get(KEY)
        return None if found is None else msgspec.convert(found, cls)
