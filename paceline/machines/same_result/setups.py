"""Compare the machines' data, code and arguments before they train."""

from paceline.errors import DataError, ScriptError
from paceline.job import Job
from paceline.machines.joining.group import MachineRefused
from paceline.protocol import messages as m
from paceline.protocol.agreement.mismatch import Difference
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop.agreement import differences_from
from paceline.utils.log import notice


def can_replace_machine(job: Job) -> bool:
    """Return whether the run would wait for another machine in place of one that it refuses."""
    return job.is_open and job.when_lost != "stop"


def compare_setups(mesh: LinkMesh, job: Job, setup: m.Setup) -> None:
    """Warn of machines that differ from most others, or raise the error. All machines call this.

    A machine with other data, code or arguments is refused alone, and the others wait for a replacement.
    """
    machines: list[m.Setup] = mesh.all_gather("prepare()", setup, m.Setup)

    def refused(found: list[Difference]) -> set[int]:
        return {each.ranks[1] for each in found if each.is_fatal and each.stops(job.on_mismatch)}

    found = differences_from(machines, 0, "machine")
    if refused(found) and can_replace_machine(job):
        from_each = [differences_from(machines, first, "machine") for first in range(mesh.size)]
        found = min(from_each, key=lambda each: len(refused(each)))
        if mesh.rank not in refused(found):
            mesh.barrier("prepare()")  # It ends with the failure of the refused machine.
        try:
            next(each for each in found if each.ranks[1] == mesh.rank).warning(job.on_mismatch)
        except (DataError, ScriptError) as error:
            raise MachineRefused(error.what, error.fix) from None
    for difference in found:
        notice(difference.warning(job.on_mismatch))
