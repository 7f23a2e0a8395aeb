"""Store the states of a split worker's ranks in one file, and choose a rank's state under any split."""

import hashlib
from collections import OrderedDict
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.tensor_bytes import as_bytes, flat
from paceline.utils.log import notice

State = dict[str, Any]

SAME_AS_LEADER = "=same as the leader's"
"""Stands in a follower's state for a tensor that the leader has at the same place, such as a part of an EMA."""

MIN_SHARED_BYTES = 16_384


class RankLayout(NamedTuple):
    """A process rank, and the sizes of its worker's mesh. The default is an unsplit worker."""

    rank: int = 0
    pipeline: int = 1
    fsdp: int = 1
    tensor: int = 1


def digests(state: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and a hash of each tensor that is large enough to be worth storing only once."""
    if type(state) is Tensor and state_dicts.is_storable(state) and state.nbytes >= MIN_SHARED_BYTES:
        digest = hashlib.sha256(f"{state.dtype} {state.shape} {state.is_cpu}".encode())
        digest.update(as_bytes(flat(state)))
        yield path, digest.hexdigest()
    for key, part in _parts(state):
        yield from digests(part, f"{path}/{key!r}")


def without(state: Any, paths: Collection[str], path: str = "") -> Any:
    """Return a copy of a follower's state, with SAME_AS_LEADER at these paths."""
    if path in paths:
        return SAME_AS_LEADER
    parts = [(key, without(part, paths, f"{path}/{key!r}")) for key, part in _parts(state)]
    if not parts:
        return state
    return [part for _, part in parts] if type(state) is list else type(state)(parts)


def _fill_in(follower: Any, leader: Any) -> None:
    """Undo `without` in place."""
    of_leader = dict(_parts(leader))
    for key, part in _parts(follower):
        if type(part) is str and part == SAME_AS_LEADER:
            follower[key] = of_leader[key]
        else:
            _fill_in(part, of_leader.get(key))


def _parts(state: Any) -> list[tuple[Any, Any]]:
    """Return the items of a dict or a list. Long lists of numbers are common, and are not searched."""
    if type(state) in (dict, OrderedDict):
        return list(state.items())
    is_searched = type(state) is list and state and type(state[0]) not in (int, float)
    return list(enumerate(state)) if is_searched else []


def combine(leader: State, followers: Sequence[Tensor], layout: RankLayout) -> State:
    """Return the leader's state, extended by the encoded states of the other ranks."""
    return leader | {"split": list(layout[1:]), "followers": list(followers)}


def select(state: State, layout: RankLayout, device: torch.device | None) -> tuple[State, bool]:
    """Return the state from which a rank resumes, and whether its random states are this rank's own.

    Under another split, a rank takes the state of the first saved rank with its fsdp index, or else the leader's.

    Raises:
        ModelError: The split has changed, and a kept object holds other tensors on each stage or tensor rank.
    """
    saved = RankLayout(0, *state.get("split", ()))

    def of_rank(rank: int) -> State:
        if not rank:
            return state
        own: State = state_dicts.from_bytes(bytes(as_bytes(state["followers"][rank - 1])), device)
        _fill_in(own, state)
        parts = {name: part for name, part in own["parts"].items() if part is not None}  # the leader has the exchange's
        return own | {"parts": state["parts"] | parts}

    if saved[1:] == layout[1:]:
        return of_rank(layout.rank), True
    for rank in range(1, saved.pipeline * saved.fsdp * saved.tensor):
        shares_batch = rank // saved.tensor % saved.fsdp == 0
        if shares_batch or saved.fsdp != layout.fsdp:
            _check_kept(state["parts"], of_rank(rank)["parts"], shares_batch, saved)
    index = layout.rank // layout.tensor % layout.fsdp
    chosen = of_rank(index * saved.tensor if index < saved.fsdp else 0)
    # Older checkpoints list random states by device index, and the ranks are on other devices now. The states in
    # "devices_from_current" follow a rank to any device.
    chosen["parts"]["random"].pop("devices", None)
    chosen["place"]["began"].pop("devices", None)
    (chosen["place"]["ahead"] or {}).pop("devices", None)
    return chosen, index < saved.fsdp


def _check_kept(leader: State, follower: State, shares_batch: bool, saved: RankLayout) -> None:
    for name in (name for name in leader if name.startswith(("kept ", "AveragedModel "))):
        one = EncodedState(leader[name], name)
        other = EncodedState(follower[name], name)
        if one.to_bytes() == other.to_bytes():
            continue
        what = f"the state of '{name}' differed between the ranks of a worker, and the split has changed"
        if shares_batch and one.tensors:
            split = f"pipeline={saved.pipeline},fsdp={saved.fsdp},tensor={saved.tensor}"
            raise ModelError(what, f"resume with parallel = {split}")
        notice(f"{what}. Each rank continues from one saved rank's state")
