"""The frames between a site and the server, after the transport's TLS and token handshakes.

The site sends `Join`, and gets `Welcome` or `Refused`. It then answers each `Request` with its `Answer`s and `Ready`.
A site that only asks which study is running gets `Study`, and is not admitted.
"""

from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta, Struct

from paceline.errors import FrameError
from paceline.federated import messages
from paceline.links.transport import Link

VERSION = 3
"""Raise this when a frame or message changes its meaning. `Join` and `Refused` must stay readable by every version."""

MAX_FRAME_META_BYTES = 4096
HANDSHAKE_S = 30.0


class Join(Struct, tag="join"):
    """A site that names a `session` is admitted only to that one, and otherwise gets `Study`."""

    version: int
    name: str = ""
    secret: bytes = b""
    session: str | None = None


class Study(Struct, tag="study", frozen=True):
    """The study that the server is running.

    Attributes:
        session: A random name for this start of the server. A resumed study has a new one.
        name: The name of the run folder.
        script: The name by which a site selects one of its own scripts.
        is_open: The study includes this site, and has neither ended nor paused.
    """

    session: str
    name: Annotated[str, Meta(max_length=255)] = ""
    script: Annotated[str, Meta(max_length=255)] = ""
    is_open: bool = True


class Welcome(Struct, tag="welcome"):
    lease_s: Annotated[float, Meta(gt=0)]
    session: str = ""


class Refused(Struct, tag="refused"):
    """The site must not reconnect."""

    what: str
    fix: str


class Request(Struct, tag="request"):
    """Its payload is a message to the site. After the `final` one, the site closes the link to confirm delivery."""

    meta_bytes: Annotated[int, Meta(gt=0)]
    max_answer_bytes: int
    final: bool


class Answer(Struct, tag="answer"):
    """Its payload is a message to the server."""

    meta_bytes: Annotated[int, Meta(gt=0)]


class Ready(Struct, tag="ready"):
    """The site has finished its request."""


class Heartbeat(Struct, tag="heartbeat"):
    pass


FROM_SITE = msgspec.msgpack.Decoder(Join | Answer | Ready | Heartbeat)
FROM_SERVER = msgspec.msgpack.Decoder(Welcome | Study | Refused | Request | Heartbeat)


def pack(message: messages.Message) -> tuple[int, list[memoryview]]:
    """Return a message's `meta_bytes` and payload. The metadata comes last, which keeps the tensors aligned."""
    meta, tensors = messages.pack(message)
    return len(meta), [*tensors, memoryview(meta)]


def unpack(meta_bytes: int, payload: memoryview | None, kinds: Any) -> Any:
    """Reverse `pack`. Raises FrameError."""
    if payload is None or meta_bytes > len(payload):
        raise FrameError("the payload is shorter than its metadata")
    return messages.unpack(bytes(payload[-meta_bytes:]), payload[:-meta_bytes], kinds)


def allocate(_frame: object, nbytes: int) -> memoryview:
    """Return a buffer that takes up memory only as data arrives."""
    return np.empty(nbytes, np.uint8).data


def send_heartbeat(link: Link) -> None:
    if link.pending_bytes:
        link.push_on()
    else:
        link.send(Heartbeat())


def heartbeat_period_s(lease_s: float) -> float:
    return min(lease_s / 8, 5.0)


class Silence:
    """Measures how long a byte counter stands still. It counts checks, so the observer's own pauses do not add up."""

    def __init__(self) -> None:
        self._count = -1
        self._silent_s = 0.0

    def check(self, count: int, period_s: float) -> float:
        """Take the counter's value once in each period, and return the length of the silence."""
        self._silent_s = self._silent_s + period_s if count == self._count else 0.0
        self._count = count
        return self._silent_s
