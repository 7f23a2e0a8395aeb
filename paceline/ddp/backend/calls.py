"""What a rank knows of its process groups, and of each call that is in progress."""

import contextlib
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from paceline.model.tensor_bytes import Bytes, dtype_name
from paceline.train.collectives import collectives
from paceline.train.collectives.collectives import Collective
from paceline.train.collectives.work import CallSequence, Outcome, Work
from paceline.utils.program_line import at_line

POINT_TO_POINT = -1
"""The phase of a `send` or a `recv`."""


@dataclass(eq=False)
class Group:
    """A process group.

    Attributes:
        key: Names it in messages. No earlier group of these ranks has had it.
        ranks: The global ranks of its members, in the group's order.
        backend: The name of the backend that the program has asked for.
        collectives: The number of collectives that it has started.
        error: Why one of its collectives has failed. Its ranks are then out of step, so all further ones fail too.
    """

    key: str
    ranks: tuple[int, ...]
    backend: str
    collectives: int = 0
    error: Exception | None = None
    sequence: CallSequence = field(init=False)

    def __post_init__(self) -> None:
        self.sequence = CallSequence(self.key)


class Header(msgspec.Struct, array_like=True, frozen=True):
    """Describes a message. It travels as the topic, so the payload is a tensor's bytes and needs no further copy.

    Attributes:
        key: The place of a collective in its `CallSequence`, or the tag of a `send`.
        phase: The number of the collective's earlier messages to the same rank, or `POINT_TO_POINT`.
        call: What the sender has called, with the arguments that the receiver's call must share. For a `send`, that
            is only the dtype.
        line: Where it has called that.
    """

    group: str
    key: str
    phase: int
    call: str
    line: str

    @property
    def slot(self) -> Slot:
        return self.group, self.key, self.phase


Slot = tuple[str, str, int]
"""What a message and its call have in common."""


class Message(NamedTuple):
    source: int
    header: Header
    payload: Bytes

    def __str__(self) -> str:
        """Describe the sender's call."""
        doing = self.header.call
        if self.header.phase == POINT_TO_POINT:
            dtype = getattr(torch, doing)
            doing = f"send of {collectives.describe_size(len(self.payload) // dtype.itemsize, dtype)}"
        return at_line(doing, self.header.line)


@dataclass(eq=False)
class Call:
    """A collective, a send or a receive in progress. Create it in the caller's thread.

    Attributes:
        header: Describes its current phase.
        previous: The outcome of the collective before it in its sequence, if any.
        missing: The global ranks from which that phase still needs a message. A receive needs one of them.
        received: By global rank, the tensors of that phase so far.
        sent: By global rank, the number of messages that it has been sent in all phases.
        deadline_s: When it times out, on the runner's clock.
    """

    group: Group
    collective: Collective
    header: Header
    timeout_s: float
    previous: Outcome | None = None
    work: Work = field(init=False)
    missing: set[int] = field(default_factory=set)
    received: dict[int, Tensor] = field(default_factory=dict)
    sent: Counter[int] = field(default_factory=Counter)
    deadline_s: float = math.inf

    def __post_init__(self) -> None:
        self._written = [] if self.is_point_to_point else spans(self.collective.outputs)
        self._device = next((each.device for each in self.collective.tensors if not each.is_cpu), None)
        module: Any = None if self._device is None else torch.get_device_module(self._device)
        self._stream = module.current_stream(self._device) if hasattr(module, "current_stream") else None

    @property
    def is_point_to_point(self) -> bool:
        return self.header.phase == POINT_TO_POINT

    def __str__(self) -> str:
        return at_line(str(self.collective), self.header.line)

    def fits(self, message: Message) -> bool:
        """Return whether the sender has made the matching call. As under Gloo, a receive may have room to spare."""
        if not self.is_point_to_point:
            return message.header.call == self.header.call
        (tensor,) = self.collective.outputs
        return message.header.call == dtype_name(tensor.dtype) and len(message.payload) <= tensor.nbytes

    def writes_any(self, others: Sequence[range]) -> bool:
        """Return whether this is a collective whose outputs overlap one of these `spans`."""
        return any(one.start < other.stop and other.start < one.stop for one in self._written for other in others)

    def on_callers_stream(self) -> contextlib.AbstractContextManager[Any]:
        """Give a background thread the caller's device and stream, so that its later kernels see the outputs."""
        if self._stream is None:  # The CPU has none, and MPS has only one.
            return contextlib.nullcontext()
        module: Any = torch.get_device_module(self._device)
        # A new thread's device is GPU 0, and a stream's context would return to it, which takes memory there.
        module.set_device(self._device)
        return module.stream(self._stream)


def spans(tensors: Iterable[Tensor]) -> list[range]:
    """Return the addresses from each dense tensor's first byte to its last."""
    found = []
    for tensor in tensors:
        if tensor.layout is torch.strided and tensor.numel():
            last = sum([(length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True)])
            found.append(range(tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize))
    return found
