"""The model files of a checkpoint: weights, optimizer state and sparse rows, keyed by tensor name.

Each saving process writes one file, and any number of processes can read them. The keys are:

- `values/NAME` or `values/NAME[START:STOP]`: a tensor or a flat range of it. The rest is in the frozen-weight archive.
- `optimizer/FIELD/NAME`: its optimizer state.
- `held/NAME`: the workers' copy, if `codec_down` makes it differ from the servers' weights.
- `snapshots/N`: the remaining state of custom optimizer N.

The stage file of a machine also has the pipeline's `cuts` in its metadata, and the `way` that the machines have chosen.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.errors import SaveError
from paceline.model.layout import ITEMSIZES, Chunk
from paceline.model.serialization import tensor_writer
from paceline.model.serialization.base_weights import ReferringReader
from paceline.model.serialization.optimizer_state import State, is_per_element
from paceline.model.serialization.tensor_reader import TensorReader
from paceline.model.serialization.tensor_writer import Item
from paceline.model.spec import BufferSpec, ModelSpec, TensorSpec
from paceline.model.tensor_bytes import as_bytes, dtype_name
from paceline.utils.atomic_files import ARCHIVE
from paceline.utils.records import Record

WORKER_COPY = "held"


class Span(Record):
    """An index entry for elements `start` to `stop` of tensor `name`, stored under `key` or inline as `value`. `field`
    is "" for weights, an optimizer state key, or `WORKER_COPY`. `once` marks state that is not per element."""

    name: str
    start: int
    stop: int
    field: str = ""
    once: bool = False
    key: str = ""
    dtype: str = ""
    value: Any = None


class ModelWriter:
    """Collects one process's model file. Nothing is copied, so the data must not change until it is written.

    An accelerator's tensors go to the host at once. If the writer `is_lazy`, each goes there only while it is written.
    """

    def __init__(self, spec: ModelSpec, cuts: Sequence[int] = (), way: str = "", is_lazy: bool = False) -> None:
        self._is_lazy = is_lazy
        self._spec = spec
        self._metadata = {"cuts": json.dumps(list(cuts))} if cuts else {}
        self._metadata |= {"way": way} if way else {}
        self._items: list[Item] = []
        self._spans: list[Span] = []

    def add_values(self, chunk: Chunk, data: memoryview) -> None:
        width = ITEMSIZES[chunk.dtype]
        for slice_ in chunk.slices:
            tensor = self._tensor(chunk, slice_.tensor)
            shape = tensor.shape if slice_.numel == tensor.numel else (slice_.numel,)
            span = Span(tensor.name, slice_.start, slice_.stop, key="values/", dtype=chunk.dtype)
            self._add(span, tensor, shape, data[slice_.offset * width : (slice_.offset + slice_.numel) * width])

    def add_tensor(self, tensor: TensorSpec | BufferSpec, values: Tensor) -> None:
        """Add a whole parameter or buffer."""
        span = Span(tensor.name, 0, tensor.numel, key="values/", dtype=tensor.dtype)
        self._add(span, tensor, tensor.shape, self._bytes(values))

    def add_worker_copy(self, chunk: Chunk, values: Tensor) -> None:
        for slice_ in chunk.slices:
            tensor = self._tensor(chunk, slice_.tensor)
            span = Span(tensor.name, slice_.start, slice_.stop, WORKER_COPY, key=f"{WORKER_COPY}/", dtype=chunk.dtype)
            self._add(span, tensor, (slice_.numel,), as_bytes(values[slice_.offset : slice_.offset + slice_.numel]))

    def add_state(self, chunk: Chunk, states: Mapping[int, State], keep_alive: object = None) -> None:
        """Add the optimizer state of a chunk's slices, keyed by position."""
        elementwise = self._spec.optimizers[chunk.optimizer_index].elementwise
        for position, state in states.items():
            slice_ = chunk.slices[position]
            tensor = self._tensor(chunk, slice_.tensor)
            for field, value in state.items():
                once = not (elementwise and is_per_element(field, value))
                span = Span(tensor.name, slice_.start, slice_.stop, field, once)
                if not isinstance(value, Tensor):
                    self._spans.append(msgspec.structs.replace(span, value=value))
                    continue
                span = msgspec.structs.replace(span, key=f"optimizer/{field}/", dtype=dtype_name(value.dtype))
                is_whole = not once and slice_.numel == tensor.numel
                self._add(
                    span, tensor, tensor.shape if is_whole else tuple(value.shape), self._bytes(value), keep_alive
                )

    def add_snapshot(self, optimizer_index: int, data: bytes) -> None:
        """Add the snapshot of a custom optimizer."""
        self._items.append(Item(f"snapshots/{optimizer_index}", "uint8", (len(data),), memoryview(data)))

    def add_rows(self, table: str, columns: Mapping[str, Tensor]) -> None:
        """Add a sparse table's `state_dict`."""
        for name, column in columns.items():
            key = f"tables/{table}/{name}"
            self._items.append(Item(key, dtype_name(column.dtype), tuple(column.shape), as_bytes(column)))

    def _bytes(self, tensor: Tensor) -> memoryview | Iterator[memoryview]:
        return map(as_bytes, [tensor]) if self._is_lazy else as_bytes(tensor)

    def _tensor(self, chunk: Chunk, index: int) -> TensorSpec | BufferSpec:
        return self._spec.buffers[index] if chunk.kind == "buffer" else self._spec.tensors[index]

    def _add(
        self,
        span: Span,
        tensor: TensorSpec | BufferSpec,
        shape: tuple[int, ...],
        data: memoryview | Iterator[memoryview],
        keep_alive: object = None,
    ) -> None:
        where = "" if span.stop - span.start == tensor.numel else f"[{span.start}:{span.stop}]"
        key = f"{span.key}{span.name}{where}"
        self._spans.append(msgspec.structs.replace(span, key=key))
        self._items.append(Item(key, span.dtype, shape, data, keep_alive))

    def write(self, path: Path) -> tuple[int, int]:
        """Write the file, and return its size in bytes and its CRC-32. Raises SaveError."""
        items = self._items
        self._items = []
        return tensor_writer.write(
            path, items, self._metadata | {"spans": json.dumps(msgspec.to_builtins(self._spans))}
        )


class SavedModel:
    """Reads tensor ranges from a checkpoint's model files. Raises SaveError for missing data."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self.download: Callable[[Path], None] | None = None
        """Fetches the archive on first use, for a worker without access to the run folder."""
        self._archive_path = archive = next((path for path in paths if path.name == ARCHIVE), None)
        self._archive = ReferringReader(archive) if archive is not None and archive.exists() else None
        self._files = [TensorReader(path) for path in paths if path != archive]
        self._spans: defaultdict[tuple[str, str], list[tuple[TensorReader, Span]]] = defaultdict(list)
        self._fields: defaultdict[str, set[str]] = defaultdict(set)
        for file in self._files:
            for span in msgspec.convert(json.loads(file.metadata["spans"]), list[Span]):
                self._spans[span.name, span.field].append((file, span))
                if span.field and span.field != WORKER_COPY:
                    self._fields[span.name].add(span.field)

    @property
    def names(self) -> list[str]:
        """The parameters and buffers that are stored outside the archive."""
        return [name for (name, field), spans in self._spans.items() if spans and not field]

    @property
    def cuts(self) -> tuple[int, ...]:
        """The pipeline's cuts, if a machine has saved its stage in these files."""
        return tuple(json.loads(self._files[0].metadata.get("cuts", "[]"))) if self._files else ()

    @property
    def way(self) -> str:
        """The JSON of the way that the machines had chosen, or an empty string."""
        return str(self._files[0].metadata.get("way", "")) if self._files else ""

    def values(self, name: str, start: int, stop: int) -> Tensor:
        """Elements of a flattened parameter or buffer."""
        ranges = self.overrides(name, start, stop)
        is_covered = (name, "") in self._spans and sum(high - low for low, high in ranges) >= stop - start
        if is_covered or (archive := self._open_archive()) is None or name not in archive.names:
            return self._elements(name, "", start, stop)
        values = archive.values(name, start, stop)
        for low, high in ranges:
            values[low - start : high - start] = self._elements(name, "", low, high)
        return values

    def overrides(self, name: str, start: int, stop: int) -> list[tuple[int, int]]:
        """Return the ranges of these elements that the checkpoint stores outside the archive."""
        ranges = {(max(start, span.start), min(stop, span.stop)) for _, span in self._spans.get((name, ""), ())}
        return [(low, high) for low, high in ranges if low < high]

    def _open_archive(self) -> TensorReader | None:
        if self._archive is None and self._archive_path is not None:
            if self.download is not None:
                self.download(self._archive_path)
            self._archive = ReferringReader(self._archive_path)
        return self._archive

    def worker_copy(self, name: str, start: int, stop: int) -> Tensor:
        """Return the workers' copy of a parameter range."""
        return self._elements(name, WORKER_COPY if (name, WORKER_COPY) in self._spans else "", start, stop)

    def state(self, name: str, start: int, stop: int) -> State:
        """Return the optimizer state of a parameter range."""
        state: State = {}
        for field in sorted(self._fields[name]):
            file, span = self._spans[name, field][0]
            if not span.once:
                state[field] = self._elements(name, field, start, stop)
            else:
                state[field] = _tensor(file, span) if span.key else span.value
        return state

    def _elements(self, name: str, field: str, start: int, stop: int) -> Tensor:
        parts = []
        end = start
        for file, span in sorted(self._spans[name, field], key=lambda each: each[1].start):
            if span.start <= end < min(span.stop, stop) or span.start == span.stop == stop:  # It may be empty.
                parts.append(_range(file, span, end - span.start, min(span.stop, stop) - span.start))
                end = min(span.stop, stop)
        if end < stop or (name, field) not in self._spans:
            raise SaveError(f"the checkpoint lacks {field or 'values'} of {name}", "resume from another one")
        return torch.cat(parts) if len(parts) != 1 else parts[0]

    def snapshot(self, optimizer_index: int) -> memoryview | None:
        """Return the snapshot of a custom optimizer, or None if the checkpoint has none."""
        key = f"snapshots/{optimizer_index}"
        return next((as_bytes(file.tensor(key)) for file in self._files if key in file.names), None)

    def rows(self, table: str) -> Iterator[dict[str, Tensor]]:
        """Yield a sparse table's `state_dict` from each file."""
        prefix = f"tables/{table}/"
        for file in self._files:
            if columns := [key for key in file.names if key.startswith(prefix)]:
                yield {key.removeprefix(prefix): file.tensor(key) for key in columns}


def _tensor(file: TensorReader, span: Span) -> Tensor:
    found = file.tensor(span.key)
    return torch.view_as_complex(found) if span.dtype == "complex128" else found


def _range(file: TensorReader, span: Span, start: int, stop: int) -> Tensor:
    if span.dtype == "complex128":  # It is stored as pairs.
        return torch.view_as_complex(file.values(span.key, 2 * start, 2 * stop).view(stop - start, 2))
    return file.values(span.key, start, stop)
