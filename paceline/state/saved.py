"""A model on disk, as a cut has it: values, optimizer states and rows of tables by the names that they have in the
model, in as many files as there were processes. Any number of others can read it.

In a file, `values/NAME` is a tensor, and `values/NAME[START:STOP]` are these elements of the flattened one;
`optimizer/FIELD/NAME` is what its optimizer keeps for them, and `held/NAME` what workers had of it, where that was not
the values themselves.
`snapshots/N` is the remaining state of custom optimizer N.
Elements that no such file has are in the frozen-weight archive.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from msgspec import Struct
from torch import Tensor

from paceline.errors import SaveError
from paceline.files import ARCHIVE
from paceline.state import streamed
from paceline.state.layout import WIDTHS, Piece
from paceline.state.moments import State, is_per_element
from paceline.state.spec import BufferSpec, ModelSpec, TensorSpec
from paceline.state.streamed import Item
from paceline.state.tensor_reader import TensorReader
from paceline.state.tensors import as_bytes, dtype_name, dtype_of

HELD = "held"


class Span(Struct, frozen=True):
    """Elements `start` to `stop` of what is kept of the tensor `name`: its values, or (`field`) its optimizer's state,
    or what workers `HELD`; where `once`, something that is kept once for all of them. It is the file's tensor `key`, or
    a plain `value`."""

    name: str
    start: int
    stop: int
    field: str = ""
    once: bool = False
    key: str = ""
    dtype: str = ""
    value: Any = None


class Saving:
    """Gathers what one process writes of the model `spec`. Nothing is copied: what is given must not change until it is
    written, and `holds` is let go."""

    def __init__(self, spec: ModelSpec) -> None:
        self._spec = spec
        self._items: list[Item] = []
        self._spans: list[Span] = []

    def add_values(self, piece: Piece, data: memoryview) -> None:
        """The bytes of a piece."""
        width = WIDTHS[piece.dtype]
        for part in piece.slices:
            tensor = self._tensor(piece, part.tensor)
            shape = tensor.shape if part.numel == tensor.numel else (part.numel,)
            span = Span(tensor.name, part.start, part.stop, key="values/", dtype=piece.dtype)
            self._add(span, tensor, shape, data[part.offset * width : (part.offset + part.numel) * width])

    def add_held(self, piece: Piece, values: Tensor) -> None:
        """What workers have of a piece."""
        for part in piece.slices:
            tensor = self._tensor(piece, part.tensor)
            span = Span(tensor.name, part.start, part.stop, HELD, key=f"{HELD}/", dtype=piece.dtype)
            self._add(span, tensor, (part.numel,), as_bytes(values[part.offset : part.offset + part.numel]))

    def add_state(self, piece: Piece, states: Mapping[int, State], holds: object = None) -> None:
        """The optimizer's state of the slices of a piece, by position."""
        elementwise = self._spec.optimizers[piece.part].elementwise
        for position, state in states.items():
            part = piece.slices[position]
            tensor = self._tensor(piece, part.tensor)
            for field, value in state.items():
                once = not (elementwise and is_per_element(field, value))
                span = Span(tensor.name, part.start, part.stop, field, once)
                if not isinstance(value, Tensor):
                    self._spans.append(msgspec.structs.replace(span, value=value))
                    continue
                span = msgspec.structs.replace(span, key=f"optimizer/{field}/", dtype=dtype_name(value.dtype))
                is_whole = not once and part.numel == tensor.numel
                self._add(span, tensor, tensor.shape if is_whole else tuple(value.shape), as_bytes(value), holds)

    def add_snapshot(self, part: int, data: bytes) -> None:
        """Add the snapshot of a custom optimizer."""
        self._items.append(Item(f"snapshots/{part}", "uint8", (len(data),), memoryview(data)))

    def add_rows(self, table: str, columns: Mapping[str, Tensor]) -> None:
        """Rows of a sparse table: each column has something of all of them."""
        for name, column in columns.items():
            key = f"tables/{table}/{name}"
            self._items.append(Item(key, dtype_name(column.dtype), tuple(column.shape), as_bytes(column)))

    def _tensor(self, piece: Piece, index: int) -> TensorSpec | BufferSpec:
        return self._spec.buffers[index] if piece.kind == "buffer" else self._spec.tensors[index]

    def _add(
        self,
        span: Span,
        tensor: TensorSpec | BufferSpec,
        shape: tuple[int, ...],
        data: memoryview,
        holds: object = None,
    ) -> None:
        where = "" if span.stop - span.start == tensor.numel else f"[{span.start}:{span.stop}]"
        key = f"{span.key}{span.name}{where}"
        self._spans.append(msgspec.structs.replace(span, key=key))
        self._items.append(Item(key, span.dtype, shape, data, holds))

    def write(self, path: Path) -> tuple[int, int]:
        """Write it all; the file's size in bytes, and its CRC-32. Raises SaveError."""
        items, self._items = self._items, []
        return streamed.write(path, items, {"spans": json.dumps(msgspec.to_builtins(self._spans))})


class Saved:
    """The model in these files. Raises SaveError for what is in none of them."""

    def __init__(self, paths: Sequence[Path]) -> None:
        from safetensors import safe_open

        self.download: Callable[[Path], None] | None = None
        """Fetches the archive on first use, for a worker without access to the run folder."""
        self._archive_path = archive = next((path for path in paths if path.name == ARCHIVE), None)
        self._archive = TensorReader(archive) if archive is not None and archive.exists() else None
        self._files = [safe_open(path, framework="pt") for path in paths if path != archive]
        self._spans: defaultdict[tuple[str, str], list[tuple[Any, Span]]] = defaultdict(list)
        self._fields: defaultdict[str, set[str]] = defaultdict(set)
        for file in self._files:
            for span in msgspec.convert(json.loads(file.metadata()["spans"]), list[Span]):
                self._spans[span.name, span.field].append((file, span))
                if span.field and span.field != HELD:
                    self._fields[span.name].add(span.field)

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
            self._archive = TensorReader(self._archive_path)
        return self._archive

    def held(self, name: str, start: int, stop: int) -> Tensor:
        """What workers had of these elements of a parameter."""
        return self._elements(name, HELD if (name, HELD) in self._spans else "", start, stop)

    def state(self, name: str, start: int, stop: int) -> State:
        """What its optimizer keeps for these elements of a parameter."""
        state: State = {}
        for field in sorted(self._fields[name]):
            file, span = self._spans[name, field][0]
            if not span.once:
                state[field] = self._elements(name, field, start, stop)
            else:
                state[field] = _tensor(file, span).clone() if span.key else span.value
        return state

    def _elements(self, name: str, field: str, start: int, stop: int) -> Tensor:
        parts, end = [], start
        for file, span in sorted(self._spans[name, field], key=lambda each: each[1].start):
            if span.start <= end < min(span.stop, stop):
                here = _tensor(file, span).reshape(-1)
                parts.append(here[end - span.start : min(span.stop, stop) - span.start])
                end = min(span.stop, stop)
        if end < stop or (name, field) not in self._spans:
            raise SaveError(f"the cut lacks {field or 'values'} of {name}", "resume from another one")
        return torch.cat(parts) if len(parts) != 1 else parts[0].clone()

    def snapshot(self, part: int) -> memoryview | None:
        """Return the snapshot of a custom optimizer, or None if the checkpoint has none."""
        key = f"snapshots/{part}"
        return next((as_bytes(file.get_tensor(key)) for file in self._files if key in file.keys()), None)  # noqa: SIM118

    def rows(self, table: str) -> Iterator[dict[str, Tensor]]:
        """The rows of a sparse table, as each process had them."""
        prefix = f"tables/{table}/"
        for file in self._files:
            if columns := [key for key in file.keys() if key.startswith(prefix)]:  # noqa: SIM118
                yield {key.removeprefix(prefix): file.get_tensor(key) for key in columns}


def _tensor(file: Any, span: Span) -> Tensor:
    found: Tensor = file.get_tensor(span.key)
    return torch.view_as_complex(found.clone()) if dtype_of(span.dtype) is torch.complex128 else found
