"""How a member takes values, buffers and the optimizers' state from another one: all of it, or nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.exchange.allreduce.group import Group
from paceline.exchange.allreduce.said import memory_of
from paceline.state.describe import is_standard
from paceline.state.fused import align_state
from paceline.state.layout import Piece
from paceline.state.moments import is_per_element, pack, unpack
from paceline.state.optimizer_snapshot import restore, snapshot
from paceline.state.replica import Replica
from paceline.state.spec import Entry
from paceline.state.tensors import Bytes, as_bytes

ENTRIES = msgspec.msgpack.Decoder(tuple[Entry, ...])


def take_over(
    group: Group, source: int, replica: Replica, optimizers: Sequence[torch.optim.Optimizer], buffers: bool
) -> None:
    """All members call this; those that are not `source` hold afterwards what it holds, but for `buffers`, where these
    are to stay. Raises Broken, and then nothing has changed."""
    is_source = group.rank == source
    candidates = [piece for piece in replica.layout.pieces if buffers or piece.kind != "buffer"]
    pieces, equal = [], []
    for piece, differs in zip(candidates, differing(group, source, replica, candidates), strict=True):
        if not differs:
            equal.append(piece)
            continue
        values = b"".join(replica.values(piece)) if is_source else bytes(piece.nbytes)
        pieces.append((piece, _broadcast(group, source, memory_of(values, group.device))))
    states = [_state(group, source, optimizer) for optimizer in optimizers]
    if is_source:
        return
    for piece, memory in pieces:
        replica.load(piece, as_bytes(memory))
    replica.keep(equal)
    for optimizer, (entries, payload) in zip(optimizers, states, strict=True):
        _load(optimizer, entries, payload)


def differing(group: Group, source: int, replica: Replica, pieces: Sequence[Piece]) -> list[bool]:
    """Compare hashes, and return for each piece whether any member's copy differs from the source's."""
    ours = replica.digests()
    packed_digests = "".join(ours.values()).encode()
    received = _broadcast(group, source, memory_of(packed_digests, group.device)).view(len(ours), -1).cpu()
    theirs = {name: bytes(as_bytes(row)).decode() for name, row in zip(ours, received, strict=True)}
    votes = torch.tensor([not piece.matches(replica.spec, ours, theirs) for piece in pieces], device=group.device)
    group.begin(votes := votes.double())
    group.finish()
    return [count > 0 for count in votes.tolist()]


def packed(optimizer: torch.optim.Optimizer) -> tuple[tuple[Entry, ...], list[memoryview]]:
    """An optimizer's state; positions are those of the parameters in its groups. A custom one gives a snapshot."""
    if not is_standard(optimizer):
        return (), [memoryview(snapshot(optimizer))]
    found = {position: optimizer.state.get(p) or {} for position, p in enumerate(_parameters(optimizer))}
    return pack(found)


def _state(group: Group, source: int, optimizer: torch.optim.Optimizer) -> tuple[tuple[Entry, ...], Bytes]:
    head, body = b"", b""
    if group.rank == source:
        entries, payload = packed(optimizer)
        head, body = msgspec.msgpack.encode(entries), b"".join(payload)
    return ENTRIES.decode(tell(group, source, head)), tell(group, source, body)


def tell(group: Group, source: int, data: bytes) -> memoryview:
    """The bytes that `source` has, on every member. Raises Broken."""
    size = torch.tensor([len(data)], device=group.device)
    group.broadcast(size, source)
    return as_bytes(_broadcast(group, source, memory_of(data or bytes(int(size)), group.device)))


def _broadcast(group: Group, source: int, memory: Tensor) -> Tensor:
    if memory.numel():
        group.broadcast(memory, source)
    return memory


def _load(optimizer: torch.optim.Optimizer, entries: tuple[Entry, ...], payload: Bytes) -> None:
    if not is_standard(optimizer):
        restore(optimizer, payload)
        return
    states = unpack(entries, payload)
    fresh: defaultdict[Tensor, Any] = defaultdict(dict)
    for position, parameter in enumerate(_parameters(optimizer)):
        if state := states.get(position):
            before = optimizer.state.get(parameter) or {}
            fresh[parameter] = {key: _placed(key, value, parameter, before.get(key)) for key, value in state.items()}
    optimizer.state = fresh
    align_state(optimizer)


def _placed(key: str, value: Any, parameter: Tensor, before: Any) -> Any:
    """On the device where the optimizer keeps it."""
    if not isinstance(value, Tensor):
        return value
    if isinstance(before, Tensor):
        return value.to(before.device)
    return value.to(parameter.device) if is_per_element(key, value) else value


def _parameters(optimizer: torch.optim.Optimizer) -> Iterable[Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])
