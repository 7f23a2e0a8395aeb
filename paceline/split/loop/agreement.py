"""Compare the ranks of a split worker with each other, as the coordinator compares workers."""

from collections.abc import Sequence
from typing import Any

import msgspec

from paceline.errors import ModelError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.agreement import setups, weights
from paceline.protocol.agreement.mismatch import Difference
from paceline.protocol.agreement.random_numbers import RandomStateComparison
from paceline.split.loop.same_inputs import DifferenceHandler, first_readers
from paceline.split.mesh import RankMesh
from paceline.split.shards import ParameterShard
from paceline.split.split_model import SplitModel
from paceline.train.exchange.weight_sampler import WeightSampler
from paceline.utils.log import notice

OWN_EDIT = (
    "probably the script changed a rank's copy or its gradient by a value of that rank. Make the same change on all "
    "ranks"
)


def compare_setups(mesh: RankMesh, job: Job, setup: m.Setup) -> None:
    """Warn of ranks that differ from the first, or raise the error. All ranks call this."""
    if mesh.rank not in first_readers(mesh):  # It is sent the batches that it loads differently.
        setup = msgspec.structs.replace(setup, data=None)
    for difference in differences_from(mesh.all_gather("prepare()", setup, m.Setup), 0, "rank"):
        notice(difference.warning(job.on_mismatch))


def differences_from(ranks: Sequence[m.Setup], first: int, role: str) -> list[Difference]:
    """Return how the others' setups differ from that of the rank `first`. The messages call a rank its `role`."""
    others = (rank for rank in range(len(ranks)) if rank != first)
    return [each for rank in others for each in setups.differences(ranks[first], ranks[rank], (first, rank), role)]


def compare_random_states(mesh: RankMesh, job: Job, hashes: Sequence[dict[str, str]]) -> None:
    """Warn of fsdp ranks that draw the same random numbers, or raise the error. `hashes` has those of each rank."""
    comparison = RandomStateComparison("rank")
    for rank in first_readers(mesh):
        for difference in comparison.add(rank, hashes[rank]):
            notice(difference.warning(job.on_mismatch))


class ReplicatedTensors:
    """Compares the parameters, or parts of them, that several ranks hold. Each is reported once."""

    def __init__(self, job: Job, worker: int) -> None:
        self._job = job
        self._worker = worker
        self._sampler = WeightSampler(job.on_mismatch != "ignore", is_stepped_here=True)
        self._reported: set[str] = set()
        self._agreed_at = 0

    def is_due(self, step: int) -> bool:
        """Return whether `sample` reads the weights."""
        return self._sampler.is_due(step)

    def sample(self, split: SplitModel, step: int) -> m.WeightSample | None:
        """Return what this rank must share for `compare`, if a check is due."""
        if not self.is_due(step):
            return None
        return self._sampler.take(step, [each.value if each.is_held else None for each in _replicated(split)])

    def compare(
        self, split: SplitModel, step: int, shared: Sequence[Any], on_difference: DifferenceHandler | None
    ) -> None:
        """Act on all ranks if their samples differ. Without a handler, they warn."""
        if None in shared:
            return
        samples = msgspec.convert(shared, list[m.WeightSample])
        shards = _replicated(split)
        for rank, sample in enumerate(samples):
            primaries = [each.regions.index(each.regions[rank]) for each in shards]
            for first in sorted(set(primaries) - {rank}):
                found = [shards[i].name for i in weights.differing(samples[first], sample) if primaries[i] == first]
                if names := [name for name in found if name not in self._reported]:
                    self._reported.update(names)
                    if on_difference is not None:
                        on_difference(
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
