"""Describe any `nn.Module` by tracing its forward pass on fake tensors."""

import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator
from statistics import mode
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode, sdpa_flop_count

from paceline.errors import JobError, PacelineError
from paceline.nn import Embedding
from paceline.plan.measure.model_step import Workload, build
from paceline.plan.models.description import Description, Layer
from paceline.utils.torch_private import (
    FakeTensorMode,
    TorchDispatchMode,
    address_of,
    aten_cpu_flash_attention,
    aten_trilinear,
    own_parameters,
    tree_leaves,
)


def _attention(query: Any, key: Any, value: Any, *_: Any, **__: Any) -> int:
    count: int = sdpa_flop_count(query, key, value)
    return count


def _vector(matrix: Any, *_: Any, **__: Any) -> int:
    return 2 * math.prod(matrix)


def _bilinear(left: Any, weight: Any, *_: Any, **__: Any) -> int:
    return 2 * left[0] * math.prod(weight)


UNCOUNTED = {
    aten_cpu_flash_attention: _attention,
    torch.ops.aten.mv: _vector,
    aten_trilinear: _bilinear,
}
"""FLOP formulas for operators that torch's counter misses."""


def from_script(path: str) -> Description:
    """Build and trace `script.py:build` without allocating weights. Raises ScriptError, TrainError or JobError."""
    with FakeTensorMode(allow_non_fake_inputs=True), _tracing(path):
        return _trace(build(path))


@contextlib.contextmanager
def _tracing(name: str) -> Iterator[None]:
    """Report tracing errors once, as JobError. Disable mkldnn, whose fused RNNs hide FLOPs and activations."""
    fused = torch.backends.mkldnn.enabled
    log = logging.getLogger("torch._subclasses.fake_tensor")
    torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
    quiet = log.disabled
    log.disabled = True
    try:
        yield
    except PacelineError:
        raise
    except Exception as error:
        raise JobError(
            f"the forward pass of {name} cannot be traced: {type(error).__name__}: {error}",
            "check the input shapes, and avoid control flow that depends on tensor values",
        ) from error
    finally:
        torch.backends.mkldnn.enabled = fused
        log.disabled = quiet


def _trace(built: Workload) -> Description:
    module = built.model
    sizes = [x.shape[0] for x in tree_leaves(built.batch) if isinstance(x, Tensor) and x.dim()]
    examples = (mode(sizes) if sizes else 0) or 1
    flops: dict[str, float] = {}
    counted = 0.0
    kept: dict[str, float] = {}
    seen = {
        _storage_id(p): p for p in (*module.parameters(), *module.buffers())
    }  # the references keep storage ids unique
    within = [""]
    needed = _TensorLifetimes(frozenset(seen))
    counter = FlopCounterMode(display=False, custom_mapping=UNCOUNTED)

    def count() -> None:
        """Attribute new FLOPs to the running module."""
        nonlocal counted
        before = counted
        counted = float(counter.get_total_flops())
        flops[within[-1]] = flops.get(within[-1], 0.0) + counted - before

    def enter(path: str) -> None:
        count()
        within.append(path)

    def leave(*_: Any) -> None:
        count()
        needed.done.append(within.pop())

    def pack(tensor: Tensor) -> Tensor:
        if _storage_id(tensor) not in seen:
            seen[_storage_id(tensor)] = tensor
            kept[within[-1]] = kept.get(within[-1], 0.0) + tensor.untyped_storage().nbytes()
        return tensor

    tables: dict[str, tuple[int, int]] = {}
    for path, part in module.named_modules():
        part.register_forward_pre_hook(lambda *_, path=path: enter(path))
        part.register_forward_hook(leave)
        if isinstance(part, Embedding):
            tables[path or "table"] = (part.spec.rows, part.spec.dim)
            part.forward = _lookup(part)  # type: ignore[method-assign]
    with counter, needed, torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        built.loss()
        count()
    widths: Counter[int] = Counter()
    for parameter in module.parameters():
        widths[parameter.element_size()] += parameter.numel()
    width = widths.most_common(1)[0][0] if widths else 4  # the majority: norms may stay in 32 bits
    layers = tuple(_layers(module, flops, kept, needed, examples))
    return Description(built.name, layers, tables=tables, width=width)


class _TensorLifetimes(TorchDispatchMode):
    """Records the first and last use of each storage outside `own`. `done` lists modules as they finish."""

    def __init__(self, own: frozenset[int]) -> None:
        super().__init__()
        self.own = own
        self.done: list[str] = []
        self.used: dict[int, tuple[Tensor, int, int]] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        now = len(self.done)
        for tensor in tree_leaves((args, kwargs, result)):
            if isinstance(tensor, Tensor) and _storage_id(tensor) not in self.own:
                alive, first, _ = self.used.get(_storage_id(tensor), (tensor, now, now))
                self.used[_storage_id(tensor)] = (alive, first, now)
        return result

    def after(self, end: int) -> int:
        """Return the bytes that are still live after module number `end`."""
        return sum(x.untyped_storage().nbytes() for x, first, last in self.used.values() if first <= end < last)


def _storage_id(tensor: Tensor) -> int:
    return address_of(tensor.untyped_storage())


def _lookup(table: Embedding) -> Callable[..., Tensor]:
    """Return a forward function that has a sparse embedding's output shape but fetches no rows."""

    def forward(ids: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        dim = table.spec.dim
        if table.mode is None:
            return torch.empty(*ids.shape, dim, requires_grad=True)
        bags = ids.shape[0] if offsets is None else offsets.shape[0]
        return torch.empty(bags, dim, requires_grad=True)

    return forward


def _layers(
    module: nn.Module, flops: dict[str, float], kept: dict[str, float], needed: _TensorLifetimes, examples: int
) -> list[Layer]:
    """Make a layer for each module that directly owns parameters, FLOPs or activations."""
    counted: set[int] = set()
    ends = {path: end for end, path in enumerate(needed.done)}
    found = {}
    for path, part in module.named_modules():
        parameters = frozen = 0
        for parameter in own_parameters(part).values():
            if parameter is not None and id(parameter) not in counted:
                counted.add(id(parameter))
                parameters += parameter.numel()
                frozen += 0 if parameter.requires_grad else parameter.numel()
        work = flops.get(path, 0.0)
        bytes_ = kept.get(path, 0.0)
        if parameters or work or bytes_:
            end = ends.get(path, len(ends))
            found[path] = Layer(
                path or type(module).__name__, type(part).__name__, parameters, work / examples, bytes_ / examples,
                sent_bytes=needed.after(end) / examples, frozen=frozen,
            )  # fmt: skip
    return [found[path] for path in sorted(found, key=lambda path: ends.get(path, len(ends)))]
