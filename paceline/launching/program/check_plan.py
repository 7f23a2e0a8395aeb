"""What the copies of a command do in one run of `paceline check`."""

from collections.abc import Callable, Mapping
from typing import Any, Literal

import msgspec

KEY = "paceline check"
"""The entry of the job's `args` that brings the plan to joining machines. Programs never see it."""

ENDED = "the check has ended the program"
"""The refusal with which a copy asks its supervisor to kill it, so that none of its later code runs."""

Role = Literal["first", "second", "shared", "workers", "one process", "global batch"]

join: Callable[[], Any] | None = None
"""In a process of a checked command, this returns the worker for `paceline.join()`."""


class CheckPlan(msgspec.Struct, frozen=True):
    """One run of a check.

    Attributes:
        role: "first" and "second" train without paceline, "shared" on machines or with `ddp`, and "workers" on workers.
            The other two repeat in one process what the workers have recorded.
        last_step: The program ends after this update.
        done_steps: The updates that precede a resumed run.
        rounding: The relative size of the noise that the second plain run adds to weights and gradients.
        has_constant_noise: Whether a constant replaces the noise that the program draws while it trains.
        keeps_dropout: Whether dropout stays on. If it is off for workers, so are batch statistics.
        trace: The folder in which workers record all that one process needs to repeat their steps.
        number: Tells a joined machine the runs of one check apart.
        is_last: Whether no further run needs the joined machines.
        run_folder: The shared run's folder, in which the program's process may write.
        folder: A private folder on this host for the run's records.
        sandbox: A private folder on this host for the program's redirected writes.
    """

    role: Role
    last_step: int
    done_steps: int = 0
    rounding: float = 0.0
    has_constant_noise: bool = False
    keeps_dropout: bool = False
    trace: str = ""
    number: int = 0
    is_last: bool = False
    run_folder: str = ""
    folder: str = ""
    sandbox: str = ""

    @property
    def is_first_run(self) -> bool:
        return self.number == 1

    @classmethod
    def of_job(cls, table: Mapping[str, Any]) -> CheckPlan | None:
        """Return the plan in a served job, or None if the run is not part of a check."""
        found = table.get("args", {}).get(KEY)
        return None if found is None else msgspec.convert(found, cls)
