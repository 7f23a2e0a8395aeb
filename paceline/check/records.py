"""What a run of a check records at each update. A record is small, whatever the size of the model."""

from pathlib import Path

import msgspec

from paceline.utils.atomic_files import atomic_write

CUT_SHORT = "cut-short"
"""The file among a run's records that says what the program was about to do when the check ended it."""

FINDING = "finding.json"
"""The file in which a process that repeats the workers' steps keeps its result so far."""

SAMPLE_SIZE = 509
"""The most numbers that stand for one tensor. It is a prime, so that no layer's rows line up with it."""


class TensorRecord(msgspec.Struct):
    """A trained parameter or a buffer after an update. The values are float32 numbers.

    Attributes:
        key: Its place among the optimizers' parameters, which is the same in all runs.
        name: Its name in the model. A plain run does not know that.
        rounding: The relative precision of its dtype.
        values: A fixed sample of its elements.
        initial: That sample before its first update. Only a run's first record of a tensor can have it.
        gradient: The same sample of the gradient with which the optimizer has stepped, if there was one.
        sketch: Sums of all elements of that gradient with random signs. They keep distances between gradients.
    """

    key: str
    name: str
    rounding: float
    values: bytes
    initial: bytes = b""
    gradient: bytes = b""
    sketch: bytes = b""


class MachineRecord(msgspec.Struct):
    """What one process has seen in an update.

    Attributes:
        tensors: Those that it holds.
        losses: The scalars on which its program has called `backward()`.
        norms: The gradient's norm at each clipping.
        has_own_work: Whether it has computed a part of the gradient that no other machine has.
        description: Its versions and its device, in a run's first record.
    """

    tensors: list[TensorRecord]
    losses: list[float]
    norms: list[float]
    has_own_work: bool = False
    description: str = ""


class StepRecord(msgspec.Struct):
    """One update. `step` counts from 1, and the fields after `machines` describe machine 0.

    Attributes:
        seconds: The time since the previous update, without the time for recording.
        random: A hash of each global random generator's state.
        batches: Hashes of the batches that DataLoaders have yielded since the previous update.
        rounding: The relative precision of the least precise arithmetic so far.
        has_dropout: Whether the check has met any dropout so far.
    """

    step: int
    machines: list[MachineRecord]
    seconds: float = 0.0
    random: dict[str, int] = {}
    batches: list[int] = []
    rounding: float = 0.0
    has_dropout: bool = False

    def write(self, folder: Path) -> None:
        with atomic_write(folder / f"{self.step}.step", synced=False) as path:
            path.write_bytes(msgspec.msgpack.encode(self))


def count_steps(folder: Path) -> int:
    """Return the number of the last recorded update, or 0."""
    return max((int(path.stem) for path in folder.glob("*.step") if path.stem.isdecimal()), default=0)


def read_steps(folder: Path) -> list[StepRecord]:
    """Return a run's records in order."""
    paths = [folder / f"{step}.step" for step in range(1, count_steps(folder) + 1)]
    return [msgspec.msgpack.decode(path.read_bytes(), type=StepRecord) for path in paths if path.exists()]
