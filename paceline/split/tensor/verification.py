"""Compare a split block with its unsplit self, in outputs and gradients, before the block first runs.

Only a real call shows which arguments a block takes. The comparison runs on copies, so FSDP, pipeline stages and
recomputation do not affect it. The copies have random weights, because a zero-initialized layer would hide faults.
"""

import copy
import math
import statistics
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode

from paceline.errors import ModelError
from paceline.model.float32 import full_precision
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.model.passes.model_state import ModelState
from paceline.model.random_states import torch_preserved
from paceline.split.tensor.plan import FALLBACK, Plan, block_name, region_name, subplan
from paceline.split.tensor.region import SplitRegion
from paceline.split.tensor.splitting import split_layers
from paceline.utils import log
from paceline.utils.torch_private import BatchNormBase, disable_current_modes, tree_leaves

_AGREEMENT = 1e-4
"""A relative error below this passes at once. After a larger one in float32, which a ReLU near zero can cause,
float64 decides."""

_TOLERANCES = {torch.float32: 2e-2, torch.float64: _AGREEMENT, torch.bfloat16: 0.15}
"""The limit for the most precise dtype in which the block runs. Some attention kernels take only half precision."""

_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Verifier:
    """Arranges one comparison for each kind of block. Construct it before the model is split.

    Args:
        is_automatic: Whether paceline chose the plan. A region that fails then falls back instead of raising.
    """

    def __init__(self, model: nn.Module, plan: Plan, mesh: DeviceMesh, is_automatic: bool) -> None:
        self._regions: dict[str, SplitRegion] = {}
        self._is_automatic = is_automatic
        self._has_reported = False
        owners = {region_name(model, plan, name) for name, style in plan.items() if not style.is_standalone}
        names = {_enclosing_block(model, owner) for owner in owners}
        if is_automatic:  # Even a standalone layer fails in a block that reads its weight directly.
            names |= {_enclosing_block(model, name) for name in plan} - plan.keys()
        checks: dict[object, _BlockCheck] = {}
        for name, block in model.named_modules():
            if name in names:
                entries = subplan(plan, name)
                kind = repr(block), tuple(entries.items())
                if kind not in checks:
                    checks[kind] = _BlockCheck(name or type(model).__name__, block, entries, mesh, is_automatic)
                _CheckedForward(block, name, checks[kind], self)

    def adopt(self, regions: dict[str, SplitRegion]) -> None:
        """Receive the model's regions by name, after the split."""
        self._regions = regions
        for name, region in regions.items() if self._is_automatic else ():
            region.on_outside_call = partial(self.fall_back, [name])

    def fall_back(self, names: Iterable[str], reason: str) -> None:
        """Make these regions keep their activations whole. Only the first reason is logged."""
        for name in names:
            self._regions[name].fall_back()
        if not self._has_reported:
            self._has_reported = True
            log.notice(f"{FALLBACK}: {reason}.")


def _enclosing_block(model: nn.Module, owner: str) -> str:
    block = block_name(owner)
    return block if block and type(model.get_submodule(block)).forward is not nn.Module.forward else owner


class _CheckedForward(ForwardWrapper):
    """Unlike a hook, this also runs if the model calls `block.forward` directly."""

    def __init__(self, block: nn.Module, name: str, check: _BlockCheck, verifier: Verifier) -> None:
        super().__init__(block)
        self._name = name
        self._check = check
        self._verifier = verifier
        self._is_settled = False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self._is_settled and self._check(args, kwargs):
            self._is_settled = True
        if self._is_settled and self._check.fallbacks:  # A trial or a recomputation may have undone the head counts.
            names = [f"{self._name}.{name}".strip(".") for name in self._check.fallbacks]
            self._verifier.fall_back(names, self._check.reason)
        return self.__wrapped__(*args, **kwargs)


class _Mismatch(Exception):
    """The split block differs from the unsplit one. The text continues "The tensor plan"."""


class _BlockCheck:
    """The comparison that all blocks of one kind share.

    Attributes:
        fallbacks: The regions that must keep their activations whole, named relative to the block.
        reason: What went wrong while they did not.
    """

    def __init__(self, name: str, block: nn.Module, plan: Plan, mesh: DeviceMesh, is_automatic: bool) -> None:
        self.fallbacks: list[str] = []
        self.reason = ""
        self._name = name
        self._plan = plan
        self._mesh = mesh
        self._is_automatic = is_automatic
        self._device = torch.device(mesh.device_type)
        self._skeleton = _skeleton(block)
        self._regions = sorted({region_name(block, plan, name) for name in plan if not plan[name].is_standalone})
        self._is_done = False

    def __deepcopy__(self, memo: dict[int, Any]) -> _BlockCheck:
        return self

    def __call__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Run the comparison unless it has run, and return whether its result is known."""
        if not self._is_done:
            with _isolated(self._device), ModelState(self._skeleton, ()).replayed():
                # Inputs with NaN, such as those of a step that overflows, cannot be compared.
                if not self._on_any_rank(any(value.isnan().any() for value in _floats((args, kwargs)))):
                    self._choose_fallbacks((args, kwargs))
                    self._is_done = True
        return self._is_done

    def _choose_fallbacks(self, arguments: _Arguments) -> None:
        """Keep as many regions split as pass, so that an MLP stays fast beside an attention that fails."""
        try:
            self._verify(arguments, [])
            return
        except _Mismatch as mismatch:
            if not self._is_automatic:
                raise ModelError(f"The tensor plan {mismatch}", _suggest_plans(self._plan)) from mismatch.__cause__
            self.reason = f"the automatic plan {mismatch}"
        fallbacks = self._regions
        try:
            self._verify(arguments, fallbacks)
        except _Mismatch as mismatch:
            fix = "give a `parallel.tensor_plan` without layers whose weight the block reads directly, or use `fsdp`"
            raise ModelError(f"Even the fallback tensor plan {mismatch}", fix) from mismatch.__cause__
        for name in self._regions:
            if others := [each for each in fallbacks if each != name]:
                with suppress(_Mismatch):
                    self._verify(arguments, others)
                    fallbacks = others
        self.fallbacks = fallbacks

    def _verify(self, arguments: _Arguments, fallbacks: list[str]) -> None:
        result = None
        obstacle = "an error on another rank"
        for dtype, tolerance in _TOLERANCES.items():
            if result is not None and dtype == torch.bfloat16:
                break
            expected = None
            try:
                block = self._random_block(dtype)
                buffers = [(buffer, buffer.clone()) for buffer in block.buffers()]
                expected = _outputs_and_gradients(block, _copy_arguments(arguments, dtype))
                for buffer, before in buffers:  # A quantization observer has moved its ranges.
                    buffer.data = before
            except Exception as error:
                obstacle = repr(error)
            if self._on_any_rank(expected is None) or expected is None:
                continue
            difference, quantity = self._split_and_compare(block, expected, arguments, dtype, fallbacks)
            result = difference, quantity, tolerance
            if difference <= _AGREEMENT:
                return
        if result is None:
            if self._is_automatic and len(fallbacks) < len(self._regions):
                raise _Mismatch(f"cannot be verified, because an unsplit copy of {self._name} failed: {obstacle}")
            log.notice(f"The tensor plan is unverified, because an unsplit copy of {self._name} failed: {obstacle}")
            return
        difference, quantity, tolerance = result
        if difference > tolerance:
            amount = f"by {difference:.2%}" if math.isfinite(difference) else "completely"
            raise _Mismatch(f"changes {self._name}: {quantity} differs from the unsplit block's {amount}")

    def _random_block(self, dtype: torch.dtype) -> nn.Module:
        generator = torch.Generator(self._device).manual_seed(0)
        replacements: dict[int, Any] = {}
        for parameter in self._skeleton.parameters():
            value = torch.randn(parameter.shape, generator=generator, dtype=dtype, device=self._device)
            value *= max(parameter.shape) ** -0.5 if parameter.ndim > 1 else 0.5
            replacements[id(parameter)] = nn.Parameter(value)
        return copy.deepcopy(self._skeleton, replacements).to(self._device, dtype).eval()

    def _split_and_compare(
        self,
        block: nn.Module,
        expected: dict[str, Tensor],
        arguments: _Arguments,
        dtype: torch.dtype,
        fallbacks: list[str],
    ) -> tuple[float, str]:
        """Return the largest relative difference on any rank, and the quantity that has it."""
        inputs = _floats(arguments)
        if self._differs_between_ranks(inputs):
            raise ModelError(
                f"The tensor ranks of a worker passed different inputs to {self._name}",
                "give them the same data and seeds: derive both from `worker.rank`, and not from the clock or process",
            )
        splits, regions = split_layers(block, self._plan, self._mesh)
        for name in fallbacks:
            regions[name].fall_back()
        for name, split in splits.items():
            key = f"the gradient of {name}"
            if key in expected:
                expected[key] = split.take(expected[key], self._mesh.get_local_rank())
        try:
            actual = _outputs_and_gradients(block, _copy_arguments(arguments, dtype))
        except (RuntimeError, ValueError, AssertionError, IndexError, ModelError) as error:
            raise _Mismatch(f"breaks {self._name}, which then raises {error!r}") from error
        # Some gradients, such as that of the key bias, are zero but for rounding.
        floor = 0.1 * statistics.median(_root_mean_square(value) for value in expected.values())
        differences = self._maxima([_difference(actual.get(key), value, floor) for key, value in expected.items()])
        worst = max(zip(differences, expected, strict=True))
        if worst[0] <= _TOLERANCES[dtype]:
            self._check_dropout(block, _copy_arguments(arguments, dtype))
        return worst

    def _check_dropout(self, block: nn.Module, arguments: _Arguments) -> None:
        for module in block.modules():  # Batch norm cannot train on the single example of some evaluations.
            module.training = not isinstance(module, BatchNormBase)
        with torch.no_grad():
            outputs = _floats(block(*arguments[0], **arguments[1]))
        if self._differs_between_ranks(outputs):
            if self._is_automatic:
                raise _Mismatch(f"gives {self._name} another output on each rank in training mode")
            raise ModelError(
                f"In training mode, the output of {self._name} differs between tensor ranks",
                "give the ranks of a worker one seed, and apply no dropout to unsplit activations between the call of "
                "a colwise layer and the call of its rowwise layer",
            )

    def _differs_between_ranks(self, values: list[Tensor]) -> bool:
        differences = [0.0]
        for value in values:
            own = value.detach().to(self._device, torch.float32).contiguous()
            first = own.clone()
            dist.broadcast(first, group=self._mesh.get_group(), group_src=0)
            differences.append(_difference(own, first, 0.0))
        return self._on_any_rank(max(differences) > 1e-2)

    def _on_any_rank(self, condition: bool) -> bool:
        return bool(self._maxima([condition])[0])

    def _maxima(self, numbers: list[float]) -> list[float]:
        values = torch.tensor(numbers, dtype=torch.float32, device=self._device)
        dist.all_reduce(values, dist.ReduceOp.MAX, self._mesh.get_group())
        return values.tolist()


def _suggest_plans(plan: Plan) -> str:
    standalone = {"colwise": "colwise_gather_output", "rowwise": "rowwise_split_input"}
    table = {name: standalone[style.kind] for name, style in plan.items() if style.kind in standalone}
    return (
        'give a `parallel.tensor_plan` with "fused_qkv" for a layer that packs q, k and v, "divide" for attributes '
        'that count heads, and "replicated_with_grad_allreduce" for per-head norms. This slower plan needs none of '
        f"them: {table}"
    )


def _skeleton(block: nn.Module) -> nn.Module:
    """Copy a block without its weights, and without hooks, which must not observe the comparison."""
    replacements: dict[int, Any] = {
        id(parameter): nn.Parameter(torch.empty(parameter.shape, device="meta")) for parameter in block.parameters()
    }
    for module in block.modules():
        replacements |= {id(hooks): OrderedDict() for name, hooks in vars(module).items() if _is_hooks(name, hooks)}
    with _DetachedCopies(None):
        return copy.deepcopy(block, replacements)


def _is_hooks(name: str, value: object) -> bool:
    return name.endswith("_hooks") and isinstance(value, OrderedDict)


@contextmanager
def _isolated(device: torch.device) -> Iterator[None]:
    """Suspend the caller's autograd mode, autocast, TF32 and recomputation, and keep its random state."""
    with (
        disable_current_modes(),  # The pipeline's probe would turn the random weights into constants.
        torch.inference_mode(False),
        torch.enable_grad(),
        torch.autocast(device.type, enabled=False),
        torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda value: value),
        torch_preserved(device),
        full_precision(device),
    ):
        yield


class _DetachedCopies(TorchFunctionMode):
    """Makes `deepcopy` detach and cast tensors, also inside objects such as a key-value cache."""

    def __init__(self, dtype: torch.dtype | None) -> None:
        super().__init__()
        self._dtype = dtype

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not Tensor.__deepcopy__:
            return func(*args, **(kwargs or {}))
        value = args[0].detach().clone()
        if self._dtype is not None and value.is_floating_point():
            value = value.to(self._dtype).nan_to_num()  # A mask of the lowest float64 overflows.
        return value.requires_grad_(args[0].requires_grad)


def _copy_arguments(arguments: _Arguments, dtype: torch.dtype) -> _Arguments:
    with _DetachedCopies(dtype):
        return copy.deepcopy(arguments)


def _floats(tree: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor) and leaf.is_floating_point()]


def _outputs_and_gradients(block: nn.Module, arguments: _Arguments) -> dict[str, Tensor]:
    sources: dict[str, Tensor] = dict(block.named_parameters())
    device = next(iter(sources.values())).device
    generator = torch.Generator(device).manual_seed(1)

    def noise(like: Tensor) -> Tensor:
        return torch.randn(like.shape, generator=generator, dtype=like.dtype, device=device)

    for index, value in enumerate(_floats(arguments)):
        if index == 0 or value.requires_grad:
            # The offset receives the input's gradient, and the block may still change its input in place.
            offset = sources[f"input {index}"] = torch.zeros_like(value, requires_grad=True)
            value.requires_grad_(False).add_(offset)
    with torch_preserved(device):
        outputs = _floats(block(*arguments[0], **arguments[1]))
    loss = torch.stack([(output * noise(output)).sum() for output in outputs]).sum()
    results = {f"output {index}": output.detach() for index, output in enumerate(outputs)}
    for prefix, module in block.named_modules():  # A block may store a result, such as an auxiliary loss.
        for name, value in vars(module).items():
            if isinstance(value, Tensor) and value.grad_fn is not None:
                results["the attribute " + f"{prefix}.{name}".lstrip(".")] = value.detach()
    gradients = torch.autograd.grad(loss, list(sources.values()), allow_unused=True)  # fp16 would scale `backward`.
    for name, gradient in zip(sources, gradients, strict=True):
        if gradient is not None:
            results[f"the gradient of {name}"] = gradient.to_local() if isinstance(gradient, DTensor) else gradient
    if any(value.isnan().any() for value in results.values()):
        raise ValueError("NaN with random weights")
    return results


def _root_mean_square(value: Tensor) -> float:
    return float(value.norm()) / math.sqrt(value.numel() or 1)


def _difference(actual: Tensor | None, expected: Tensor, floor: float) -> float:
    if actual is None or actual.shape != expected.shape:
        return math.inf
    if torch.equal(actual, expected):
        return 0.0
    relative = _root_mean_square(actual - expected) / max(_root_mean_square(expected), floor, 1e-30)
    return math.inf if math.isnan(relative) else relative
