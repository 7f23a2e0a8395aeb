"""Detect and reconcile a script's edits to weights, optimizer state and hyperparameters between updates."""

import contextlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.model.describe import hyperparameters, is_standard
from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers.rebuild import group_options
from paceline.model.replica.cpu import Replica
from paceline.model.tensor_bytes import Bytes
from paceline.protocol.backends.model_edits import HISTORY_SIZE, LATE_EDIT_WARNING, MISSED_EDIT_WARNING
from paceline.utils.log import notice
from paceline.utils.torch_private import get_version
from paceline.workers.groups.state_broadcast import pack_state
from paceline.workers.groups.step_metadata import ADOPTED, StepMetadata, differ, digest

Fingerprint = tuple[tuple[int, str, Any], ...]


class EditTracker:
    """Finds edits by dirty tracking, and hashes them for comparison with other members."""

    def __init__(self, replica: Replica, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._replica = replica
        self._optimizers = optimizers
        self._seen: dict[int, Fingerprint] = {}
        self._has_adopted = False

    def track_optimizer(self, optimizer_index: int) -> None:
        """Start tracking an optimizer's state, which the script is about to access."""
        self._seen.setdefault(optimizer_index, _fingerprint(self._optimizers[optimizer_index]))

    def mark_synced(self) -> None:
        """Record that all replicas agree. Any later change is an edit."""
        self._has_adopted = False
        self._replica.mark_clean()
        self._seen = {index: _fingerprint(self._optimizers[index]) for index in self._seen}

    def mark_adopted(self) -> None:
        """Record that this member holds another's edit, which may not have reached all members."""
        self._has_adopted = True

    def full_digest(self) -> float:
        """Hash all parameters, edited or not."""
        digests = self._replica.digests({tensor.name for tensor in self._replica.spec.tensors})
        return digest(each.encode() for each in digests.values())

    def digest(self) -> float:
        """Hash the edits. Return 0 if there are none."""
        if self._has_adopted:
            return ADOPTED
        changed = list(self._changed())
        return digest(changed) if changed else 0.0

    def _changed(self) -> Iterator[Bytes]:
        for chunk, _, values in self._replica.edits(buffers=False):
            yield chunk.index.to_bytes(4, "little")
            yield from values
        for optimizer_index, seen in self._seen.items():
            if _fingerprint(self._optimizers[optimizer_index]) != seen:
                entries, payload = pack_state(self._optimizers[optimizer_index])
                yield msgspec.msgpack.encode((optimizer_index, entries))
                yield from payload


class RepeatedEditFilter:
    """Recognises edits that another worker has already made at the same step count.

    Workers can make different numbers of steps, so `if step == 100: ...` runs later on some of them; see
    `protocol/backends/model_edits.py`. `last_new_edit` is the step of this worker's last edit that was no repeat.
    """

    def __init__(self) -> None:
        self.last_new_edit = -1.0
        self.epoch_boundary = -1
        """The last step before which this worker may have been between two epochs."""
        self._edit_steps: deque[float] = deque(maxlen=HISTORY_SIZE)
        self._last: set[float] = set()
        """The step of each member's latest new edit."""
        self._furthest = -1.0
        self._since = 0.0
        """The start of the known history. Every earlier step is assumed to have had an edit."""
        self._own_edit_steps: set[int] = set()
        self._is_repeat = False

    def record_edit(self, step: int) -> None:
        """Record an edit made before `step`. Edits at consecutive steps never count as repeats."""
        is_known = step < self._since or step in self._edit_steps
        if self.last_new_edit == step or not is_known or step > self._furthest or step - 1 in self._own_edit_steps:
            self.last_new_edit = step
        else:
            self._is_repeat = True
        self._own_edit_steps = {own for own in self._own_edit_steps if own >= step - 1}
        if step != self.epoch_boundary:
            self._own_edit_steps.add(step)

    def warn_if_repeated(self) -> None:
        if self._is_repeat:
            notice(LATE_EDIT_WARNING)

    def update(self, rows: Sequence[StepMetadata]) -> None:
        """Record the steps and edits that the members have reported. An edit that all have just made is on time."""
        if differ(rows, "edits"):
            self.warn_if_repeated()
        self._is_repeat = False
        if self._furthest < 0 or len(self._edit_steps) == HISTORY_SIZE:
            self._since = self._edit_steps[0] if self._edit_steps else max(row.step for row in rows)
        self._furthest = max(row.step for row in rows)
        last = {row.changed for row in rows if row.changed >= 0}
        self._edit_steps.extend(last - self._last)
        self._last = last


def edit_source(rows: Sequence[StepMetadata]) -> int:
    """Return the member whose model the others adopt.

    In order of preference: the member with a new edit and the most steps, one that adopted an edit, one without edits.
    Late joiners are excluded, because their scripts repeat edits from the start of the run.
    """

    def order(rank: int) -> tuple[float, ...]:
        row = rows[rank]
        is_first = row.edits not in (0.0, ADOPTED) and row.changed == row.step
        return is_first, row.step if is_first else 0, row.edits == ADOPTED, not row.edits, -rank

    return max((rank for rank, row in enumerate(rows) if not row.is_late), key=order, default=0)


def warn_if_missed(rows: Sequence[StepMetadata], source: int) -> None:
    """Warn if a member contributes a gradient from before the edit that it now adopts."""
    if rows[source].edits not in (0.0, ADOPTED) and any(row.weight and not row.edits for row in rows):
        notice(MISSED_EDIT_WARNING)


def encode_settings(optimizer: torch.optim.Optimizer) -> bytes:
    """Encode an optimizer's hyperparameters, including the scalar attributes of a custom one."""
    return msgspec.msgpack.encode(hyperparameters(optimizer) if is_standard(optimizer) else custom.scalars(optimizer))


@contextlib.contextmanager
def override_hyperparameters(
    optimizer: torch.optim.Optimizer, groups: Sequence[Mapping[str, Any]] | None
) -> Iterator[None]:
    """Temporarily apply `groups`, unless it is None. A value that the optimizer's step changes stays changed."""
    if groups is None:
        yield
        return
    spaces = optimizer.param_groups if is_standard(optimizer) else custom.namespaces(optimizer)
    replaced = []
    for space, own, other in zip(spaces, msgspec.msgpack.decode(encode_settings(optimizer)), groups, strict=True):
        for key, value in group_options(other).items():
            if key not in own or own[key] != other[key]:
                replaced.append((space, key, space.get(key, value), value))
                space[key] = value
    try:
        yield
    finally:
        for space, key, before, value in reversed(replaced):  # a wrapper lists shared groups twice
            if space.get(key) is value:
                space[key] = before


def _fingerprint(optimizer: torch.optim.Optimizer) -> Fingerprint:
    return tuple(
        (id(owner), key, _mark(value))
        for each in custom.nested(optimizer)
        for owner, state in getattr(each, "state", {}).items()
        for key, value in (state.items() if isinstance(state, dict) else [("", state)])
    )


def _mark(value: Any) -> Any:
    if isinstance(value, Tensor):
        return id(value), get_version(value), value.data_ptr()
    return value if custom.is_scalar(value) else id(value)
