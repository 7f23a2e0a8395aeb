"""Copy globals that a script set before `launch()`, such as parsed arguments, to its workers.

Workers do not run the `__main__` block, but must see its effects. A model that was modified there raises an error.
"""

import contextlib
import importlib
import io
import multiprocessing
import pickle
import sys
from types import FunctionType, ModuleType
from typing import Any

from paceline.errors import ScriptError
from paceline.launching.script.static_analysis import GlobalNames
from paceline.utils.log import ignoring_errors

MAX_MANUAL_SEED = 1 << 32
"""PyTorch's automatic seeds have 64 random bits, so a smaller seed was set by the script."""

TORCH_SETTINGS = (
    ("set_default_dtype", "get_default_dtype"),
    ("set_float32_matmul_precision", "get_float32_matmul_precision"),
    ("set_deterministic_debug_mode", "get_deterministic_debug_mode"),
)

ARRAYS = ("ndarray", "Generator", "RandomState")


def is_seeded() -> bool:
    """Whether the script has called `torch.manual_seed()`."""
    torch = sys.modules.get("torch")
    return torch is not None and torch.initial_seed() < MAX_MANUAL_SEED


def used_unseeded_rng() -> bool:
    """Whether the script has used PyTorch's RNG without a seed, so that its values differ between processes."""
    torch = sys.modules.get("torch")
    if torch is None or is_seeded():
        return False
    return not torch.equal(torch.Generator().manual_seed(torch.initial_seed()).get_state(), torch.get_rng_state())


def seed(default: int) -> int:
    """The seed of `torch.manual_seed()`, where the script has called it."""
    return sys.modules["torch"].initial_seed() if is_seeded() else default


def collect(main: ModuleType, names: GlobalNames) -> bytes:
    """Pickle the globals and attributes set by the `__main__` block, and PyTorch and multiprocessing settings."""
    found = []
    for name in sorted(names.touched & names.loaded & set(vars(main))):
        value = getattr(main, name)
        if not isinstance(value, ModuleType | FunctionType | type):
            found.append(("", name, *_state(value)))
    for place, name in sorted(names.settings):
        with ignoring_errors("reading a module's setting"):  # The name is local to a function.
            found.append((place, name, *_state(getattr(eval(place, vars(main)), name))))
    torch = sys.modules.get("torch")
    calls: list[tuple[str, str, tuple[Any, ...]]] = []
    calls += [("torch", write, (getattr(torch, read)(),)) for write, read in TORCH_SETTINGS] if torch else []
    if method := multiprocessing.get_start_method(allow_none=True):
        calls.append(("multiprocessing", "set_start_method", (method, True)))
    return pickle.dumps((calls, [row for row in found if row[3]]))


def restore(state: bytes) -> None:
    """Apply the result of `collect`. Raises ScriptError if the launching script modified a model."""
    calls, found = pickle.loads(state)
    for module, name, arguments in calls:
        getattr(importlib.import_module(module), name)(*arguments)
    main = sys.modules["__main__"]
    for place, name, kind, data in found:
        with contextlib.suppress(NameError, AttributeError):  # it was made after the script was loaded
            owner = eval(place, vars(main)) if place else main
            _restore(owner, name, getattr(owner, name), kind, data)


def _restore(owner: Any, name: str, current: Any, kind: str, data: bytes) -> None:
    if kind == "model" and _signature(current) != pickle.loads(data):
        raise ScriptError(
            f"the model {name!r} was changed before launch(), which workers do not see",
            f"change it in the train function, or where {name} is made",
        )
    if kind == "optimizer":
        for group, values in zip(current.param_groups, pickle.loads(data), strict=True):
            group.update(values)
    elif kind == "data" and _pickle(current) != data:
        _assign(owner, name, current, pickle.loads(data))


def _state(value: Any) -> tuple[str, bytes]:
    """Return a value's kind and pickled state. The state is empty for values that each worker builds itself."""
    torch = sys.modules.get("torch")
    if torch and isinstance(value, torch.nn.Module):
        return "model", pickle.dumps(_signature(value))
    if torch and isinstance(value, torch.optim.Optimizer):
        rest = [{key: item for key, item in group.items() if key != "params"} for group in value.param_groups]
        return "optimizer", _pickle(rest)
    return "data", _pickle(value)


def _signature(model: Any) -> list[Any]:
    """Return a fingerprint that changes when the model is modified."""
    from paceline.utils.torch_private import version_of  # Only a script that has a model has imported PyTorch.

    modes = [module.training for module in model.modules()]
    return [modes, *((n, version_of(p), p.shape, str(p.dtype), p.requires_grad) for n, p in model.named_parameters())]


def _assign(owner: Any, name: str, current: Any, value: Any) -> None:
    """Update the value in place if possible, so that aliases see the change."""
    if type(current) is type(value) and isinstance(value, dict | list | set):
        current.clear()
        (current.extend if isinstance(value, list) else current.update)(value)
    elif type(current) is type(value) and hasattr(value, "__dict__"):
        vars(current).clear()
        vars(current).update(vars(value))
    else:
        setattr(owner, name, value)


def _pickle(value: Any) -> bytes:
    """Pickle plain data, and return empty bytes for anything else."""
    buffer = io.BytesIO()
    with ignoring_errors("encoding a global variable"):
        _PlainDataPickler(buffer).dump(value)
        return buffer.getvalue()
    return b""


class _PlainDataPickler(pickle.Pickler):
    """Rejects objects that workers build themselves: tensors, models, loaders, arrays and RNGs."""

    def reducer_override(self, obj: Any) -> Any:
        place = type(obj).__module__.partition(".")[0]
        name = type(obj).__name__
        if (place == "torch" and name not in ("dtype", "device")) or place == "random" or name in ARRAYS:
            raise pickle.PicklingError(f"{type(obj)} is not plain data")
        return NotImplemented
