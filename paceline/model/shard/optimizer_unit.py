"""Run a copy of the user's optimizer on a parameter server, over some chunks of the weights.

A server has no model. It has *chunks*: flat tensors that each join *slices* of one or more parameters. A slice is known
by its *position* in the chunk. An `OptimizerUnit` makes `nn.Parameter`s of that memory, in one of three ways:

- *Whole.* An *elementwise* optimizer, such as SGD or Adam, treats each element alone. It has one unit for each chunk,
  and the whole chunk is one flat parameter, so that many small tensors share a kernel call.
- *Split.* Once a step lacks the gradient of some slice, a whole chunk is split into its slices for good. PyTorch skips
  a parameter without a gradient, and its step count then falls behind. Each slice therefore gets its own parameter,
  memory and optimizer, and is stepped or skipped alone.
- *By tensor.* Any other optimizer needs the real tensors. One unit covers all of its chunks on the server, and each
  slice is a parameter with its original shape.

"Whole" and "split" describe only a chunk here, and have nothing to do with models that are split over ranks.

Fused kernels round a partly filled vector register differently. Whole and split parameters are therefore padded with
zeros to a multiple of 64 bytes, or 16 floats, so that splitting changes no bit of the results. For example, a chunk
with a 4x5 weight and a bias of 4 has 24 floats. As a whole, it is one parameter, padded to 32. Split, it is two, padded
to 32 and 16. By tensor, it is two with the shapes (4, 5) and (4,).

`ShardStore` calls `step` in every update. `state` and `set_state` serve checkpoints and scripts that use the state.
"""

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
from paceline.model.shard.copy_on_write import ShardMemory, round_up_to_block
from paceline.model.spec import ModelSpec
from paceline.model.weighted_sums import Packed

WHOLE_CHUNK = -1
"""Stands for all slices of a chunk, in place of a position."""


@dataclass(slots=True)
class ParameterView:
    """A parameter that the optimizer steps, and where its values are in a chunk.

    Attributes:
        parameter: It shares the chunk's memory, unless the chunk is split.
        group: The index of its param group.
        chunk: The index of the chunk.
        position: The position of its slice, or `WHOLE_CHUNK`.
        start: Its first element in the chunk.
        stop: The end of its elements. A whole chunk includes its padding.
        shape: The shape of these elements.
        own_optimizer: Set only in a split chunk. The parameter then has padded memory of its own, which is copied to
            the chunk after each step.
    """

    parameter: Parameter
    group: int
    chunk: int
    position: int
    start: int
    stop: int
    shape: tuple[int, ...]
    own_optimizer: Optimizer | None = None


class StatePin:
    """A token that a checkpoint's writer holds. While it is alive, a step copies the state before changing it."""

    __slots__ = ("__weakref__",)


class OptimizerUnit:
    """Steps the user's optimizer over `chunks`.

    Args:
        spec: Describes the model's tensors and the user's optimizers.
        chunks: Chunks of one optimizer. If that is elementwise, there is exactly one.
        memory: Holds each chunk's values in a padded *block*. It is copy-on-write: if a block is still being read, as
            by a socket, opening the chunk for writing moves it to a new block.
    """

    def __init__(self, spec: ModelSpec, chunks: Sequence[Chunk], memory: ShardMemory) -> None:
        self.chunks = tuple(chunks)
        self._tensor_specs = spec.tensors
        self._optimizer_spec = spec.optimizers[self.chunks[0].optimizer_index]
        self._memory = memory
        self._blocks = {chunk.index: memory.blocks[chunk.index] for chunk in chunks}
        """Each chunk's block as of the last step. The chunk may have moved since."""
        self._views = self._make_views()
        self.optimizer = self._build(self._views)
        """The optimizer over all views. After a split, each view's `own_optimizer` is stepped instead."""
        self._is_split = False
        self._pin: weakref.ref[StatePin] | None = None

    # Building the parameters ------------------------------------------------------------------------------------------

    def _make_views(self) -> list[ParameterView]:
        views: list[ParameterView] = []
        for chunk in self.chunks:
            if self._optimizer_spec.elementwise:
                views.append(self._whole_view(chunk))
            else:
                views += [self._slice_view(chunk, position) for position in range(len(chunk.slices))]
        return views

    def _whole_view(self, chunk: Chunk) -> ParameterView:
        block = self._blocks[chunk.index]
        return ParameterView(
            parameter=Parameter(block),
            group=self._tensor_specs[chunk.slices[0].tensor].group,  # All slices of a chunk have the same param group.
            chunk=chunk.index,
            position=WHOLE_CHUNK,
            start=0,
            stop=block.numel(),
            shape=(block.numel(),),
        )

    def _slice_view(self, chunk: Chunk, position: int) -> ParameterView:
        span = chunk.slices[position]
        tensor = self._tensor_specs[span.tensor]
        stop = span.offset + span.numel
        shape = tensor.shape if span.numel == tensor.numel else (span.numel,)
        return ParameterView(
            parameter=Parameter(self._blocks[chunk.index][span.offset : stop].view(shape)),
            group=tensor.group,
            chunk=chunk.index,
            position=position,
            start=span.offset,
            stop=stop,
            shape=shape,
        )

    def _build(self, views: Sequence[ParameterView]) -> Optimizer:
        """Build an instance of the user's optimizer over these parameters, with all of its param groups."""
        groups: list[list[Parameter]] = [[] for _ in self._optimizer_spec.groups]
        for view in views:
            groups[view.group].append(view.parameter)
        return rebuild.build(self._optimizer_spec, groups, fuse=self._optimizer_spec.elementwise)

    def _split_slices(self) -> None:
        """Split a whole chunk, preserving its state. Do nothing if each slice already has its own parameter."""
        if not self._optimizer_spec.elementwise or self._is_split:
            return
        (chunk,) = self.chunks
        (whole,) = self._views
        state = self.optimizer.state.get(whole.parameter, {})
        itemsize = whole.parameter.element_size()
        self._views = []
        self._is_split = True
        for position, span in enumerate(chunk.slices):
            elements = slice(span.offset, span.offset + span.numel)
            padded_numel = round_up_to_block(span.numel * itemsize) // itemsize
            view = ParameterView(
                parameter=Parameter(_padded(whole.parameter.detach()[elements].clone(), padded_numel)),
                group=whole.group,
                chunk=chunk.index,
                position=position,
                start=elements.start,
                stop=elements.stop,
                shape=(span.numel,),
            )
            view.own_optimizer = self._build([view])
            if state:
                view.own_optimizer.state[view.parameter] = {
                    key: _slice_value(value, whole.parameter, elements, padded_numel) for key, value in state.items()
                }
            self._views.append(view)

    def _views_of(self, chunk: Chunk) -> list[ParameterView]:
        return [view for view in self._views if view.chunk == chunk.index]

    def _optimizer_of(self, view: ParameterView) -> Optimizer:
        return view.own_optimizer or self.optimizer

    # Stepping ---------------------------------------------------------------------------------------------------------

    def step(
        self, sums: Mapping[int, Sequence[Packed]], groups: Sequence[Mapping[str, Any]], lr_scale: float = 1.0
    ) -> None:
        """Take one optimizer step. Slices without a gradient are skipped.

        Args:
            sums: The gradients by chunk index. Each `Packed` has the flat `values` of the slices at its `positions`,
                possibly with padding.
            groups: The hyperparameters of each param group.
            lr_scale: A factor for the learning rates.

        Raises:
            OptimizerError: The step has failed.
        """
        if self._live_pin() is not None:
            self._copy_state()
        gradients = self._gradients_by_position(sums)  # This may split the chunk, which replaces `_views`.
        for chunk in self.chunks:
            self._make_writable(chunk.index)
        for view in self._views:
            view.parameter.grad = _gradient_of(view, gradients)
        if self._is_split:
            self._step_slices(groups, lr_scale)
        else:
            rebuild.step(self.optimizer, groups, lr_scale)

    def _step_slices(self, groups: Sequence[Mapping[str, Any]], lr_scale: float) -> None:
        """Step each slice of a split chunk that has a gradient, and copy its new values into the chunk."""
        for view in self._views:
            if view.parameter.grad is not None:
                rebuild.step(self._optimizer_of(view), groups, lr_scale)
                unpadded = view.parameter.detach()[: view.stop - view.start]
                self._blocks[view.chunk][view.start : view.stop].copy_(unpadded)

    def _gradients_by_position(self, sums: Mapping[int, Sequence[Packed]]) -> dict[tuple[int, int], Tensor]:
        """Key the gradients by chunk index and position. Split the chunk if its gradient does not come as a whole."""
        gradients: dict[tuple[int, int], Tensor] = {}
        for chunk in self.chunks:
            for packed in sums.get(chunk.index, ()):
                lacks_slices = len(packed.positions) < len(chunk.slices)
                if lacks_slices:
                    self._split_slices()
                    for position, values in packed.split(chunk).items():
                        gradients[chunk.index, position] = values
                else:
                    gradients[chunk.index, WHOLE_CHUNK] = packed.values
        return gradients

    def _make_writable(self, index: int) -> None:
        """Open a chunk for writing, and repoint its parameters if copy-on-write has moved it."""
        self._memory.writable(index)  # This may move the chunk to a new block.
        block = self._memory.blocks[index]
        if block is self._blocks[index]:
            return
        self._blocks[index] = block
        if self._is_split:  # Its parameters do not point into the block.
            return
        for view in self._views:
            if view.chunk == index:
                view.parameter.data = block[view.start : view.stop].view(view.shape)

    def reload(self, chunk: Chunk) -> None:
        """After a script has changed a chunk's values, copy them into the parameters that have memory of their own."""
        if not self._is_split:
            return
        for view in self._views_of(chunk):
            values = self._memory.flats[chunk.index][view.start : view.stop]  # A flat is a block without its padding.
            view.parameter.detach()[: values.numel()].copy_(values)

    # Optimizer state --------------------------------------------------------------------------------------------------

    def pin_state(self) -> StatePin:
        """Keep the tensors that `state` returns unchanged while the pin is alive, for a checkpoint to write."""
        pin = self._live_pin() or StatePin()
        self._pin = weakref.ref(pin)
        return pin

    def _live_pin(self) -> StatePin | None:
        return None if self._pin is None else self._pin()

    def _copy_state(self) -> None:
        """Continue with copies of the state tensors, and leave the pinned ones to their reader."""
        self._pin = None
        optimizers = {self.optimizer} | {self._optimizer_of(view) for view in self._views}
        for optimizer in optimizers:
            for parameter, state in optimizer.state.items():
                optimizer.state[parameter] = {
                    key: value.clone() if isinstance(value, Tensor) else value for key, value in state.items()
                }

    def state(self, chunk: Chunk) -> dict[int, State]:
        """Return the optimizer state of each slice of a chunk, by position. A slice that was never stepped has none.

        The result has no padding, and does not depend on whether the chunk is split.
        """
        states: dict[int, State] = {}
        for view in self._views_of(chunk):
            state = self._optimizer_of(view).state.get(view.parameter)
            if not state:
                continue
            if not self._optimizer_spec.elementwise:  # The state has the tensor's shape, and no padding.
                states[view.position] = dict(state)
            elif view.position == WHOLE_CHUNK:
                for position, span in enumerate(chunk.slices):
                    states[position] = _narrow_state(state, span.offset, span.offset + span.numel)
            else:  # The chunk is split, and only the padding has to go.
                states[view.position] = _narrow_state(state, 0, view.stop - view.start)
        return states

    def set_state(self, chunk: Chunk, states: Mapping[int, State]) -> None:
        """Replace the optimizer state of a chunk's slices, by position. Raises FrameError if one does not match."""
        if states and not _can_share_parameter(chunk, states):
            self._split_slices()
        for view in self._views_of(chunk):
            optimizer = self._optimizer_of(view)
            optimizer.state.pop(view.parameter, None)
            state = concat_states(list(states.values())) if view.position == WHOLE_CHUNK else states.get(view.position)
            if state:
                optimizer.state[view.parameter] = self._padded_state(state, chunk, view)

    def _padded_state(self, state: State, chunk: Chunk, view: ParameterView) -> State:
        """Pad the per-element tensors of a state like the view's parameter."""
        if not self._optimizer_spec.elementwise:
            return state
        numel = chunk.numel if view.position == WHOLE_CHUNK else view.stop - view.start
        padded: State = {}
        for key, value in state.items():
            if is_per_element(key, value):
                if value.numel() != numel:
                    raise FrameError(f"optimizer state {key} has {value.numel()} elements, expected {numel}")
                value = _padded(value.view(-1), view.parameter.numel())
            padded[key] = value
        return padded


def _gradient_of(view: ParameterView, gradients: Mapping[tuple[int, int], Tensor]) -> Tensor | None:
    """Return a view's gradient in the shape of its parameter, or None if it has none."""
    whole = gradients.get((view.chunk, WHOLE_CHUNK))
    if whole is not None:  # The view takes its range, which for a whole chunk includes the padding.
        gradient = _padded(whole, view.stop)[view.start : view.stop]
    elif (view.chunk, view.position) in gradients:
        gradient = gradients[view.chunk, view.position]
    else:
        return None
    if view.own_optimizer is not None:  # The parameter of a split chunk has padding of its own.
        gradient = _padded(gradient, view.parameter.numel())
    return gradient.view(view.parameter.shape)


def _can_share_parameter(chunk: Chunk, states: Mapping[int, State]) -> bool:
    """Return whether all slices have a state, with the same scalars, such as the step count."""
    return len(states) == len(chunk.slices) and all(same_scalars(states[0], other) for other in states.values())


def _narrow_state(state: State, start: int, stop: int) -> State:
    """Return a state with views of these elements of its per-element tensors, such as Adam's moments."""
    return {key: value[start:stop] if is_per_element(key, value) else value for key, value in state.items()}


def _padded(values: Tensor, numel: int) -> Tensor:
    """Pad with zeros to at least `numel` elements."""
    return values if values.numel() >= numel else pad(values, (0, numel - values.numel()))


def _slice_value(value: Any, whole: Tensor, elements: slice, numel: int) -> Any:
    """Copy a state value of the parameter `whole` for one slice. A per-element tensor is cut, and padded to `numel`."""
    if not isinstance(value, Tensor):
        return value
    if value.shape == whole.shape:
        return _padded(value[elements].clone(), numel)
    return value.clone()
