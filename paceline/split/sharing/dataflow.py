"""Follow the tensors of a trial pass, and find the unit outputs that each later call depends on."""

import contextlib
import gc
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.passes import kernels
from paceline.model.passes.trials import written_tensors
from paceline.split.sharing.constant_draws import DRAW, ConstantDraws
from paceline.split.sharing.placement import Unit
from paceline.utils.torch_private import tensor_has_storage, view_base

END = 2**31
"""Stands for the outer code after the last call, where a call's index is expected."""

WITHOUT_STAGES = "use `fsdp` on one host, or `machines` without `pipeline`"


class Source(NamedTuple):
    """A leaf of a call's output, any other value from inside a call, or a random draw in outer code before a call."""

    kind: Literal["output", "internal", "random"]
    call: int
    leaf: int = 0


class Dataflow(ConstantDraws):
    """Labels each storage with its sources, which covers views and in-place operations.

    A kernel may read and write every tensor whose address it takes, so those between two calls share their sources. A
    custom function may also fill a new tensor unseen, which then counts as computed from all that still exists.

    Args:
        owned: The parameters that only one rank holds, by name.
        scalar_draw: The value of a single random number that outer code draws.

    Attributes:
        units: The units called so far.
        collected: `Call.collected` for each of them.
        reads: Pairs of a source and the index of a call that depends on it, or END.
        mutated: The calls whose output was changed in place.
        last_value_read: The number of calls before outer code last turned a unit's result into a Python number.
        drawn: The names given to `note_built` whose tensors depend on a random draw.
    """

    def __init__(self, owned: Mapping[str, nn.Parameter], scalar_draw: float) -> None:
        super().__init__()
        self.units: list[Unit] = []
        self.collected: list[frozenset[str]] = []
        self.reads: set[tuple[Source, int]] = set()
        self.mutated: set[int] = set()
        self.has_half_precision = False
        self.last_value_read = -1
        self.drawn: list[str] = []
        self._owned = {id(parameter): name for name, parameter in owned.items()}
        self._scalar_draw = scalar_draw
        self._sources = WeakIdKeyDictionary()
        self._producers = WeakIdKeyDictionary()
        self._call: int | None = None
        self._allowed: set[int] = set()
        self._owned_memory = {id(_storage(parameter)): parameter for parameter in owned.values()}
        self._argument_sources: set[Source] = set()
        self._kernel_sources: set[Source] = set()
        """Those of the tensors whose addresses were taken since the latest call. Their labels are this object."""
        self._possible_sources = WeakIdKeyDictionary()
        """By storage, what a kernel may have written to it. That does not make it one of the pass's results."""
        self._unfilled = WeakIdKeyDictionary()
        """The storages that the pass has allocated, and has not been seen to fill."""

    @contextlib.contextmanager
    def inside_unit(self, arguments: Any) -> Iterator[None]:
        """Attribute operations to the latest call."""
        self._call = len(self.units) - 1
        self._allowed = set(map(id, self.units[-1].module.parameters()))
        self._argument_sources = self.sources(trees.tensors(arguments))
        try:
            yield
        finally:
            self._call = None
            self._allowed = set()

    def label_output(self, output: Any) -> None:
        """Mark the latest call's output, whose tensors must have their own storages."""
        self._kernel_sources = set()
        for index, leaf in enumerate(trees.leaves(output)):
            if isinstance(leaf, Tensor):
                self._sources[_storage(leaf)] = {Source("output", len(self.units) - 1, index)}
                self._producers[_storage(leaf)] = len(self.units) - 1

    def note_built(self, built: Mapping[str, Tensor]) -> None:
        """Take the tensors that the pass has added to the model."""
        self.drawn = [name for name, each in built.items() if any(s.kind == "random" for s in self.sources([each]))]

    def internal_storages(self, output: Any) -> list[object]:
        """Return the storages in `output` that the latest call has computed."""
        source = Source("internal", len(self.units) - 1)
        return [_storage(tensor) for tensor in trees.tensors(output) if source in self.sources([tensor])]

    def read(self, sources: Iterable[Source], reader: int) -> None:
        """Record dependencies. Raises ModelError for one that bypasses a unit's output."""
        for source in sources:
            if source.kind != "internal":
                self.reads.add((source, reader))
            elif source.call != reader:
                raise side_channel_error(self.units[source.call].name)

    def has_live_results(self) -> bool:
        """Return whether any tensor that outer code has computed from a unit's output still exists."""

        def finds_one() -> bool:
            return any(source.kind == "output" for sources in list(self._sources.values()) for source in sources)

        if finds_one():
            gc.collect()  # Garbage in a cycle keeps nothing.
        return finds_one()

    def calls_with_live_tensors(self) -> set[int]:
        """Return the calls from whose inside a tensor still exists."""
        return {each.call for sources in list(self._sources.values()) for each in sources if each.kind == "internal"}

    def sources(self, tensors: Iterable[Tensor]) -> set[Source]:
        tables = self._sources, self._possible_sources
        return {source for storage in map(_storage, tensors) for table in tables for source in table.get(storage, ())}

    def on_address(self, tensor: Tensor) -> None:
        storage = _storage(tensor)
        weight = self._owned_memory.get(id(storage))
        # Other code may only compare addresses. A kernel would read past the end of another stage's empty weight.
        if weight is not None and _storage(weight) is storage and kernels.is_in_custom_function():
            self._check_parameters([weight])
        is_result = self._mark_filled(storage)
        if self._call is not None:
            self.read(self.sources([tensor]), self._call)
            if is_result:
                self._sources[storage] = {Source("internal", self._call)}
            return
        self._kernel_sources |= self.sources([tensor])
        (self._sources if is_result else self._possible_sources)[storage] = self._kernel_sources
        self._note_writes([storage])

    def on_export(self, tensor: Tensor) -> None:
        sources = self.sources([tensor])
        if self._call is not None:
            self.read(sources, self._call)
        else:  # Whatever comes back has no label, so every later stage needs the values.
            self.read((each for each in sources if each.kind == "output"), END)

    def _on_allocation(self, storage: object) -> None:
        self._unfilled[storage] = True
        if not kernels.is_in_custom_function():
            return
        if self._call is not None:
            self.read(self._argument_sources, self._call)
        elif self.units:
            labels = [*self._sources.values(), *self._possible_sources.values()]
            self._possible_sources[storage] = {each for label in labels for each in label if each.kind == "output"}
            self._note_writes(list(self._producers))

    def _mark_filled(self, storage: object) -> bool:
        """Drop the assumption about a new storage, because its real sources are seen. Return whether it was new."""
        is_new: bool = self._unfilled.pop(storage, False)
        if is_new:
            self._possible_sources.pop(storage, None)
        return is_new

    def _note_writes(self, storages: Iterable[object]) -> None:
        """A stage copies such an output. That also gives a placeholder the memory that a kernel expects."""
        self.mutated.update(self._producers[each] for each in storages if each in self._producers)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operator without randomness, and pass the sources of its inputs on to what it writes."""
        kwargs = kwargs or {}
        if kernels.is_storage_operation(func, args):
            return func(*args, **kwargs)
        name = kernels.operator_name(func)
        inputs = [] if kernels.reads_only_shape(name) else trees.tensors((args, kwargs))
        self._check_parameters(inputs)
        written = written_tensors(func, args, kwargs)
        if name == "copy" and view_base(args[0]) is None:  # It replaces all values.
            self._mark_filled(_storage(args[0]))
        sources = self.sources(inputs)
        result, is_random = self.call(func, args, kwargs, self._scalar_draw if self._call is None else DRAW)

        if self._call is not None:
            self.read(sources, self._call)
            if sources or not self._allowed.isdisjoint(map(id, inputs)):  # It depends on the unit's inputs or weights.
                sources = {Source("internal", self._call)}
        elif is_random:
            sources.add(Source("random", len(self.units)))
        else:
            self._note_value_read(name, sources, result)
        self._label(sources, inputs, written, trees.tensors(result))
        if kernels.is_allocation(name):
            self._on_allocation(_storage(result))
        return result

    def _note_value_read(self, name: str, sources: set[Source], result: Any) -> None:
        """Values that can steer outer code or decide a shape are needed by every later stage."""
        is_number = isinstance(result, bool | int | float)
        if is_number or name in ("nonzero", "masked_select"):
            self.read((source for source in sources if source.kind != "random"), END)
        if is_number and sources:
            self.last_value_read = len(self.units)

    def _label(self, sources: set[Source], inputs: list[Tensor], written: list[Tensor], outputs: list[Tensor]) -> None:
        """Give these sources to an operator's new and overwritten storages. A view keeps those of its storage."""
        self.has_half_precision |= any(each.dtype in (torch.float16, torch.bfloat16) for each in outputs)
        self._note_writes(map(_storage, written))
        aliased = {id(_storage(tensor)) for tensor in inputs}
        for tensor in written + [tensor for tensor in outputs if id(_storage(tensor)) not in aliased]:
            self._sources[_storage(tensor)] = sources

    def _check_parameters(self, inputs: list[Tensor]) -> None:
        for tensor in inputs:
            if id(tensor) in self._owned and id(tensor) not in self._allowed:
                is_fused = self._call is None and kernels.is_in_custom_function()
                raise (fused_use_error if is_fused else outside_use_error)(self._owned[id(tensor)])


def side_channel_error(name: str) -> ModelError:
    return ModelError(
        f"a tensor from {name} is collected through a hook, an attribute, a variable or a changed argument, as for "
        "output_attentions, but only one pipeline stage runs that code",
        f"return the tensor from the block and from the model's forward(), or {WITHOUT_STAGES}",
    )


def outside_use_error(name: str) -> ModelError:
    return ModelError(
        f"{name}, or a tensor that a hook or attribute took from its module, is used outside that module's call, but "
        "only one pipeline stage holds it",
        "use the optimizer's weight_decay instead of a penalty in the loss, return tensors from forward(), or name an "
        "embedding or head in parallel.replicate",
    )


def fused_use_error(name: str) -> ModelError:
    return ModelError(
        f"{name} is used outside its module's call by a custom function, such as a fused loss, but only one pipeline "
        "stage holds it",
        "name that embedding or head in parallel.replicate",
    )


def _storage(tensor: Tensor) -> object:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return tensor.untyped_storage() if is_plain and tensor_has_storage(tensor) else tensor
