"""Keep a machine that has joined a check in all of its shared runs."""

import contextlib
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline.check.kept_files import KeptFiles
from paceline.check.sandbox import sandbox_folder
from paceline.client.join_handshake import find_leader
from paceline.client.reconnection import UNREACHABLE
from paceline.errors import Interrupted, PacelineError
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.program.channel import Assignment
from paceline.launching.program.check_plan import ENDED, CheckPlan
from paceline.launching.socket_folder import socket_folder

logger = logging.getLogger(__name__)

NEXT_RUN_S = 45.0
"""If no further run has started by then, the check is over."""

POLL_S = 0.5


def join_check(assignment: Assignment, supervise: Callable[[Assignment], None]) -> None:
    """Call `supervise` for the assignment's run and for each later one. Raises the error of the last run."""
    invited = Invitation.read(assignment.invitation)
    table: dict[str, Any] | None = assignment.job
    error: PacelineError | None = None
    logger.info("this run is a check, so the program stops after a few steps, and leaves no files")
    with socket_folder() as scratch, contextlib.closing(KeptFiles()) as kept:
        options = assignment.options | {"stage_folder": f"{scratch}/stages", "mirror": ""}
        while table is not None and (plan := CheckPlan.of_job(table)) is not None:
            folder = Path(scratch, str(plan.number))
            own_plan = replace(plan, folder=str(folder), sandbox=str(folder / "sandbox"))
            job = table | {"command": assignment.job["command"]}  # This machine has accepted only that command.
            error = None
            try:
                with sandbox_folder(Path(own_plan.sandbox), kept):
                    supervise(replace(assignment, job=job, options=options, check=own_plan))
            except Interrupted:
                raise
            except PacelineError as ended:
                error = None if ended.what == ENDED else ended
            table = None if plan.is_last else _next_job(invited, plan)
    if error is not None:
        raise error
    logger.info("the check is over, and the first machine shows its result")


def _next_job(invited: Invitation, previous: CheckPlan) -> dict[str, Any] | None:
    logger.info("waiting up to %.0f s for the check's next run", NEXT_RUN_S)
    until_s = time.monotonic() + NEXT_RUN_S
    while time.monotonic() < until_s:
        try:
            table = find_leader(invited.address, invited.token, "").job
        except UNREACHABLE as error:
            logger.debug("the next run has not started: %s", error.what)
        else:
            if (plan := CheckPlan.of_job(table)) is not None and plan.number > previous.number:
                return table
        time.sleep(POLL_S)
    return None
