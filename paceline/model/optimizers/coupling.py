"""Find by experiment whether a custom optimizer treats each tensor by itself, so that pipeline stages can step it.

One small copy steps all sample tensors, while `Dataflow` follows their values through every operator. Three more copies
act as stages: they divide the samples, and pass them on with their state halfway. They must end exactly like the first.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers.small_copy import NotCopyable, SmallCopy, empty_like, without_traces
from paceline.model.optimizers.snapshot import drop_state, flat_state, load_flat_state, snapshot
from paceline.model.random_states import seeded
from paceline.model.serialization.optimizer_state import SCALAR_KEYS
from paceline.model.tensor_hashes import digest_of
from paceline.utils.torch_private import TorchDispatchMode, schema_of

GRADIENT_SCALES = ((1.0, 1.0), (1e3, 1e-3), (1e-3, 1e3), (1e-4, 1e-4), (1e2, 1.0))
"""For each step, the size of the even and of the odd samples' gradients. Extreme ones pass the limits of clipping."""

EARLY_STEPS = 3

LATE_STEP = 1_008_000
"""After the early steps, counters jump to just before this one. It follows any warm-up, and most periods divide it."""


def find_coupling(optimizer: Optimizer, device: torch.device) -> str | None:
    """Return why stages could not step their own tensors, or None. A trial that fails counts as a reason."""
    try:
        with without_traces(device):
            whole, *stages = (_Stage(optimizer, device) for _ in range(4))
            return _compare(whole, stages, device)
    except NotCopyable as error:
        return f"cannot be tried on a copy, because {error}"
    except OptimizerError:
        return "keeps objects in its state that cannot move"
    except Exception as error:  # the user's code can raise anything
        return f"fails on a part of the tensors with {type(error).__name__}"


def _compare(whole: _Stage, stages: Sequence[_Stage], device: torch.device) -> str | None:
    indices = range(len(whole.samples))
    flow = Dataflow()
    for stage, held in zip(stages, (indices[::2], indices[1::2], ()), strict=True):
        for index in set(indices) - set(held):
            stage.release(index)
    for step, scales in enumerate(GRADIENT_SCALES):
        if step == EARLY_STEPS:
            for source, target in ((stages[0], stages[2]), (stages[1], stages[0])):
                for index in sorted(source.held):
                    target.take(index, source)
        for each in (whole, *stages):
            each.set_gradients(step, scales)
            with seeded(step, device):
                each.step(step, flow if each is whole else None)
        if flow.finding:
            return flow.finding
        if difference := _difference(whole, stages):
            return difference
    if not (flow.has_seen and all(sample.isfinite().all() for sample in whole.samples)):
        return "gives no usable result in a trial"
    return None


def _difference(whole: _Stage, stages: Sequence[_Stage]) -> str | None:
    expected = whole.common_values()
    for stage in stages:
        if any(stage.digests(index) != whole.digests(index) for index in stage.held):
            return "updates a tensor by other tensors or by random numbers"
        for key, value in stage.common_values().items():  # A stage without tensors may lack some.
            if expected.get(key) != value:
                return f"derives its {key[1]} from the tensors"
    return None


class _Stage(SmallCopy):
    """A copy that holds some of the samples. It sees the others as a pipeline stage does."""

    def __init__(self, optimizer: Optimizer, device: torch.device) -> None:
        super().__init__(optimizer, device)
        self.held = set(range(len(self.samples)))

    def release(self, index: int) -> None:
        sample = self.samples[index]
        sample.grad = None
        sample.data = empty_like(sample, sample.device)
        self.held.remove(index)

    def take(self, index: int, source: _Stage) -> None:
        sample = self.samples[index]
        other = source.samples[index]
        state = flat_state(source.optimizer, other)
        drop_state(self.optimizer, [sample])
        load_flat_state(
            self.optimizer, sample, {k: v.clone() if isinstance(v, Tensor) else v for k, v in state.items()}
        )
        sample.data = other.detach().clone()
        self.held.add(index)
        source.release(index)

    def set_gradients(self, step: int, scales: Sequence[float]) -> None:
        for index in self.held:
            sample = self.samples[index]
            generator = torch.Generator().manual_seed(step * len(self.samples) + index)
            sample.grad = (scales[index % 2] * torch.randn(sample.shape, generator=generator, device="cpu")).to(sample)

    def step(self, step: int, flow: Dataflow | None) -> None:
        held = [self.samples[index] for index in self.held]
        others = {id(each): each for each in custom.parameters_of(self.optimizer)}
        absent = [others[key] for key in others.keys() - set(map(id, held))]
        before = {(id(space), key): value for space, key, value in self._numbers()}
        calls = [lambda: self.set_mode("train"), self.optimizer.step, lambda: self.set_mode("eval")]
        with custom.recording(self.optimizer):
            for call in calls:
                drop_state(self.optimizer, absent)
                call() if flow is None else flow.watch(call, self.optimizer, held)
        for space, key, value in list(self._numbers()) if step == EARLY_STEPS - 1 else ():
            if before.get((id(space), key)) == value - 1:
                space[key] += LATE_STEP - 1 - int(value)

    def _numbers(self) -> Iterator[tuple[dict[Any, Any], Any, float]]:
        """Yield each number that may count the steps, with its place."""
        states = custom.states(self.optimizer)
        entries = [entry for state in states for entry in state.values() if isinstance(entry, dict)]
        for space in {id(each): each for each in (*custom.namespaces(self.optimizer), *states, *entries)}.values():
            for key, value in space.items():
                is_number = type(value) is Tensor and value.numel() == 1 and not value.is_complex()
                if is_number or type(value) in (int, float):
                    yield space, key, float(value)

    def digests(self, index: int) -> dict[str, Any]:
        values = flat_state(self.optimizer, self.samples[index]) | {"": self.samples[index]}
        return {key: digest_of(value) if isinstance(value, Tensor) else repr(value) for key, value in values.items()}

    def common_values(self) -> dict[tuple[int, str], Any]:
        """Return the attributes and the values of the param groups, by namespace and key."""
        spaces, masters, *_ = msgspec.msgpack.decode(snapshot(self.optimizer, is_common=True))
        found = {(index, key): node for index, space in enumerate(spaces) for key, node in space.items()}
        found |= {
            (i, key): each for i, space in enumerate(custom.scalars(self.optimizer)) for key, each in space.items()
        }
        return found | {(-1, "master weights"): masters}


class Dataflow(TorchDispatchMode):
    """Follows which parameter each piece of memory derives from.

    It finds a coupling even if that has no effect on the trial's values, like a global norm that stays below its limit.

    Attributes:
        finding: The first coupling.
        has_seen: Whether any operator has used a parameter or its gradient.
    """

    def __init__(self) -> None:
        super().__init__()
        self.finding: str | None = None
        self.has_seen = False
        self._owners: dict[torch.UntypedStorage, int] = {}
        self._read: list[int] = []
        """The parameters from which Python has read a value during this call, in order."""

    def watch(self, call: Any, optimizer: Optimizer, parameters: Sequence[Tensor]) -> None:
        self._owners = {}
        self._read = []
        for parameter in parameters:
            entries = [state.get(parameter) for state in custom.states(optimizer)]
            values = [[v for k, v in e.items() if k not in SCALAR_KEYS] if isinstance(e, dict) else e for e in entries]
            for storage in _storages([parameter, parameter.grad, values]):
                self._owners[storage] = (
                    -1 if self._owners.get(storage, id(parameter)) != id(parameter) else id(parameter)
                )
        # Several states may hold one constant, such as a quantization map. It gets an owner if it is written.
        self._owners = {storage: owner for storage, owner in self._owners.items() if owner != -1}
        with self:
            call()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = dict(zip((each.name for each in schema_of(func).arguments), args, strict=False)) | (kwargs or {})
        written = [
            given.get(each.name) for each in schema_of(func).arguments if each.alias_info and each.alias_info.is_write
        ]
        # A library's operator may declare its constants as written, so look at what it really changes.
        before = [] if func.namespace == "aten" else [(each, digest_of(each)) for each in custom.plain_tensors(written)]
        result = func(*args, **(kwargs or {}))
        if before:
            written = [each for each, digest in before if digest_of(each) != digest]
        if func.__name__.startswith(("_foreach_", "_fused_")) and func.namespace == "aten":
            for position in range(len(args[0])):
                inputs, outputs = (
                    [_at(each, position) for each in side] for side in (given.values(), [*written, result])
                )
                self._follow(inputs, outputs, is_read=False)
        else:
            self._follow(list(given.values()), [written, result], isinstance(result, bool | int | float | complex))
        return result

    def _follow(self, inputs: Any, outputs: Any, is_read: bool) -> None:
        owners = {self._owners[storage] for storage in _storages(inputs) if storage in self._owners}
        if len(owners) > 1:
            self.finding = self.finding or "combines the values of several tensors"
        for owner in owners:
            self.has_seen = True
            self._owners |= dict.fromkeys(_storages(outputs), owner)
            if owner in self._read[:-1]:  # A loop that takes one tensor after the other never returns to one.
                self.finding = self.finding or "reads the values of several tensors before it updates one"
            if is_read and owner not in self._read:
                self._read.append(owner)


def _at(argument: Any, position: int) -> Any:
    """Return what an operator on lists of tensors uses at one position."""
    return argument[position : position + 1] if isinstance(argument, list | tuple) else argument


def _storages(tree: Any) -> list[torch.UntypedStorage]:
    return [each.untyped_storage() for each in custom.plain_tensors(tree)]
