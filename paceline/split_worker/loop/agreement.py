"""Compare the ranks of a split worker with each other, as the coordinator compares workers."""

from __future__ import annotations

import msgspec

from paceline.errors import DataError
from paceline.job import Job
from paceline.log import notice
from paceline.parallel.mesh import RankMesh
from paceline.protocol import messages as m
from paceline.protocol.agreement import setups
from paceline.protocol.agreement.mismatch import Difference
from paceline.split_worker.loop.same_inputs import first_readers
from paceline.split_worker.machines.group import MachineRefused


def compare_setups(mesh: RankMesh, job: Job, setup: m.Setup) -> None:
    """Warn of ranks that differ from most others, or raise the error. All ranks call this.

    A machine with other data is refused alone, and the others wait for a replacement.
    """
    if job.machines == 1 and mesh.rank not in first_readers(mesh):  # It is sent the batches that it loads differently.
        setup = msgspec.structs.replace(setup, data=None)
    ranks: list[m.Setup] = mesh.all_gather("prepare()", setup, m.Setup)
    role = "machine" if job.machines > 1 else "rank"

    def differences_from(first: int) -> list[Difference]:
        others = (rank for rank in range(mesh.size) if rank != first)
        return [each for rank in others for each in setups.differences(ranks[first], ranks[rank], (first, rank), role)]

    def refused(found: list[Difference]) -> set[int]:
        return {each.ranks[1] for each in found if each.is_fatal and each.stops(job.on_mismatch)}

    found = differences_from(0)
    if refused(found) and job.machines > 1 and job.when_lost != "stop":
        found = min(map(differences_from, range(mesh.size)), key=lambda each: len(refused(each)))
        if mesh.rank not in refused(found):
            mesh.barrier("prepare()")  # It ends with the failure of the refused machine.
        try:
            next(each for each in found if each.ranks[1] == mesh.rank).warning(job.on_mismatch)
        except DataError as error:
            raise MachineRefused(error.what, error.fix) from None
    for difference in found:
        notice(difference.warning(job.on_mismatch))
