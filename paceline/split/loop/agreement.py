"""Compare the ranks of a split worker with each other, as the coordinator compares workers."""

from collections.abc import Sequence
from typing import Any

import msgspec

from paceline.errors import DataError, ModelError, ScriptError
from paceline.job import Job
from paceline.machines.joining.group import MachineRefused
from paceline.machines.same_result.comparisons import SameResult
from paceline.protocol import messages as m
from paceline.protocol.agreement import setups, weights
from paceline.protocol.agreement.mismatch import Difference
from paceline.protocol.agreement.random_numbers import RandomStateComparison
from paceline.split.loop.same_inputs import first_readers
from paceline.split.mesh import RankMesh
from paceline.split.shards import ParameterShard
from paceline.split.split_model import SplitModel
from paceline.train.exchange.weight_sampler import WeightSampler
from paceline.utils.log import notice

OWN_EDIT = (
    "probably the script changed a rank's copy or its gradient by a value of that rank. Make the same change on all "
    "ranks"
)


def can_replace_machine(job: Job) -> bool:
    return job.machines > 1 and job.is_open and job.when_lost != "stop"


def compare_setups(mesh: RankMesh, job: Job, setup: m.Setup) -> None:
    """Warn of ranks that differ from most others, or raise the error. All ranks call this.

    A machine with other data, code or arguments is refused alone, and the others wait for a replacement.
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
    if refused(found) and can_replace_machine(job):
        found = min(map(differences_from, range(mesh.size)), key=lambda each: len(refused(each)))
        if mesh.rank not in refused(found):
            mesh.barrier("prepare()")  # It ends with the failure of the refused machine.
        try:
            next(each for each in found if each.ranks[1] == mesh.rank).warning(job.on_mismatch)
        except (DataError, ScriptError) as error:
            raise MachineRefused(error.what, error.fix) from None
    for difference in found:
        notice(difference.warning(job.on_mismatch))


def compare_random_states(mesh: RankMesh, job: Job, hashes: Sequence[dict[str, str]]) -> None:
    """Warn of fsdp ranks that draw the same random numbers, or raise the error. `hashes` has those of each rank."""
    comparison = RandomStateComparison("rank")
    for rank in first_readers(mesh):
        for difference in comparison.add(rank, hashes[rank]):
            notice(difference.warning(job.on_mismatch))


class ReplicatedTensors:
    """Compares the parameters, or parts of them, that several ranks hold. Each is reported once."""

    def __init__(self, job: Job, worker: int) -> None:
        self._job, self._worker = job, worker
        self._sampler = WeightSampler(job.on_mismatch != "ignore", is_stepped_here=True)
        self._reported: set[str] = set()
        self._agreed_at = 0

    def sample(self, split: SplitModel, step: int) -> m.WeightSample | None:
        """Return what this rank must share for `compare`, if a check is due."""
        if not self._sampler.is_due(step):
            return None
        return self._sampler.take(step, [each.value if each.is_held else None for each in _replicated(split)])

    def compare(self, split: SplitModel, step: int, shared: Sequence[Any], machines: SameResult | None) -> None:
        """Act on all ranks if their samples differ. `machines` reports that as a finding, and other ranks warn."""
        if None in shared:
            return
        samples, shards = msgspec.convert(shared, list[m.WeightSample]), _replicated(split)
        for rank, sample in enumerate(samples):
            primaries = [each.regions.index(each.regions[rank]) for each in shards]
            for first in sorted(set(primaries) - {rank}):
                found = [shards[i].name for i in weights.differing(samples[first], sample) if primaries[i] == first]
                if names := [name for name in found if name not in self._reported]:
                    self._reported.update(names)
                    if machines is not None:
                        machines.report(
                            rank, f"has other values in {weights.listed(names)}", self._agreed_at, fix=OWN_EDIT
                        )
                        continue
                    ranks = f"ranks {first} and {rank} of worker {self._worker}"
                    what = f"parameter {weights.listed(names)} differs between {ranks}"
                    error = ModelError(f"{what} at step {step}", OWN_EDIT)
                    notice(Difference(error, (first, rank)).warning(self._job.on_mismatch))
        self._agreed_at = step


def _replicated(split: SplitModel) -> list[ParameterShard]:
    return [each for each in split.shards if len(each.holders) > len(each.primaries)]
