"""Detect a changed dataset on resume from a few examples. Reading each twice measures the noise of augmentation."""

from __future__ import annotations

import contextlib
import copy
import logging
import os
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from paceline.errors import DataError
from paceline.log import notice
from paceline.train import generators
from paceline.train.data.epoch_order import IsolatedRng, shallow_copy

logger = logging.getLogger(__name__)

EXAMPLES = 16
MAX_FIELDS = 16
MAX_ELEMENTS = 4096
NOISE_FACTOR = 4
"""A field has changed if it is this many times further from the saved one than two reads are from each other."""
ROUNDING = 1e-5
MIN_CHANGED = 4
"""Fewer changed examples only warn, because a rare augmentation can hit both reads of one."""


class DataFingerprint:
    """Summaries of evenly spaced examples. `owner` names the share of a worker that has its own data, or is ""."""

    def __init__(self, loader: Any, owner: str) -> None:
        self._state: dict[str, Any] = {}
        data: Any = loader.dataset if isinstance(loader, DataLoader) else loader
        self._is_stored = type(data) in (TensorDataset, list, tuple, torch.Tensor, np.ndarray)
        is_indexed = isinstance(loader, DataLoader | list | tuple | torch.Tensor | np.ndarray)
        if is_indexed and not isinstance(data, IterableDataset):
            try:
                self._state = {"owner": owner, "length": len(data), "fields": _sample(data)}
            except Exception as error:  # A dataset may accept only the keys of its own sampler.
                logger.debug("the dataset has no fingerprint: %r", error)

    def state_dict(self) -> dict[str, Any]:
        return self._state

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Raise DataError if the saved fingerprint is of other data."""
        now = self._state
        if not now or not saved or now["owner"] != saved["owner"]:
            return
        if now["length"] != saved["length"]:
            notice(f"the training data has {now['length']} items, but the run was saved with {saved['length']}")
            return
        for field in sorted(now["fields"].keys() & saved["fields"].keys()):
            old, new = np.array(saved["fields"][field]), np.array(now["fields"][field])  # [read, example, 2]
            rounding = ROUNDING * old[..., 1].max(0)
            old, new = old[..., 0], new[..., 0]
            noise = max(np.abs(old[0] - old[1]).mean(), np.abs(new[0] - new[1]).mean())
            distance = (np.abs(old[:, None] - new[None]).min((0, 1)) - rounding).clip(0)
            if distance.mean() > NOISE_FACTOR * noise:
                index = _indices(now["length"])[distance.argmax()]
                if np.count_nonzero(distance) < MIN_CHANGED and not self._is_stored:
                    notice(f"dataset[{index}]{field} may have changed since the run was saved")
                    continue
                raise DataError(
                    f"the training data has changed since the run was saved: dataset[{index}]{field} differs",
                    "use the same examples in the same order (sort file listings, and seed random splits), or start a "
                    "new run from the weights that `paceline export` writes",
                )


def _indices(length: int) -> list[int]:
    return [(length - 1) * i // (EXAMPLES - 1) for i in range(EXAMPLES)]


def _sample(data: Any) -> dict[str, Any]:
    """Return the summaries [read, example] of each field that all examples have."""
    with IsolatedRng(0), contextlib.ExitStack() as undo:
        for generator in generators.find(data):
            undo.callback(generators.set_state, generator, generators.get_state(generator))
        data = _detached(data)
        reads = [[dict(_summaries(data[index])) for index in _indices(len(data))] for _ in range(2)]
    common = [field for field in reads[0][0] if all(field in example for read in reads for example in read)]
    return {field: [[example[field] for example in read] for read in reads] for field in common[:MAX_FIELDS]}


def _summaries(value: Any, path: str = "") -> Iterator[tuple[str, list[float]]]:
    """Yield each field's weighted sum, and the magnitude that its rounding errors are relative to."""
    if isinstance(value, str):
        value = (os.path.basename(value) if os.path.isabs(value) else value).encode()  # Data may move to another disk.
    is_tokens = isinstance(value, list) and all(isinstance(item, int | float) for item in value)
    if isinstance(value, bytes):
        yield path, [float(zlib.crc32(value)), 0.0]
    elif is_tokens or isinstance(value, torch.Tensor | int | float) or hasattr(value, "__array_interface__"):
        with contextlib.suppress(TypeError, RuntimeError):  # not numeric, or sparse
            flat = (value.detach() if isinstance(value, torch.Tensor) else torch.tensor(np.array(value))).reshape(-1)
            numbers = flat[:: len(flat) // MAX_ELEMENTS + 1].cpu().real.double().nan_to_num(0, 0, 0)
            terms = numbers * (1 + torch.arange(len(numbers), dtype=torch.float64, device="cpu").sin() / 2)
            yield path, [terms.sum().item(), terms.abs().sum().item()]
    elif isinstance(value, Mapping | list | tuple):
        for key, item in list(value.items() if isinstance(value, Mapping) else enumerate(value))[:MAX_FIELDS]:
            yield from _summaries(item, f"{path}[{key!r}]")
    elif "." not in path:
        for name, item in getattr(value, "__dict__", {}).items():
            yield from _summaries(item, f"{path}.{name}")


def _detached(data: Any) -> Any:
    """Copy a dataset's attributes, so that reading leaves no counts, caches or open files in the original."""
    if type(data) in (list, dict, set) and len(data) <= generators.MAX_MEMBERS:
        return [_detached(item) for item in data] if type(data) is list else copy.copy(data)
    if not isinstance(data, Dataset) or hasattr(data, "__del__"):
        return data
    clone = shallow_copy(data)
    vars(clone).update({name: _detached(member) for name, member in vars(data).items()})
    return clone
