"""Summarize a dataset's contents and order, to compare it between workers and with that of a resumed run.

A fingerprint reads a few examples twice, which measures the noise of augmentation. It leaves random generators, the
dataset's attributes and its files as they were. It cannot undo other effects of a read, so a run that has no need to
read examples compares what the dataset stores.
"""

import bisect
import contextlib
import copy
import inspect
import io
import logging
import os
import queue
import time
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    TensorDataset,
    default_collate,
    default_convert,
)

from paceline.errors import ACCEPT_FIX, DataError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.agreement.data_samples import SPACED_EXAMPLES, differences, sampled_indices
from paceline.train import generators
from paceline.train.data.epoch_order import IsolatedRng, shallow_copy
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

MAX_FIELDS = 16
MAX_ELEMENTS = 4096
READING_S = 0.25
"""No further examples are read after this time. Two fingerprints are compared as far as both go."""
NOISE_REPEATS = 32
BLOCKS = 16
MAX_BLOCK_ELEMENTS = 1 << 18
STREAM_DEPTH = 4
COLLATED = " after collate_fn"
STORED = (TensorDataset, list, tuple, torch.Tensor, np.ndarray)
"""The datasets whose examples are read without any of the script's code."""


class DataFingerprint:
    """The `sample` of a loader's dataset, which is None for a stream.

    Args:
        owner: Names the share of a worker that has its own data, or is "".
        job: The job, if other processes will be compared with this one. That takes more than checkpoints store.
        is_saved: Whether checkpoints store the fingerprint, or it is compared with one that they have stored.
        can_refuse: Whether a worker with other data would be refused, although the job does not ask for that.

    Attributes:
        is_enforced: Whether other data than a checkpoint's is an error instead of a warning.
    """

    def __init__(
        self, loader: Any, owner: str = "", job: Job | None = None, *, is_saved: bool = True, can_refuse: bool = True
    ) -> None:
        self.sample: m.DataSample | None = None
        self.is_enforced = True
        self._owner = owner
        data: Any = loader.dataset if isinstance(loader, DataLoader) else loader
        self._data = data
        is_indexed = isinstance(loader, DataLoader | list | tuple | torch.Tensor | np.ndarray)
        if is_indexed and not isinstance(data, IterableDataset):
            try:
                if job is not None and (can_refuse or job.on_mismatch != "auto" or job.machines > 1):
                    self.sample = _sample(data, is_thorough=True)
                    if self.sample is not None and _may_number_sets(loader, job):
                        self.sample.fields.update(_collated_fields(loader))
                elif is_saved or type(data) in STORED:
                    self.sample = _sample(data, is_thorough=job is not None and type(data) in STORED)
                else:
                    rows = _StoredRows(data)
                    self.sample = m.DataSample(len(data), _read_twice(rows, sampled_indices(len(data))))
            except Exception as error:  # A dataset may accept only the keys of its own sampler.
                logger.debug("the dataset has no fingerprint: %r", error)

    def state_dict(self) -> dict[str, Any]:
        if self.sample is None:
            return {}
        fields = {
            field: [[list(summary) for summary in read[:SPACED_EXAMPLES]] for read in reads]
            for field, reads in self.sample.fields.items()
            if not field.endswith(COLLATED)
        }
        return {"owner": self._owner, "length": self.sample.length, "fields": fields}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Raise DataError if the saved fingerprint is of other data."""
        now = self.sample
        if now is None or not saved or self._owner != saved["owner"]:
            return
        if now.length != saved["length"]:
            self._report(f"it has {now.length} items, not {saved['length']}", self.is_enforced)
            return
        is_enforced = self.is_enforced and not saved.get("is_of_other_rank")  # Its augmentation may have another seed.
        found = list(differences(m.DataSample(now.length, saved["fields"], {}, now.is_stored), now))
        has_doubts = not all(is_certain for _, is_certain in found)
        is_noiseless = has_doubts and _is_noiseless(self._data)
        for place, is_certain in found:
            if is_certain or is_noiseless:
                self._report(f"{place} differs", is_enforced)

    def _report(self, difference: str, is_enforced: bool) -> None:
        what = f"the training data has changed since the run was saved: {difference}"
        if is_enforced:
            fix = "use the same examples in the same order (sort file listings, and seed random splits)"
            raise DataError(what, f"{fix}. {ACCEPT_FIX}")
        notice(what)


def _is_noiseless(data: Any) -> bool:
    """Return whether so many reads agree that a few differing examples cannot be due to a rare augmentation.

    The answer must not depend on the speed of the reads, so only the first noise ends them early.
    """
    indices = sampled_indices(len(data))[:SPACED_EXAMPLES]
    with _undoing_reads(data) as readable:
        if readable is None:
            return False
        for _ in range(NOISE_REPEATS):
            fields = _read_twice(readable, indices)
            if not fields or any(first != second for first, second in fields.values()):
                return False
    return True


def _sample(data: Any, is_thorough: bool) -> m.DataSample | None:
    blocks = {field: _block_summaries(rows) for field, rows in _stored_tensors(data).items()} if is_thorough else {}
    indices = sampled_indices(len(data))[: None if is_thorough and not blocks else SPACED_EXAMPLES]
    with _undoing_reads(data) as readable:
        if readable is None:
            return None
        return m.DataSample(len(readable), _read_twice(readable, indices), blocks, type(data) in STORED)


@contextlib.contextmanager
def _undoing_reads(data: Any) -> Iterator[Any]:
    """Yield a version of a dataset whose reads are undone after the block, or None if they could not be."""
    if type(data) in STORED:
        yield data
        return
    with contextlib.ExitStack() as undo:
        for stream in generators.find(data, depth=STREAM_DEPTH, is_wanted=_is_stream):
            if not (isinstance(stream, io.IOBase) and stream.seekable()):
                yield None  # An example that was taken from it could not be put back.
                return
            undo.callback(stream.seek, stream.tell())
        undo.enter_context(IsolatedRng(0))
        for generator in generators.find(data):
            undo.callback(generators.set_state, generator, generators.get_state(generator))
        yield _detached(data)


class _StoredRows:
    """What a dataset holds for each example, such as a path and a label. Reading it runs no script's code."""

    def __init__(self, data: Any) -> None:
        self._data = data

    def __getitem__(self, index: int) -> Any:
        return self._row(self._data, index, STREAM_DEPTH)

    def _row(self, data: Any, index: int, depth: int) -> Any:
        is_arrow = type(data).__module__ == "datasets.arrow_dataset" and data.format["type"] != "custom"
        if type(data) in (*STORED, np.memmap, range) or is_arrow:
            return data[index]
        if not depth:
            return None
        if isinstance(data, Subset):
            inner = int(data.indices[index])
            row = self._row(data.dataset, inner, depth - 1)
            return {"subset index": inner} | (row if isinstance(row, dict) else {"row": row})
        if isinstance(data, ConcatDataset):
            part = bisect.bisect_right(data.cumulative_sizes, index)
            return self._row(data.datasets[part], index - [0, *data.cumulative_sizes][part], depth - 1)
        rows = {}
        for name, member in getattr(data, "__dict__", {}).items():
            with contextlib.suppress(TypeError):  # It has no length.
                if isinstance(member, (*STORED, Dataset)) and len(member) == len(data):  # type: ignore[arg-type]
                    rows[name] = self._row(member, index, depth - 1)
        return rows


def _may_number_sets(loader: Any, job: Job) -> bool:
    """Return whether the script's own `collate_fn` might order a set of strings differently on other workers.

    Only then is it called, because it is more likely than a dataset to count its calls.
    """
    has_own = isinstance(loader, DataLoader) and loader.collate_fn not in (default_collate, default_convert)
    return has_own and job.is_open and not os.environ.get("PYTHONHASHSEED", "").isdigit()


class _Collated(Dataset[Any]):
    """Each example as a batch of its own."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.data: Any = loader.dataset
        self.collate = loader.collate_fn if inspect.isroutine(loader.collate_fn) else copy.copy(loader.collate_fn)

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, index: int) -> Any:
        return self.collate([copy.deepcopy(self.data[index])])


def _collated_fields(loader: DataLoader[Any]) -> dict[str, tuple[list[m.Summary], list[m.Summary]]]:
    sample = _sample(_Collated(loader), is_thorough=False)
    return {} if sample is None else {field + COLLATED: reads for field, reads in sample.fields.items()}


def _is_stream(thing: Any) -> bool:
    if isinstance(thing, io.IOBase):
        return not thing.closed and thing.readable()
    return isinstance(thing, Iterator | queue.Queue | queue.SimpleQueue)


def _read_twice(data: Any, indices: list[int]) -> dict[str, tuple[list[m.Summary], list[m.Summary]]]:
    """Return the summaries of each field that all examples have."""
    first: list[dict[str, m.Summary]] = []
    second: list[dict[str, m.Summary]] = []
    deadline_s = time.monotonic() + READING_S
    for start in range(0, len(indices), SPACED_EXAMPLES):
        for read in (first, second):
            read += [dict(_summaries(data[index])) for index in indices[start : start + SPACED_EXAMPLES]]
        if time.monotonic() > deadline_s:
            break
    common = [field for field in first[0] if all(field in example for example in (*first, *second))][:MAX_FIELDS]
    return {field: ([each[field] for each in first], [each[field] for each in second]) for field in common}


def _stored_tensors(data: Any) -> dict[str, torch.Tensor]:
    """Return the fields of a dataset that is nothing but dense tensors with a row for each example."""
    tensors = {"": data} if type(data) is torch.Tensor else {}
    if type(data) is TensorDataset:
        tensors = {f"[{index}]": tensor for index, tensor in enumerate(data.tensors[:MAX_FIELDS])}
    is_dense = all(type(each) is torch.Tensor and each.layout is torch.strided for each in tensors.values())
    return tensors if is_dense else {}


def _block_summaries(rows: torch.Tensor) -> list[m.Summary]:
    """Sum each block with weights of both signs, so that rounding errors cancel and one changed element shows."""
    summaries = []
    weights = torch.empty(0, device="cpu")
    coarseness = max(1.0, 1e6 * torch.finfo(rows.dtype).eps) if rows.is_floating_point() else 1e-6
    for block in range(BLOCKS):
        part = rows.detach()[len(rows) * block // BLOCKS : len(rows) * (block + 1) // BLOCKS]
        flat = part[:: part.numel() // MAX_BLOCK_ELEMENTS + 1].reshape(-1)[:MAX_BLOCK_ELEMENTS]
        if len(weights) < len(flat):
            weights = torch.arange(1, len(flat) + 1, dtype=torch.float64, device="cpu").sin()
        terms = flat.cpu().real.double().nan_to_num(0, 0, 0) * weights[: len(flat)]
        summaries.append((terms.sum().item(), coarseness * terms.norm().item()))
    return summaries


def _summaries(value: Any, path: str = "") -> Iterator[tuple[str, m.Summary]]:
    """Yield each field's weighted sum, and the magnitude that its rounding errors are relative to."""
    if isinstance(value, str):
        value = (os.path.basename(value) if os.path.isabs(value) else value).encode()  # Data may move to another disk.
    is_tokens = isinstance(value, list) and all(isinstance(item, int | float) for item in value)
    if isinstance(value, bytes):
        yield path, (float(zlib.crc32(value)), 0.0)
    elif is_tokens or isinstance(value, torch.Tensor | int | float) or hasattr(value, "__array_interface__"):
        with contextlib.suppress(TypeError, RuntimeError):  # not numeric, or sparse
            flat = (
                value.detach() if isinstance(value, torch.Tensor) else torch.tensor(np.array(value), device="cpu")
            ).reshape(-1)
            numbers = flat[:: len(flat) // MAX_ELEMENTS + 1].cpu().real.double().nan_to_num(0, 0, 0)
            terms = numbers * (1 + torch.arange(len(numbers), dtype=torch.float64, device="cpu").sin() / 2)
            yield path, (terms.sum().item(), terms.abs().sum().item())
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
