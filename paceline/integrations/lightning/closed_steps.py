"""Check that a LightningModule's step can reach nothing but the model, PyTorch and `self.log`.

Only then may a machine skip it. A snapshot shows what a step does to the model, but not that it sets a learning rate
or updates a metric in every hundredth batch. So the step must have no branch, and every name in its code must be
harmless. Any doubt only costs speed.
"""

import dis
import inspect
import numbers
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn
from torchmetrics import Metric

from paceline.integrations.lightning.package import Callback, LightningModule, ModelCheckpoint
from paceline.utils.torch_private import own_modules

HARMLESS_MEMBERS = {"log", "log_dict", "hparams", "device", "dtype", "global_step", "current_epoch"}

OPEN_NAMES = (set(dir(LightningModule())) - set(dir(nn.Module())) - HARMLESS_MEMBERS) | {
    *("open", "getattr", "setattr", "super", "globals", "vars", "exec", "save", "state_dict"),
    *("grad", "zero_grad", "distributed", "manual_seed", "reduce_fx", "rank_zero_only", "enable_graph"),
    *("requires_grad_", "train", "eval", "apply", "load_state_dict"),
}
"""Attributes, built-in functions and keywords that lead out of a step. Lightning's include `trainer` and `print`."""

WRITES = {"STORE_ATTR", "STORE_GLOBAL", "IMPORT_NAME"}

PURE_PACKAGES = {"torch", "math", "einops"}

BATCH_HOOKS = ("on_train_batch_start", "on_train_batch_end", "on_before_backward", "on_after_backward", "backward")
"""These see a batch's loss, output, gradients or logged values, or can end an epoch before those are logged."""

TRANSFER_HOOKS = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")

QUIET_CALLBACKS = {"TQDMProgressBar", "RichProgressBar", "ModelCheckpoint", "LearningRateMonitor", "DeviceStatsMonitor"}
"""Lightning's callbacks that have such a hook, and use none of that."""


def is_closed(module: Any, callbacks: list[Any]) -> bool:
    """Return whether a training batch matters only through its gradients and its calls of `self.log`."""
    if _has_hooks([module, *callbacks], BATCH_HOOKS) or any(map(_reads_values_within_steps, callbacks)):
        return False
    return _is_closed_step(module.training_step, module)


def _reads_values_within_steps(callback: Any) -> bool:
    """A checkpoint that is due by steps or by time may be ranked or named by the values of any batch."""
    if not isinstance(callback, ModelCheckpoint):
        return False
    has_interval = callback._every_n_train_steps or callback._train_time_interval
    return bool(has_interval and (callback.monitor or callback.filename))


def is_closed_evaluation(trainer: Any, stage: str) -> bool:
    """Return whether a "validation" or "test" batch matters only through `self.log`, and may be computed later."""
    module = trainer.lightning_module
    hooks = (f"on_{stage}_batch_start", f"on_{stage}_batch_end", *TRANSFER_HOOKS)
    has_hooks = _has_hooks([module, trainer.datamodule, *trainer.callbacks], hooks)
    return not has_hooks and _is_closed_step(getattr(module, f"{stage}_step"), module)


def _has_hooks(owners: list[Any], names: tuple[str, ...]) -> bool:
    """Return whether a module or callback overrides one of these hooks, unless it is known to ignore the batch."""
    for owner in owners:
        base = Callback if isinstance(owner, Callback) else LightningModule
        for name in names:
            if hasattr(base, name) and hasattr(owner, name):
                hook = getattr(getattr(owner, name), "__func__", None)
                if hook is not getattr(base, name) and not _is_quiet(hook):
                    return True
    return False


def _is_closed_step(step: Any, module: Any) -> bool:
    return "log" not in vars(module) and _is_closed(step, module, set())


def _is_quiet(hook: Any) -> bool:
    is_lightnings = _package(hook) in ("lightning", "pytorch_lightning")
    return _package(hook) == "paceline" or (is_lightnings and hook.__qualname__.partition(".")[0] in QUIET_CALLBACKS)


def _is_closed(value: Any, module: Any, seen: set[object]) -> bool:
    """Check a value that the step names, and in turn all that a function of the script names."""
    if inspect.ismethod(value):
        return value.__self__ is module and _is_closed(value.__func__, module, seen)
    if isinstance(value, tuple):
        return all(_is_closed(each, module, seen) for each in value)
    if value is None or isinstance(value, numbers.Number | str):
        return True
    if (inspect.isroutine(value) or isinstance(value, ModuleType)) and _package(value) in PURE_PACKAGES:
        return True
    if not isinstance(value, FunctionType):
        return False
    if value in seen:
        return True
    seen.add(value)
    named = [*(value.__defaults__ or ())]
    for code in _with_nested(value.__code__):
        keywords = {
            word for each in code.co_consts if isinstance(each, tuple) for word in each if isinstance(word, str)
        }
        if OPEN_NAMES & {*code.co_names, *keywords}:
            return False
        for instruction in dis.get_instructions(code):
            if instruction.opname in WRITES or "_IF_" in instruction.opname:
                return False
            if instruction.opname == "LOAD_GLOBAL":
                named.append(value.__globals__.get(instruction.argval))
        for name in set(code.co_names) - HARMLESS_MEMBERS - {"forward"}:
            named += _members(module, name)
    return not value.__closure__ and all(_is_closed(each, module, seen) for each in named)


def _members(module: nn.Module, name: str) -> Iterator[Any]:
    """Yield what a name means on any submodule, apart from the layers and tensors that the snapshot covers."""
    for each in module.modules():
        member = own_modules(each).get(name, None) if isinstance(own_modules(each), dict) else None
        if member is None:
            member = inspect.getattr_static(each, name, None)
        if (
            hasattr(Tensor, name)
            and inspect.isfunction(member)
            and _package(member).startswith(("lightning", "transformers", "torchmetrics"))
        ):
            continue  # These libraries override methods such as to() and float(), which a step calls on tensors.
        if isinstance(member, Metric) or not isinstance(member, Tensor | nn.Module):
            yield member


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)


def _package(value: Any) -> str:
    name = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", "")
    return str(name).partition(".")[0]
