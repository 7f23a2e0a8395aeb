"""Broadcast weights, buffers and optimizer state from one member of a group to the others."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.model.describe import is_standard
from paceline.model.layout import Chunk
from paceline.model.optimizers.fused_kernels import align_state
from paceline.model.optimizers.introspection import parameters_of
from paceline.model.optimizers.snapshot import restore, snapshot
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.optimizer_state import is_per_element, pack, unpack
from paceline.model.spec import StateEntry
from paceline.model.tensor_bytes import Bytes, as_bytes
from paceline.sums.group import Group
from paceline.workers.groups.step_metadata import byte_tensor

ENTRIES = msgspec.msgpack.Decoder(tuple[StateEntry, ...])


def broadcast_state(
    group: Group, source: int, replica: Replica, optimizers: Sequence[torch.optim.Optimizer], buffers: bool
) -> None:
    """Copy the weights, optimizer state and optionally `buffers` of `source`. All members must call this.

    Raises GroupBroken, leaving this member unchanged.
    """
    is_source = group.rank == source
    candidates = [chunk for chunk in replica.layout.chunks if buffers or chunk.kind != "buffer"]
    chunks = []
    equal = []
    for chunk, differs in zip(candidates, differing(group, source, replica, candidates), strict=True):
        if not differs:
            equal.append(chunk)
            continue
        values = b"".join(replica.values(chunk)) if is_source else bytes(chunk.nbytes)
        chunks.append((chunk, _broadcast(group, source, byte_tensor(values, group.device))))
    states = [_state(group, source, optimizer) for optimizer in optimizers]
    if is_source:
        return
    for chunk, memory in chunks:
        replica.load(chunk, as_bytes(memory))
    replica.accept_edits(equal)
    for optimizer, (entries, payload) in zip(optimizers, states, strict=True):
        _load(optimizer, entries, payload)


def differing(group: Group, source: int, replica: Replica, chunks: Sequence[Chunk]) -> list[bool]:
    """Compare hashes, and return for each chunk whether any member's copy differs from the source's."""
    ours = replica.digests()
    packed_digests = "".join(ours.values()).encode()
    received = _broadcast(group, source, byte_tensor(packed_digests, group.device)).view(len(ours), -1).cpu()
    theirs = {name: bytes(as_bytes(row)).decode() for name, row in zip(ours, received, strict=True)}
    votes = torch.tensor([not chunk.matches(replica.spec, ours, theirs) for chunk in chunks], device=group.device)
    group.begin(votes := votes.double())
    group.finish()
    return [count > 0 for count in votes.tolist()]


def pack_state(optimizer: torch.optim.Optimizer) -> tuple[tuple[StateEntry, ...], list[memoryview]]:
    """Serialise optimizer state by position in the param groups, or as a snapshot for a custom optimizer."""
    if not is_standard(optimizer):
        return (), [memoryview(snapshot(optimizer))]
    found = {position: optimizer.state.get(p) or {} for position, p in enumerate(parameters_of(optimizer))}
    return pack(found)


def _state(group: Group, source: int, optimizer: torch.optim.Optimizer) -> tuple[tuple[StateEntry, ...], Bytes]:
    head = b""
    body = b""
    if group.rank == source:
        entries, payload = pack_state(optimizer)
        head = msgspec.msgpack.encode(entries)
        body = b"".join(payload)
    return ENTRIES.decode(broadcast_bytes(group, source, head)), broadcast_bytes(group, source, body)


def broadcast_bytes(group: Group, source: int, data: bytes) -> memoryview:
    """Return the source's `data` on every member. Raises GroupBroken."""
    size = torch.tensor([len(data)], device=group.device)
    group.broadcast(size, source)
    return as_bytes(_broadcast(group, source, byte_tensor(data or bytes(int(size)), group.device)))


def _broadcast(group: Group, source: int, memory: Tensor) -> Tensor:
    if memory.numel():
        group.broadcast(memory, source)
    return memory


def _load(optimizer: torch.optim.Optimizer, entries: tuple[StateEntry, ...], payload: Bytes) -> None:
    if not is_standard(optimizer):
        restore(optimizer, payload)
        return
    states = unpack(entries, payload)
    fresh: defaultdict[Tensor, Any] = defaultdict(dict)
    for position, parameter in enumerate(parameters_of(optimizer)):
        if state := states.get(position):
            before = optimizer.state.get(parameter) or {}
            fresh[parameter] = {key: _placed(key, value, parameter, before.get(key)) for key, value in state.items()}
    optimizer.state = fresh
    align_state(optimizer)


def _placed(key: str, value: Any, parameter: Tensor, before: Any) -> Any:
    """Move a state value to the device on which the optimizer keeps it."""
    if not isinstance(value, Tensor):
        return value
    if isinstance(before, Tensor):
        return value.to(before.device)
    return value.to(parameter.device) if is_per_element(key, value) else value
