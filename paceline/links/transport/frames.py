"""The wire format, without I/O. A frame has a header, MessagePack metadata and a raw payload. The metadata is one
message, or a list of messages without a payload.

Header, little-endian, 24 bytes: magic "PCLN", version (1 byte), flags (1), two zero bytes, metadata length (4), payload
length (8), CRC-32 of the preceding fields and the metadata (4). The payload's integrity is left to the transport.

The flag `DISTANT` says that the sender knows of a long round trip, and accepts keep-warm frames (see `distant.py`).
Such a frame is only a header with that flag.
"""

import struct
import zlib
from collections.abc import Callable
from typing import Any

import msgspec

from paceline.errors import FrameError

HEADER = struct.Struct("<4sB3xIQI")
"""The header as a reader unpacks it. It skips the flags, which are at `FLAGS_OFFSET`."""

_CHECKED_FIELDS = struct.Struct("<4sBB2xIQ")
FLAGS_OFFSET = 5
DISTANT = 1
MAGIC = b"PCLN"
VERSION = 1
SCRATCH_BYTES = 65536
MAX_META_BYTES = 64_000_000
MAX_PAYLOAD_BYTES = 1 << 40

Frame = tuple[Any, memoryview | None]
Allocate = Callable[[Any, int], memoryview]


def encode_head(meta: bytes, payload_bytes: int, flags: int = 0) -> bytes:
    """Return the header and metadata of a frame with a payload of `payload_bytes`.

    >>> len(encode_head(b"xyz", 10))
    27
    """
    start = _CHECKED_FIELDS.pack(MAGIC, VERSION, flags, len(meta), payload_bytes)
    return start + zlib.crc32(meta, zlib.crc32(start)).to_bytes(4, "little") + meta


KEEP_WARM_FRAME = encode_head(b"", 0, DISTANT)


class FrameReader:
    """Parses a byte stream into frames. The caller reads into `buffer()` and then calls `received(n)`, so a large
    payload goes straight into the memory from `allocate(message, payload_bytes)`.

    Raises FrameError for a truncated, corrupt, unknown or oversize frame.

    Attributes:
        is_distant: Whether any frame had the flag `DISTANT`.
    """

    def __init__(
        self,
        decoder: msgspec.msgpack.Decoder[Any],
        allocate: Allocate | None = None,
        max_meta_bytes: int = MAX_META_BYTES,
        max_payload_bytes: int = MAX_PAYLOAD_BYTES,
    ) -> None:
        self.is_distant = False
        self._decode = decoder.decode
        self._allocate = allocate or (lambda _, nbytes: memoryview(bytearray(nbytes)))
        self._max_meta_bytes = max_meta_bytes
        self._max_payload_bytes = max_payload_bytes
        self._scratch = memoryview(bytearray(SCRATCH_BYTES))
        self._start = self._end = 0
        self._message: Any = None
        self._payload: memoryview | None = None
        self._filled = 0

    def buffer(self) -> memoryview:
        """Return the non-empty buffer to read into next."""
        if self._payload is not None and self._start == self._end:
            return self._payload[self._filled :]
        if self._start and self._end == len(self._scratch):
            self._compact(len(self._scratch))
        return self._scratch[self._end :]

    @property
    def missing(self) -> int:
        """The bytes that a payload still lacks; 0 between payloads."""
        return len(self._payload) - self._filled if self._payload is not None else 0

    def received(self, count: int) -> list[Frame]:
        """Record that `count` bytes were written to `buffer()`, and return the completed frames."""
        frames: list[Frame] = []
        if self._payload is not None and self._start == self._end:
            self._filled += count
            self._finish(frames)
            return frames
        self._end += count
        while self._end > self._start and self._parse(frames):
            pass
        if self._start == self._end:
            self._start = self._end = 0
        return frames

    def close(self) -> None:
        """The stream has ended. Raises FrameError in the middle of a frame."""
        if self._payload is not None or self._start != self._end:
            raise FrameError("truncated frame: the stream ended in the middle")

    def _parse(self, frames: list[Frame]) -> bool:
        """Consume one header or payload from the scratch buffer. Return False if more bytes are needed."""
        have = self._end - self._start
        if self._payload is not None:
            count = min(have, len(self._payload) - self._filled)
            self._payload[self._filled : self._filled + count] = self._scratch[self._start : self._start + count]
            self._start += count
            self._filled += count
            return self._finish(frames)
        if have < HEADER.size:
            return False
        magic, version, meta_bytes, payload_bytes, crc = HEADER.unpack_from(self._scratch, self._start)
        if magic != MAGIC:
            raise FrameError(f"invalid frame: it begins with {bytes(magic)!r}", "the peer is not a paceline process")
        if version != VERSION:
            raise FrameError(
                f"frame version {version}", f"this process speaks version {VERSION}: use one release everywhere"
            )
        if meta_bytes > self._max_meta_bytes:
            raise FrameError(
                f"oversize frame: {meta_bytes} bytes of metadata, at most {self._max_meta_bytes} are allowed"
            )
        if payload_bytes > self._max_payload_bytes:
            raise FrameError(
                f"oversize frame: {payload_bytes} bytes of payload, at most {self._max_payload_bytes} are allowed"
            )
        whole = HEADER.size + meta_bytes
        if have < whole:
            self._compact(whole)
            return False
        head = self._scratch[self._start : self._start + whole]
        meta = head[HEADER.size :]
        if zlib.crc32(meta, zlib.crc32(head[: HEADER.size - 4])) != crc:
            raise FrameError("corrupt frame: the checksum of its header and metadata is wrong")
        if head[FLAGS_OFFSET] & DISTANT:
            self.is_distant = True
            if not meta_bytes and not payload_bytes:  # A keep-warm frame has no message.
                self._start += whole
                return True
        try:
            self._message = self._decode(meta)
        except (msgspec.DecodeError, RecursionError) as error:
            raise FrameError(f"unknown or invalid message: {error}") from None
        self._start += whole
        if payload_bytes == 0:
            several = self._message if isinstance(self._message, list) else [self._message]
            frames.extend((message, None) for message in several)
            return True
        try:
            payload = self._allocate(self._message, payload_bytes)
        except FrameError:
            raise
        except Exception as error:
            raise FrameError(f"cannot allocate a payload of {payload_bytes} bytes: {error!r}") from error
        if payload.nbytes != payload_bytes:
            raise FrameError(f"a payload of {payload_bytes} bytes where {payload.nbytes} were expected")
        self._payload = payload.cast("B")
        self._filled = 0
        return True

    def _finish(self, frames: list[Frame]) -> bool:
        """Append the current frame if its payload is complete."""
        if self._payload is None or self._filled < len(self._payload):
            return False
        frames.append((self._message, self._payload))
        self._message = self._payload = None
        return True

    def _compact(self, size: int) -> None:
        """Move the unread bytes to the front of the scratch buffer, and grow it to at least `size`."""
        unread = bytes(self._scratch[self._start : self._end])
        if size > len(self._scratch):
            self._scratch = memoryview(bytearray(size))
        self._scratch[: len(unread)] = unread
        self._start = 0
        self._end = len(unread)
