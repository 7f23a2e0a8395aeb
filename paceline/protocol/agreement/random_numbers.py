"""Find workers, or fsdp ranks, whose steps draw the same random numbers although they have different batches."""

from collections.abc import Mapping

from paceline.errors import ScriptError
from paceline.protocol.agreement.mismatch import Difference

SAME_NUMBERS = (
    "{role}s {first} and {second} draw the same random numbers from {generator}, so their dropout and noise are equal"
)
SEED_APART = "after prepare(), seed with worker.seed, as in torch.manual_seed(worker.seed)"


class RandomStateComparison:
    """Reports the first two ranks with an equal state, once.

    >>> comparison = RandomStateComparison("worker")
    >>> [len(comparison.add(rank, {"NumPy": state})) for rank, state in [(0, "a"), (0, "a"), (1, "b"), (2, "a")]]
    [0, 0, 0, 1]
    """

    def __init__(self, role: str) -> None:
        self._role = role
        self._owners: dict[str, int] = {}
        self._has_reported = False

    def add(self, rank: int, hashes: Mapping[str, str]) -> list[Difference]:
        """Compare the hashes of a rank's generators, by name, with those of the earlier ranks."""
        for generator, state in () if self._has_reported else hashes.items():
            if (other := self._owners.setdefault(state, rank)) != rank:
                self._has_reported = True
                first, second = sorted((other, rank))
                what = SAME_NUMBERS.format(role=self._role, first=first, second=second, generator=generator)
                return [Difference(ScriptError(what, SEED_APART), (first, second))]
        return []
