"""One optimizer instance on a shard. It covers a single chunk if the optimizer is elementwise, and otherwise all of
that optimizer's chunks on the shard."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.nn import Parameter
from torch.nn.functional import pad
from torch.optim import Optimizer

from paceline.errors import FrameError
from paceline.model.layout import Chunk
from paceline.model.optimizers import rebuild
from paceline.model.serialization.optimizer_state import State, concat_states, is_per_element, same_scalars
from paceline.model.shard.copy_on_write import BLOCK_BYTES, ShardMemory
from paceline.model.spec import ModelSpec
from paceline.model.weighted_sums import Packed


@dataclass(slots=True)
class ParameterView:
    """A parameter over elements `start` to `stop` of a chunk: the slice at `position`, or all slices (-1). A view with
    its own `optimizer` has separate padded memory, which is copied to the chunk after each step."""

    parameter: Parameter
    group: int
    chunk: int
    position: int
    start: int
    stop: int
    shape: tuple[int, ...]
    optimizer: Optimizer | None = None


class StatePin:
    """A token that makes optimizer state copy-on-write while it is alive."""

    __slots__ = ("__weakref__",)


class OptimizerUnit:
    """Steps the user's optimizer over `chunks`. An elementwise optimizer sees a chunk as one parameter until a
    contribution omits some slices. Each slice then gets its own optimizer, so that it can be skipped. Kernels see
    padded blocks either way, so the results are bitwise identical."""

    def __init__(self, spec: ModelSpec, chunks: Sequence[Chunk], memory: ShardMemory) -> None:
        self.chunks = tuple(chunks)
        self._tensors = spec.tensors
        self._spec = spec.optimizers[self.chunks[0].optimizer_index]
        self._memory = memory
        self._blocks = {chunk.index: memory.blocks[chunk.index] for chunk in chunks}
        self._views = self._make_views()
        self.optimizer = self._build(self._views)
        self._pin: weakref.ref[StatePin] = weakref.ref(StatePin())

    def step(
        self, sums: Mapping[int, Sequence[Packed]], groups: Sequence[Mapping[str, Any]], lr_scale: float = 1.0
    ) -> None:
        """Step with `sums`, the (possibly padded) gradients by chunk. Skip missing ones. Raises OptimizerError."""
        if self._pin() is not None:
            self._copy_state()
        gradients: dict[tuple[int, int], Tensor] = {}
        for chunk in self.chunks:
            for packed in sums.get(chunk.index, ()):
                if len(packed.positions) < len(chunk.slices):
                    self._split_slices()
                    gradients |= {(chunk.index, p): values for p, values in packed.split(chunk).items()}
                else:
                    gradients[chunk.index, -1] = packed.values
        for chunk in self.chunks:
            self._make_writable(chunk.index)
        for view in self._views:
            whole = gradients.get((view.chunk, -1))
            if whole is None:
                found = gradients.get((view.chunk, view.position))
            else:
                found = _padded(whole, view.stop)[view.start : view.stop]
            if found is not None and view.optimizer is not None:
                found = _padded(found, view.parameter.numel())
            view.parameter.grad = None if found is None else found.view(view.parameter.shape)
        if not any(view.optimizer for view in self._views):
            rebuild.step(self.optimizer, groups, lr_scale)
            return
        for view in self._views:
            if view.optimizer is not None and view.parameter.grad is not None:
                rebuild.step(view.optimizer, groups, lr_scale)
                values = view.parameter.detach()[: view.stop - view.start]
                self._blocks[view.chunk][view.start : view.stop].copy_(values)

    def pin_state(self) -> StatePin:
        """Keep the current `state` tensors unchanged for as long as the returned pin is alive."""
        pin = self._pin() or StatePin()
        self._pin = weakref.ref(pin)
        return pin

    def _copy_state(self) -> None:
        self._pin = weakref.ref(StatePin())
        for optimizer in {self.optimizer, *(view.optimizer or self.optimizer for view in self._views)}:
            for parameter, state in optimizer.state.items():
                optimizer.state[parameter] = {k: v.clone() if isinstance(v, Tensor) else v for k, v in state.items()}

    def state(self, chunk: Chunk) -> dict[int, State]:
        """The optimizer's state of each slice of a chunk, by position; slices that were never stepped have none."""
        found: dict[int, State] = {}
        for view in self._views_of(chunk):
            state = (view.optimizer or self.optimizer).state.get(view.parameter)
            if not state:
                continue
            if not self._spec.elementwise:
                found[view.position] = dict(state)
                continue
            ranges = [(view.position, slice(0, view.stop - view.start))]
            if view.optimizer is None:
                ranges = [(i, slice(span.offset, span.offset + span.numel)) for i, span in enumerate(chunk.slices)]
            for position, here in ranges:
                found[position] = {k: v[here] if is_per_element(k, v) else v for k, v in state.items()}
        return found

    def set_state(self, chunk: Chunk, states: Mapping[int, State]) -> None:
        """Replace a chunk's optimizer state. Raises FrameError if a state does not match its slice."""
        if states and not (
            len(states) == len(chunk.slices) and all(same_scalars(states[0], other) for other in states.values())
        ):
            self._split_slices()
        for view in self._views_of(chunk):
            optimizer = view.optimizer or self.optimizer
            optimizer.state.pop(view.parameter, None)
            state = concat_states(list(states.values())) if view.position < 0 else states.get(view.position)
            if state:
                optimizer.state[view.parameter] = self._padded_state(state, chunk, view)

    def _padded_state(self, state: State, chunk: Chunk, view: ParameterView) -> State:
        if not self._spec.elementwise:
            return state
        numel = chunk.numel if view.position < 0 else view.stop - view.start
        fitted: State = {}
        for key, value in state.items():
            if is_per_element(key, value):
                if value.numel() != numel:
                    raise FrameError(f"optimizer state {key} has {value.numel()} elements, expected {numel}")
                value = _padded(value.view(-1), view.parameter.numel())
            fitted[key] = value
        return fitted

    def reload(self, chunk: Chunk) -> None:
        """Copy a chunk's edited values into the parameters that have separate memory."""
        for view in self._views_of(chunk):
            if view.optimizer is not None:
                values = self._memory.flats[chunk.index][view.start : view.stop]
                view.parameter.detach()[: values.numel()].copy_(values)

    def _views_of(self, chunk: Chunk) -> list[ParameterView]:
        return [view for view in self._views if view.chunk == chunk.index]

    def _make_writable(self, index: int) -> None:
        """Open a chunk for writing, and repoint its parameters if copy-on-write has moved it."""
        self._memory.writable(index)
        block = self._memory.blocks[index]
        if block is not self._blocks[index]:
            self._blocks[index] = block
            for view in self._views:
                if view.chunk == index and view.optimizer is None:
                    view.parameter.data = block[view.start : view.stop].view(view.shape)

    def _make_views(self) -> list[ParameterView]:
        views: list[ParameterView] = []
        for chunk in self.chunks:
            block = self._blocks[chunk.index]
            if self._spec.elementwise:
                group = self._tensors[chunk.slices[0].tensor].group
                shape: tuple[int, ...] = (block.numel(),)
                views.append(ParameterView(Parameter(block), group, chunk.index, -1, 0, block.numel(), shape))
                continue
            for position, span in enumerate(chunk.slices):
                tensor, stop = self._tensors[span.tensor], span.offset + span.numel
                shape = tensor.shape if span.numel == tensor.numel else (span.numel,)
                parameter = Parameter(block[span.offset : stop].view(shape))
                views.append(ParameterView(parameter, tensor.group, chunk.index, position, span.offset, stop, shape))
        return views

    def _build(self, views: Sequence[ParameterView]) -> Optimizer:
        groups: list[list[Parameter]] = [[] for _ in self._spec.groups]
        for view in views:
            groups[view.group].append(view.parameter)
        return rebuild.build(self._spec, groups, fuse=self._spec.elementwise)

    def _split_slices(self) -> None:
        """Give each slice its own parameter and optimizer, preserving the state."""
        if not self._spec.elementwise or any(view.optimizer for view in self._views):
            return
        (whole,), (chunk,) = self._views, self.chunks
        state = self.optimizer.state.get(whole.parameter, {})
        self._views = []
        for position, span in enumerate(chunk.slices):
            here = slice(span.offset, span.offset + span.numel)
            numel = -(-span.numel * whole.parameter.element_size() // BLOCK_BYTES) * BLOCK_BYTES
            numel //= whole.parameter.element_size()
            parameter = Parameter(_padded(whole.parameter.detach()[here].clone(), numel))
            view = ParameterView(parameter, whole.group, chunk.index, position, here.start, here.stop, (span.numel,))
            view.optimizer = self._build([view])
            if state:
                view.optimizer.state[parameter] = {
                    key: _slice_value(value, whole.parameter, here, numel) for key, value in state.items()
                }
            self._views.append(view)


def _padded(values: Tensor, numel: int) -> Tensor:
    """Pad with zeros to at least `numel` elements."""
    return values if values.numel() >= numel else pad(values, (0, numel - values.numel()))


def _slice_value(value: Any, whole: Tensor, here: slice, numel: int) -> Any:
    """Copy a state value for one slice. Per-element tensors are sliced and padded to `numel`."""
    if not isinstance(value, Tensor):
        return value
    return _padded(value[here].clone(), numel) if value.shape == whole.shape else value.clone()
