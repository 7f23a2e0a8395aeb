"""Checks of the code that reads a site's bytes: handshakes, frames, messages and codecs."""

import contextlib
import re
import socket
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline import codecs, federated
from paceline.errors import AuthError, FrameError
from paceline.federated import messages as m
from paceline.federated.compression import compress, decompress
from paceline.federated.deployment import keys, wire
from paceline.links.transport import FrameReader, auth, connect, encode_head
from paceline.links.transport.frames import HEADER, MAGIC, SCRATCH_BYTES, VERSION
from paceline.model.tensor_bytes import as_bytes, from_bytes
from tests.fuzz.inputs import Choices, altered, arbitrary, damaged, type_info
from tests.support.deployment import WAIT_S

MAX_PAYLOAD_BYTES = 2 * SCRATCH_BYTES
BROKEN_CONSTRAINT = r"Expected `\w+` (matching regex|of length|[<>])|a tensor has the shape"
TOKEN = b"t" * 32
CLAIMS = (TOKEN, b"u" * 32), (b"client", b"server"), (b"ours", b"")
"""The right and a wrong value for each input of a client's proof."""

encode = msgspec.msgpack.encode


def check_frames(data: bytes) -> None:
    """However a stream is cut, the reader agrees with the format's definition, and its buffer stays bounded."""
    choices = Choices(data)
    sizes = [choices.pick((1, 2, 23, 24, 25, 4096, SCRATCH_BYTES, 10**6)) for _ in range(8)]
    stream = _stream(choices)
    expected, is_valid = _parse_whole(stream)
    reader, found = FrameReader(wire.FROM_SITE, wire.allocate, wire.MAX_FRAME_META_BYTES, MAX_PAYLOAD_BYTES), []
    try:
        _feed(reader, stream, sizes, found)
    except FrameError:
        assert not is_valid
        assert found == expected[: len(found)]  # An error also discards the frames that arrived in the same read.
    else:
        assert is_valid
        assert found == expected


def check_token_handshake(data: bytes) -> None:
    """The server answers the one right proof, and refuses all else without reading beyond the handshake."""
    choices = Choices(data)
    server, nonce = auth.ServerHandshake(TOKEN, certificate=b"ours"), choices.take(auth.NONCE_BYTES)
    nonces = server.greeting.removeprefix(auth.MAGIC), nonce
    right = auth.MAGIC + nonce + auth.proof(TOKEN, b"client", *nonces, b"ours")
    token, role, certificate = (choices.pick((ours, ours, other)) for ours, other in CLAIMS)
    sent = auth.MAGIC + nonce + auth.proof(token, role, *nonces, certificate)
    sent = unread = damaged(choices, sent) if choices.one_in(2) else sent
    reply = None
    try:
        while unread and reply is None:
            assert 0 < server.missing <= len(right)
            count = min(server.missing, 1 + choices.below(len(right)))
            reply, unread = server.feed(unread[:count]), unread[count:]
    except AuthError:
        assert not right.startswith(sent[: len(right)])
    else:
        assert reply == (auth.proof(TOKEN, b"server", *nonces, b"ours") if sent.startswith(right) else None)
        assert reply or len(sent) < len(right)


def check_round_trip(data: bytes) -> None:
    """A message arrives with the same bits, unless it breaks a constraint of its type."""
    choices = Choices(data)
    kinds = choices.pick((m.ToServer, m.ToSite))
    message = arbitrary(choices, type_info(kinds))
    try:
        received = unpack(pack(message), kinds)
    except FrameError as error:
        if not re.search(BROKEN_CONSTRAINT, error.what):
            raise
    else:
        assert _plain(received) == _plain(message)


def check_unpack(data: bytes) -> None:
    """Any bytes give a FrameError, or a message that is no larger than they are and survives another trip."""
    choices = Choices(data)
    packed = damaged(choices, pack(arbitrary(choices, type_info(m.ToServer)))) if choices.below(256) else choices.rest()
    with contextlib.suppress(FrameError):
        message = unpack(packed, m.ToServer)
        assert sum(part.nbytes for part in m.pack(message)[1]) <= len(packed) + m.ALIGNMENT_BYTES
        assert pack(unpack(again := pack(message), m.ToServer)) == again


def check_codec(data: bytes) -> None:
    """Any payload gives a FrameError, or values of the parameter's shape."""
    choices = Choices(data)
    codec = choices.pick((*codecs.REGISTRY, "topk:0.5,fp16"))
    shape = choices.pick(((8, 16), (1, 131), (9, 5, 3), (1,), (0, 4), (17, 241), (3, 21_851)))
    like = {"w": torch.ones(shape, dtype=choices.pick((torch.float32, torch.float64, torch.float16, torch.bfloat16)))}
    payload = bytearray(as_bytes(compress(codec, like, {})[0]["w"]))
    for _ in range(choices.below(4) if payload else 0):
        start = choices.pick((0, max(0, len(payload) - 8), choices.below(len(payload))))
        payload[start : start + 8] = choices.take(len(payload[start : start + 8]))
    payload = damaged(choices, payload) if choices.one_in(8) else payload
    sent = from_bytes(payload, torch.uint8, [len(payload)])
    with contextlib.suppress(FrameError):
        values = decompress(codec, {"w": sent}, like)["w"]
        assert values is sent or (values.shape, values.dtype) == (shape, like["w"].dtype)


CHECKS = check_frames, check_token_handshake, check_round_trip, check_unpack, check_codec


def pack(message: m.Message) -> bytes:
    """Return a message's payload, followed by its `meta_bytes`."""
    meta_bytes, parts = wire.pack(message)
    return b"".join(parts) + meta_bytes.to_bytes(3)


def unpack(packed: bytes, kinds: Any) -> Any:
    return wire.unpack(max(1, int.from_bytes(packed[-3:])), memoryview(bytearray(packed[:-3])), kinds)


class WaitingServer:
    """A deployed server on loopback. Its second site never comes, so that it can take any number of joins."""

    def __init__(self, key: keys.SiteKey) -> None:
        self._key = key
        self._join = wire.Join(wire.VERSION, key.name, key.secret)

    @classmethod
    @contextlib.contextmanager
    def start(cls, runs: Path) -> Iterator[WaitingServer]:
        with federated.serve(sites="a,b", runs=runs, progress=False, timeout_s=10**6) as federation:
            yield cls(keys.read(federation.key("a"), keys.SiteKey, "a key"))

    def check_join(self, data: bytes) -> None:
        """Only a site's own name and secret are welcome, and the server admits the site after whatever follows."""
        choices = Choices(data)
        join = altered(choices, self._join, type_info(wire.Join)) if choices.one_in(2) else self._join
        meta = damaged(choices, encode(join)) if choices.one_in(3) else encode(join)
        stream = encode_head(meta, 0) + _stream(choices)
        if self._is_welcome(stream):
            sent = wire.FROM_SITE.decode(meta)
            assert (sent.name, sent.secret) == (self._key.name, self._key.secret)
        assert self._is_welcome(encode_head(encode(self._join), 0))

    def _is_welcome(self, stream: bytes) -> bool:
        reader, frames = FrameReader(wire.FROM_SERVER), []
        with connect(self._key.server, self._key.token, WAIT_S) as sock:
            sock.settimeout(WAIT_S)
            try:
                sock.sendall(stream)
                while not frames and (count := sock.recv_into(reader.buffer())):
                    frames = reader.received(count)
                sock.shutdown(socket.SHUT_WR)
                while sock.recv(SCRATCH_BYTES):
                    pass
            except TimeoutError:
                raise
            except OSError:  # The server may close the link at any point, but it must not stay silent.
                pass
        return bool(frames) and isinstance(frames[0][0], wire.Welcome)


def _stream(choices: Choices) -> bytes:
    """Return a site's frames. Most faults have a right checksum, so that they reach the code behind it."""
    stream = b""
    for _ in range(choices.below(6)):
        meta = encode(arbitrary(choices, type_info(wire.FROM_SITE.type)))
        meta = damaged(choices, meta) if choices.one_in(6) else meta
        size = choices.pick((0, 0, 1, 100, SCRATCH_BYTES - 60 - choices.below(64), MAX_PAYLOAD_BYTES))
        claimed = choices.pick((size + 1, 2**40, 2**64 - 1)) if choices.one_in(16) else size
        frame = encode_head(meta, claimed) + (bytes(range(251)) * (size // 251 + 1))[:size]
        stream += damaged(choices, frame[: HEADER.size]) + frame[HEADER.size :] if choices.one_in(16) else frame
    return stream


def _feed(reader: FrameReader, stream: bytes, sizes: list[int], frames: list[tuple[Any, bytes]]) -> None:
    """Read a stream to its end, in chunks whose sizes repeat for the first 200 reads, and append its frames."""
    position, limits = 0, iter(sizes * 25)
    while position < len(stream):
        buffer = reader.buffer()
        assert 0 < len(buffer) <= MAX_PAYLOAD_BYTES
        chunk = stream[position : position + min(len(buffer), next(limits, len(stream)))]
        buffer[: len(chunk)] = chunk
        position += len(chunk)
        frames += [(message, bytes(payload or b"")) for message, payload in reader.received(len(chunk))]
    reader.close()


def _parse_whole(stream: bytes) -> tuple[list[tuple[Any, bytes]], bool]:
    """Return the frames before the first fault, and whether there is no fault."""
    frames = []
    while len(stream) >= HEADER.size:
        magic, version, meta_bytes, payload_bytes, checksum = HEADER.unpack_from(stream)
        start, end = HEADER.size + meta_bytes, HEADER.size + meta_bytes + payload_bytes
        meta = stream[HEADER.size : start]
        fits = meta_bytes <= wire.MAX_FRAME_META_BYTES and payload_bytes <= MAX_PAYLOAD_BYTES and end <= len(stream)
        if not fits or (magic, version, checksum) != (MAGIC, VERSION, zlib.crc32(stream[: HEADER.size - 4] + meta)):
            break
        try:
            frames.append((wire.FROM_SITE.decode(meta), stream[start:end]))
        except Exception:
            break
        stream = stream[end:]
    return frames, not stream


def _plain(value: Any) -> Any:
    """Return a form in which equal bits compare equal, also those of NaN."""
    match value:
        case msgspec.Struct():
            return type(value), _plain(msgspec.structs.asdict(value))
        case dict():
            return _plain(list(value.items()))
        case list() | tuple():
            return [_plain(item) for item in value]
        case Tensor():
            return value.dtype, value.shape, bytes(as_bytes(value))
    return repr(value)
