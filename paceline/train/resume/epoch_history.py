"""Give each replayed epoch the counters and best scores that the script had in that epoch.

All replayed epochs evaluate the checkpoint's weights. Left alone, a script would see no improvement, and stop early.
"""

import copy
import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from paceline.model.serialization.state_dicts import is_storable
from paceline.train.resume.script_frames import Values

MAX_EPOCHS = 1000
MAX_LIST_ITEMS = 100
NO_SCORE_YET = (None, math.inf, -math.inf, 0, -1)

Record = dict[str, Values]
"""The scores that differ from their initial values, by scope and name."""


def is_score(value: Any) -> bool:
    """Return whether a value is a number, or a short list or dict of numbers."""
    if type(value) is dict:
        return len(value) <= MAX_LIST_ITEMS and all(type(key) is str and _is_flat(item) for key, item in value.items())
    if isinstance(value, Tensor):
        is_weight = hasattr(value, "to_local") or (value.requires_grad and value.is_leaf)
        return not is_weight and value.ndim == 0 and is_storable(value)
    return _is_flat(value)


def _is_flat(value: Any) -> bool:
    items = value if type(value) is list else [value]
    kinds = (bool, int, float, np.float32, np.float64, np.int64)
    return len(items) <= MAX_LIST_ITEMS and all(type(item) in kinds for item in items)


def copy_score(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, Tensor) else copy.deepcopy(value)


class EpochHistory:
    """The script's scores before and after the batches of each epoch.

    Attributes:
        starts: By epoch, the record before its first batch.
        ends: By epoch, the record after its last batch. An epoch that the script has left early has none.
    """

    def __init__(self, saved: Mapping[str, dict[int, Record]]) -> None:
        self.starts = saved.get("starts", {})
        self.ends = saved.get("ends", {})

    def state_dict(self) -> dict[str, dict[int, Record]]:
        return {"starts": self.starts, "ends": self.ends}

    def for_replay(self, epoch: int, initial: Record, with_totals: bool) -> Record | None:
        """Return the scores with which the code after an epoch runs again, or None if they are unknown.

        Args:
            epoch: The replayed epoch.
            initial: The values before the first epoch.
            with_totals: Whether to include what the loop over its batches has computed, such as the sum of the losses.

        An epoch that improved on the best score may not do so now. The patience that it won back is therefore granted
        beforehand:

        >>> history = EpochHistory({"starts": {4: {"f": {"waited": 1, "best_epoch": 2}}, 5: {"f": {"best_epoch": 4}}}})
        >>> history.for_replay(4, {}, with_totals=False)
        {'f': {'best_epoch': 4}}

        A script may also stop at its first miss, so the score that the epoch has beaten gets its initial value:

        >>> history = EpochHistory({"starts": {4: {"f": {"best": 0.5}}, 5: {"f": {"best": 0.4}}}})
        >>> history.for_replay(4, {"f": {"best": math.inf}}, with_totals=False)
        {'f': {}}
        """
        if (start := self.starts.get(epoch)) is None:
            return None
        end = self.ends.get(epoch, start)
        record = {scope: dict(values) for scope, values in (end if with_totals else start).items()}
        following = self.starts.get(epoch + 1, start)
        for scope, values in record.items():
            _grant_patience(values, start.get(scope, {}), following.get(scope, {}), epoch)
            for name, first in initial.get(scope, {}).items():
                if first in NO_SCORE_YET and _was_beaten(
                    *(each.get(scope, {}).get(name) for each in (start, end, following))
                ):
                    del values[name]
        return record


def _was_beaten(start: Any, end: Any, following: Any) -> bool:
    """Return whether this is a float that only the code after the epoch has changed."""
    return all(isinstance(each, float) for each in (start, end, following)) and bool(start == end != following)


def _grant_patience(values: Values, start: Values, following: Values, epoch: int) -> None:
    """Apply the resets of counters, and the jumps of a best epoch, that the code after `epoch` has made."""
    for name in start.keys() | following.keys():
        before = start.get(name, 0)
        now = values.get(name, 0)
        after = following.get(name, 0)
        if {type(before), type(now), type(after)} != {int} or now != before:
            continue
        if name not in following:  # It has its initial value again.
            values.pop(name, None)
        elif after == 0 < before or (after > before + 1 and after in (epoch, epoch + 1)):
            values[name] = after
