"""Give every machine the output of a call that one of them has computed.

Small tensors, such as the loss, are sent at once. A large one, such as the logits, stays where it is until the script
uses it. A machine that knows the output's form from earlier calls need not wait even for the small ones.
"""

import functools
import logging
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.passes.script_code import is_script_class
from paceline.model.trees import Placeholder
from paceline.split.sharing import huggingface
from paceline.split.sharing.deliveries import EAGER_BYTES, Deliveries, Delivery
from paceline.split.sharing.lazy_tensor import LazyTensor, UnknownShape, Values, meta
from paceline.split.sharing.messages import decode, encode
from paceline.split.sharing.script_graph import Attach

logger = logging.getLogger(__name__)

Shapes = tuple[tuple[int, ...], ...]

MAX_SHAPES = 256

MIN_AGREEMENTS = 2
"""The shapes of outputs are predicted once inputs of equal shapes have repeated them so often."""

VALUE_READS = frozenset(
    {"item", "tolist", "numpy", "__array__", "__bool__", "__int__", "__float__", "__index__", "__contains__"}
    | {"equal", "allclose", "is_nonzero", "nonzero", "argwhere", "masked_select", "unique", "unique_consecutive"}
    | {"bincount", "repeat_interleave"}
)
"""The functions through which the values of a tensor can steer Python code, or decide a shape."""


def can_send(output: Any) -> bool:
    """Return whether another rank can rebuild a model's output from a message, even without its tensors."""
    if any(
        each.is_nested or type(each) is not Tensor or each.layout is not torch.strided for each in trees.tensors(output)
    ):
        return False
    try:
        message = trees.map_tensors(
            lambda each: Placeholder(each.shape, each.dtype), huggingface.without_caches(output)
        )
        rebuilt = decode(encode(message, []), lambda *_: torch.empty(0, device="cpu"))
    except Exception:  # A record's constructor may reject the placeholders in any way.
        logger.debug("an output cannot be rebuilt from placeholders", exc_info=True)
        return False
    return list(map(type, trees.leaves(rebuilt))) == list(map(type, trees.leaves(message)))


def small_or_placeholder(tensor: Tensor) -> Tensor | Placeholder:
    return tensor.detach() if tensor.nbytes <= EAGER_BYTES else Placeholder(tensor.shape, tensor.dtype)


class Summary(NamedTuple):
    """An output with placeholders for its large tensors.

    Attributes:
        have_graphs: Whether each of its tensors requires a gradient.
        is_foreseeable: False if the form of later outputs may depend on the values of their batches.
        form: Describes everything but the sizes and the values.
    """

    skeleton: Any
    have_graphs: list[bool]
    is_foreseeable: bool
    form: str

    @staticmethod
    def of(output: Any, is_foreseeable: bool) -> Summary:
        have_graphs = [tensor.requires_grad for tensor in trees.tensors(output)]
        skeleton = trees.map_tensors(small_or_placeholder, huggingface.without_caches(output))
        kinds = Tensor | Placeholder | huggingface.MissingCache | None
        is_foreseeable &= all(isinstance(leaf, kinds) for leaf in trees.leaves(skeleton))
        return Summary(skeleton, have_graphs, is_foreseeable, _form(skeleton, have_graphs))

    @property
    def tensors(self) -> list[Any]:
        return [leaf for leaf in trees.leaves(self.skeleton) if isinstance(leaf, Tensor | Placeholder)]

    @property
    def shapes(self) -> Shapes:
        return tuple(tuple(each.shape) for each in self.tensors)

    def filled(self, tensors: Sequence[Tensor]) -> Any:
        """Return the output, with these tensors."""
        remaining = iter(tensors)
        return trees.map_leaves(lambda x: next(remaining) if isinstance(x, Tensor | Placeholder) else x, self.skeleton)


def _form(skeleton: Any, have_graphs: list[bool]) -> str:
    graphs = iter(have_graphs)

    def describe(leaf: Any) -> str:
        if not isinstance(leaf, Tensor | Placeholder):
            return type(leaf).__name__
        return f"{len(leaf.shape)}-d {leaf.dtype}{' with a graph' * next(graphs)}"

    return str(encode(trees.map_leaves(describe, skeleton), []))


class ValueReads(TorchFunctionMode):
    """Notices whether a pass lets the values of tensors steer Python code, or decide a shape."""

    has_read = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name == "__getitem__":
            indices = args[1] if isinstance(args[1], tuple) else (args[1],)
            self.has_read |= any(isinstance(each, Tensor) and each.dtype is torch.bool for each in indices)
        self.has_read |= name in VALUE_READS or (name == "where" and len(args) == 1)
        return func(*args, **(kwargs or {}))


class Forecast:
    """What the outputs of one kind of call have looked like, while the model has been in one `state`.

    A library's model returns what its arguments and its configuration ask for. The script's own model is trusted only
    if it reads no values, because the form of its output then cannot depend on them.
    """

    def __init__(self, module: nn.Module | None) -> None:
        self.state: object = None
        self._has_large_gradients = False
        self._is_trusted = module is None or not is_script_class(type(module))
        self._latest: Summary | None = None
        self._shapes: dict[Shapes, Shapes] = {}
        self._is_stable = True
        self._agreements = 0.0

    def follow(self, state: object) -> None:
        """Start again if the script has changed the model."""
        if state is not self.state:
            self.state = state
            self._latest = None
            self._shapes = {}

    def expect_large_gradients(self) -> None:
        """Note that the script differentiates more than scalars. It then needs the shapes."""
        self._has_large_gradients = True

    def observer(self) -> ValueReads | None:
        """Return the mode in which the pass must run, if `Summary.is_foreseeable` is not known yet."""
        return ValueReads() if self._is_stable and self._latest is None and not self._is_trusted else None

    def learn(self, state: object, inputs: Shapes, summary: Summary) -> None:
        """Take the output of a pass that has started in `state`."""
        if state is not self.state:
            return
        if inputs in self._shapes:
            self._agreements += 1 if self._shapes[inputs] == summary.shapes else -math.inf
        elif len(self._shapes) == MAX_SHAPES:
            del self._shapes[next(iter(self._shapes))]
        self._shapes[inputs] = summary.shapes
        self._is_stable &= summary.is_foreseeable and (self._latest or summary).form == summary.form
        self._latest = summary

    def predict(self, inputs: Shapes) -> tuple[Summary, Shapes | None] | None:
        """Return an earlier output of the coming one's form, and that one's shapes if they are known too."""
        if (latest := self._latest) is None or not self._is_stable:
            return None
        if self._has_large_gradients:
            is_known = inputs in self._shapes and self._agreements >= MIN_AGREEMENTS
            return (latest, self._shapes[inputs]) if is_known else None
        # A list may have an item for each row, or for each position.
        rows = {tuple(shape[:1] for shape in each) for each in self._shapes}
        is_usual = len(self._shapes) > len(rows) and tuple(shape[:1] for shape in inputs) in rows
        return (latest, None) if inputs in self._shapes or is_usual or isinstance(latest.skeleton, Tensor) else None


def shapes_of(arguments: Any) -> Shapes:
    return tuple(tuple(each.shape) for each in trees.dense_tensors(arguments))


class Forecasts(dict[Hashable, Forecast]):
    def of(self, kind: Hashable, module: nn.Module | None, state: object) -> Forecast:
        """Return the forecast for a kind of call. Without a `module`, the caller promises a scalar loss."""
        forecast = self.get(kind) or self.setdefault(kind, Forecast(module))
        forecast.follow(state)
        return forecast


class Handover:
    """Builds the script's output of one call on this machine.

    Args:
        source: The rank that computes the call.
        attach: Gives the output's tensors their graph.
    """

    def __init__(self, deliveries: Deliveries, source: int, attach: Attach) -> None:
        self._deliveries = deliveries
        self._source = source
        self._attach = attach
        self._holder = deliveries.holder(source)

    def build(self, summary: Summary, computed: Any = None) -> Any:
        """Return the output that `summary` describes. The source passes the one that it has `computed`."""
        own = trees.tensors(computed) if computed is not None else [None] * len(summary.tensors)
        makers = {
            i: functools.partial(self._make, *pair) for i, pair in enumerate(zip(summary.tensors, own, strict=True))
        }
        tensors = self._made(summary, makers)
        return summary.filled([tensors[index] for index in makers])

    def build_ahead(self, expected: Summary, shapes: Shapes | None, delivery: Delivery) -> Any:
        """Return an output of the `expected` form, without waiting for the `delivery` of its summary."""
        device = self._deliveries.channel.device
        makers = {}
        unknown = {}

        def late(index: int) -> Tensor:
            with torch.enable_grad(), torch.inference_mode(False):
                make = functools.partial(self._make, delivery.result().tensors[index], None)
                return self._made(expected, {index: make})[index]

        def early(index: int, like: Tensor) -> Tensor:
            if like.nbytes > EAGER_BYTES:
                return self._make(Placeholder(like.shape, like.dtype), None)
            values = Values(lambda: delivery.result().tensors[index], [delivery])
            return LazyTensor(values, like, getattr(expected.tensors[index], "device", device))

        for index, each in enumerate(expected.tensors):
            if shapes is None and len(each.shape):
                unknown[index] = UnknownShape.of(each.dtype, device, functools.partial(late, index))
            else:
                makers[index] = functools.partial(early, index, meta(shapes[index] if shapes else (), each.dtype))
        tensors = self._made(expected, makers) | unknown
        return expected.filled([tensors[index] for index in sorted(tensors)])

    def _made(self, summary: Summary, makers: Mapping[int, Callable[[], Tensor]]) -> dict[int, Tensor]:
        indices = [index for index in makers if summary.have_graphs[index]]
        attached = dict(zip(indices, self._attach([makers[index] for index in indices], indices), strict=True))
        return attached | {index: make() for index, make in makers.items() if index not in attached}

    def _make(self, sent: Tensor | Placeholder, computed: Tensor | None) -> Tensor:
        """Return a new tensor, which the script may change without affecting the backward pass."""
        if isinstance(sent, Tensor):
            return sent.detach().clone()
        channel = self._deliveries.channel
        own = None if computed is None else computed.detach()
        values = self._deliveries.fetched(lambda: channel.broadcast(own, self._source), self._holder, own)
        return LazyTensor(values, meta(sent.shape, sent.dtype), channel.device)


def check_foreseen(expected: Summary, shapes: Shapes | None, found: Summary) -> Summary:
    """Return `found`. Raises ModelError if a machine has continued with an output of another form."""
    if found.form != expected.form or (shapes is not None and found.shapes != shapes):
        raise ModelError(
            f"the model's output has changed from {expected.form} to {found.form}, with the shapes {found.shapes}, "
            "although its arguments and attributes have not, and another machine has continued with the earlier form",
            "return the same keys and shapes for such batches, or count the calls in an attribute of the model",
        )
    return found
