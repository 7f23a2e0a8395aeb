"""The ranks of one worker, and the operations through which they communicate.

`torch_mesh.py` implements the operations within a host or a cluster, and `link_mesh.py` between joined machines.
"""

import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import msgspec
import torch
from torch import Tensor

from paceline.config.parallel import Parallel
from paceline.errors import CheckFailed, PacelineError, ScriptError, WrongWay
from paceline.protocol.findings import EFFECTS, Circumstances, Finding, Outcome, Precaution, Verdict, decide
from paceline.split.closing_audits import ClosingAudits
from paceline.split.failure import FirstFailure
from paceline.utils.program_line import at_line

logger = logging.getLogger(__name__)


CONTROL_TIMEOUT_S = 30 * 86_400.0
"""Followers wait for as long as their leader waits for other workers. The runtime detects failed ranks separately."""

OVERFLOW_CHECK = "the check for overflowed gradients"

SAME_PRECISION = (
    "use the same precision and the same GradScaler calls everywhere. A script that picks fp16 on an older GPU and "
    "bf16 on a newer one must use fp16 on both"
)

SAME_CALLS = (
    "all processes that share a model must take the same branches: do not branch on the time, the device, or a file or "
    "batch that only one has, and do not catch an exception that only one of them raises"
)


class Backlog:
    """The work that `backward()` has left for later. This base class has none.

    Attributes:
        is_accumulating: Whether the script has made such a backward pass since it last used or reset the gradients.
        incomplete: The ids of the parameters whose gradients lack a pass that has raised, until the script resets them.
    """

    is_accumulating = False

    def __init__(self) -> None:
        self.incomplete: set[int] = set()

    def work(self) -> bool:
        """Do a small part of it if any is ready, and return whether that was so."""
        return False

    def drain(self) -> None:
        """Finish this rank's backward passes, which need the weights as they are. One rank may call this alone."""

    def settle(self) -> None:
        """Also add what other ranks have computed, so that `.grad` is complete."""


class Meetings:
    """Decides whether all ranks make a call. In this base class they must; `machines/solo/` has that of machines.

    Attributes:
        is_solo: Whether this rank is in a call that the others do not make.
        solo_calls: The number of such calls so far.
    """

    is_solo = False
    solo_calls = 0

    @property
    def is_training(self) -> bool:
        """Whether the script may be inside its training loop."""
        return True

    def run[Result](self, name: str, function: Callable[[], Result], can_repeat: bool = False) -> Result:
        """Call `function`, with `is_solo` set unless all ranks do. If it `can_repeat`, `surviving` applies to it."""
        return function()

    def run_once(self, name: str, function: Callable[[], Any]) -> Any:
        """Let the leader call `function` for all ranks, if it can do so alone. The others get its result as text."""
        return function()

    def surviving[Result](self, function: Callable[[], Result]) -> Result:
        """Call `function`. If it waits for a rank that has failed after training, the leader repeats it alone."""
        return function()

    def before_write(self) -> None:
        """Keep the followers from changing weights that a solo call of the leader has yet to read."""

    def end_script(self) -> None:
        """Wait for the other ranks at the end of the script, and serve their solo calls meanwhile."""


class RankMesh(ABC):
    """Connects the ranks of one worker. All must call its collectives in the same order, from one thread at a time.

    Args:
        parallel: The size of each dimension.
        rank: This process's index within its worker. Rank 0 is the leader.
        device: This rank's device.
        first_failure: Receives this rank's failure. The runtime connects it to those of the other ranks.
    """

    def __init__(self, parallel: Parallel, rank: int, device: torch.device, first_failure: FirstFailure | None) -> None:
        self.first_failure = first_failure or FirstFailure()
        self.parallel = parallel
        self.rank = rank
        self.size = parallel.ranks
        self.is_leader = rank == 0
        self.device = device
        self.spans_hosts = False
        """Whether some ranks are on other hosts, so that sending weights is slow."""
        self.circumstances = Circumstances()
        """What decides the outcome of a failed check."""
        self.count_steps: Callable[[], int] = lambda: 0
        """Returns the number of the script's optimizer steps."""
        self.count_skipped_steps: Callable[[], int] = lambda: 0
        """Returns how many of those have made no update. Checkpoints count only updates."""
        self.closing_audits = ClosingAudits()
        self.backlog = Backlog()
        self.meetings = Meetings()
        self.calls = 0
        self.last_call = ""
        """The number of control operations that this rank has started, and the name of the latest."""

    def index(self, dim: str, rank: int | None = None) -> int:
        """Return the position along `dim` of `rank`, by default this one."""
        return (self.rank if rank is None else rank) // self._stride(dim) % getattr(self.parallel, dim)

    def ranks(self, dim: str) -> list[int]:
        """Return the ranks that differ from this one only along `dim`, ordered by their index."""
        first = self.rank - self.index(dim) * self._stride(dim)
        return [first + index * self._stride(dim) for index in range(getattr(self.parallel, dim))]

    def _stride(self, dim: str) -> int:
        return {"pipeline": self.parallel.fsdp * self.parallel.tensor, "fsdp": self.parallel.tensor, "tensor": 1}[dim]

    # Control operations -----------------------------------------------------------------------------------------------

    def all_gather(self, name: str, value: Any, kind: Any = Any) -> list[Any]:
        """Return every rank's value, ordered by rank.

        Args:
            name: Identifies the call. It must be the same on all ranks.
            value: Anything that msgspec encodes. Without `kind`, tuples arrive as lists and structs as dicts.
            kind: The type to decode the values as.

        Raises:
            ScriptError: Another rank is in a different call. All ranks raise it.
        """
        return [msgspec.msgpack.decode(data, type=kind) for data in self._control(name, value, range(self.size))]

    def broadcast(self, value: Any = None, source: int = 0, *, name: str = "broadcast", kind: Any = Any) -> Any:
        """Return the value of rank `source`, which need not wait. The other arguments are those of `all_gather`."""
        return msgspec.msgpack.decode(
            self._control(name, value if self.rank == source else None, [source])[0], type=kind
        )

    def sum(self, numbers: Sequence[float], name: str = "sum") -> list[float]:
        """Return the element-wise sums over all ranks, bitwise identical on each. Integers stay exact."""
        return [sum(column) for column in zip(*self.all_gather(name, list(numbers)), strict=True)]

    def barrier(self, name: str = "barrier") -> None:
        """Wait until all ranks have made this call."""
        self._control(name, None, range(self.size))

    def check_in(self, name: str) -> None:
        """Require all ranks to make this call. It need not wait, so a later operation may raise the ScriptError."""
        self._control(name, None, ())

    def _control(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        self.last_call = name
        self.calls += 1
        return self._exchange(name, value, sources)

    @abstractmethod
    def _exchange(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        """Offer `value` to all ranks, and return the encoded values of `sources`."""

    # Tensors ----------------------------------------------------------------------------------------------------------

    @abstractmethod
    def send(self, raw: Tensor, peer: int) -> None:
        """Send a contiguous tensor of bytes."""

    @abstractmethod
    def receive(self, raw: Tensor, peer: int) -> None:
        """Fill a contiguous tensor of bytes with the next one that `peer` sends."""

    @abstractmethod
    def broadcast_bytes(self, raw: Tensor, source: int = 0) -> None:
        """Fill a contiguous tensor of bytes, on the CPU or on `device`, with that of rank `source`."""

    # Failures ---------------------------------------------------------------------------------------------------------

    def sharing_exceptions(self, place: str, is_own_work: bool = False) -> contextlib.AbstractContextManager[None]:
        """Surround code after whose exception a script may go on only if all ranks have raised one there.

        Args:
            place: Names the code in errors.
            is_own_work: Whether the other ranks compute something else meanwhile. The script then cannot go on.
        """
        return contextlib.nullcontext()

    def on_finding(self, finding: Finding) -> None:
        """Carry out the decision on a failed check. All ranks may call this, or only the one that has noticed.

        It returns only if nothing is suspect. The caller then continues in a way that is right.

        Raises:
            CheckFailed: The worker has failed, even if the script catches this error.
        """
        decision = decide(finding, self.circumstances)
        if decision.outcome is Outcome.REPAIR:
            if self.is_leader:
                logger.info("%s. No update was affected", finding.cause)
            return
        assert finding.last_right_step is not None
        right_updates = finding.last_right_step - self.count_skipped_steps()
        if decision.outcome is Outcome.RETURN:
            assert decision.precaution is not None
            error: CheckFailed = WrongWay(f"{finding.cause}. From now on, {EFFECTS[decision.precaution]}", finding.fix)
        else:
            error = CheckFailed(finding.cause, finding.fix)
        self.first_failure.report(error, Verdict(finding.cause, right_updates, decision.precaution))
        raise error

    def on_wrong_step(self, cause: str, fix: str, precaution: Precaution = Precaution.ALONE) -> NoReturn:
        """Call `on_finding` for a fault that has begun since the latest optimizer step."""
        self.on_finding(Finding(cause, fix, self.count_steps(), precaution))
        raise AssertionError("a suspect step cannot be repaired")

    def report_failure(self, error: PacelineError) -> None:
        """Fail the whole worker. This is not a collective, and any thread may call it."""
        self.first_failure.report(error)

    def failure(self, wait_s: float = 0.0) -> PacelineError | None:
        """Return the first error of any rank, or None if none is known after `wait_s`."""
        return self.first_failure.wait(wait_s)


def diverged_error(calls: dict[int, str], lines: dict[int, str] | None = None, noun: str = "rank") -> ScriptError:
    """Describe two ranks or machines that are in different calls. `lines` has the `program_line` of each."""
    first, second = sorted(calls)
    one, other = (at_line(repr(calls[each]), (lines or {}).get(each, "")) for each in (first, second))
    what = f"the {noun}s have diverged: {noun} {first} is at {one}, and {noun} {second} at {other}"
    return ScriptError(what, SAME_PRECISION if any(OVERFLOW_CHECK in each for each in (one, other)) else SAME_CALLS)
