"""How long a step of the user's own model takes on this host.

`build()` of the script returns `(model, batch)`, where `model(*batch)` is the loss, or `(model, batch, loss)`, where
the last item of the batch is the target: the loss is `loss(model(*inputs), target)`, or `loss(model(batch))` where the
batch is a single tensor.
"""

import contextlib
import importlib
import importlib.util
import inspect
import itertools
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import nn

from paceline.costs.hardware import Model
from paceline.errors import ScriptError, TrainError, nearest
from paceline.launching.script.loading import Script, parse
from paceline.model.allocator import keep_freed_memory
from paceline.plan.measure.matmul_flops import threads
from paceline.plan.measure.timing import significant, spread, summarise

FIX = "write `return model, (x, y), loss` for loss(model(x), y), or `return model, (x, y)` if model(x, y) is the loss"
MODULE = "__paceline_measured__"


@dataclass(frozen=True)
class Workload:
    """The user's model, batch and loss function. Without a `function`, the model itself returns the loss."""

    name: str
    model: nn.Module
    batch: tuple[Any, ...]
    function: Callable[..., torch.Tensor] | None = None

    def loss(self) -> torch.Tensor:
        return self.loss_of(self.model, self.batch)

    def loss_of(self, model: nn.Module, batch: tuple[Any, ...]) -> torch.Tensor:
        if self.function is None:
            found: torch.Tensor = model(*batch)
            return found
        if len(batch) == 1:
            return self.function(model(*batch))
        return self.function(model(*batch[:-1]), batch[-1])


def build(target: str) -> Workload:
    """Call `path.py:function` or `package.module:function`; the function defaults to `build`.

    Raises ScriptError if it is missing or returns the wrong thing, and TrainError if it raises.
    """
    ref = parse(target if ":" in target else f"{target}:build")
    name = f"{Path(ref.path).name if ref.path else ref.module}:{ref.name}"
    with _user_code(name):
        module = _module(ref)
        function = getattr(module, ref.name, None)
        if not callable(function):
            known = [key for key, value in vars(module).items() if callable(value) and not key.startswith("_")]
            raise ScriptError(f"no function {ref.name!r} in {ref.path or ref.module}", nearest(ref.name, known))
        return _as_workload(name, function())


def measure(workload: Workload, cores: int, budget_s: float) -> Model:
    """Time forward, backward and an Adam step with `cores` threads, without changing the weights.

    Forward and backward are timed before optimizer state exists, as on a worker. Raises ScriptError if the loss is not
    a differentiable scalar, and TrainError if the model raises.
    """
    parameters = list(workload.model.parameters())
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    where = parameters[0].device.type
    settle = torch.cuda.synchronize if where == "cuda" else lambda: None
    optimizer = torch.optim.Adam(trained, lr=0.0)

    def step(updates: bool) -> list[float]:
        optimizer.zero_grad(set_to_none=True)
        ends_s = [_now(settle)]
        loss = _scalar(workload.name, workload.loss())
        ends_s.append(_now(settle))
        loss.backward()
        ends_s.append(_now(settle))
        if updates:
            optimizer.step()
        ends_s.append(_now(settle))
        return [max(after - before, 1e-9) for before, after in itertools.pairwise(ends_s)]

    keep_freed_memory()  # as workers do
    with threads(cores), _user_code(workload.name):
        alone = _repeat(lambda: step(False), budget_s / 2)
        whole = _repeat(lambda: step(True), budget_s / 2)
    forward = summarise(alone[0])
    backward = summarise(alone[1])
    update = summarise(whole[2])
    return Model(
        name=workload.name,
        device="cpu" if where == "cpu" else "gpu",
        parameters=sum(parameter.numel() for parameter in parameters),
        parameters_bytes=sum(parameter.numel() * parameter.element_size() for parameter in parameters),
        threads=cores,
        forward_s=significant(forward.median),
        backward_s=significant(backward.median),
        optimizer_s=significant(update.median),
        optimizer="adam",
        spread={"forward_s": spread(forward), "backward_s": spread(backward), "optimizer_s": spread(update)},
    )


def _repeat(step: Callable[[], list[float]], budget_s: float) -> list[tuple[float, ...]]:
    """Return one column of samples per phase, after a warm-up step."""
    step()
    until_s = time.perf_counter() + budget_s
    rows = [step()]
    while time.perf_counter() < until_s:
        rows.append(step())
    return list(zip(*rows, strict=True))


def _now(settle: Callable[[], object]) -> float:
    settle()
    return time.perf_counter()


def _as_workload(name: str, made: Any) -> Workload:
    if not isinstance(made, tuple) or len(made) not in (2, 3):
        shown = f"a tuple of {len(made)}" if isinstance(made, tuple) else f"a {type(made).__name__}"
        shown = f"only a model, {shown}" if isinstance(made, nn.Module) else shown
        raise ScriptError(f"{name} returned {shown}", FIX)
    model, batch, *rest = made
    if not isinstance(model, nn.Module):
        raise ScriptError(f"{name} returned a {type(model).__name__} for the model, not a torch.nn.Module", FIX)
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ScriptError(
            f"the model of {name} has no parameter to train", "give a model whose parameters need gradients"
        )
    if rest and not callable(rest[0]):
        raise ScriptError(f"{name} returned a {type(rest[0]).__name__} for the loss function", FIX)
    if not isinstance(batch, torch.Tensor | tuple | list) or (not isinstance(batch, torch.Tensor) and not batch):
        raise ScriptError(
            f"{name} returned {type(batch).__name__} {batch!r:.60} for the batch", "give a tensor or tuple"
        )
    model.train()
    whole = (batch,) if isinstance(batch, torch.Tensor) else tuple(batch)
    if rest:
        _check_signature(f"the loss function of {name}", rest[0], ["model(x)", "y"] if len(whole) > 1 else ["model(x)"])
    inputs = len(whole) - 1 if rest and len(whole) > 1 else len(whole)
    _check_signature(f"the model of {name}", model.forward, [f"batch[{index}]" for index in range(inputs)])
    return Workload(name, model, whole, rest[0] if rest else None)


def _check_signature(what: str, function: Callable[..., Any], given: list[str]) -> None:
    try:
        signature = inspect.signature(function)
    except ValueError:  # some C functions have no signature
        return
    try:
        signature.bind(*given)
    except TypeError:
        raise ScriptError(f"{what} takes {signature}, but is given ({', '.join(given)})", FIX) from None


def _scalar(name: str, loss: Any) -> torch.Tensor:
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1 or not loss.requires_grad:
        shown = f"a tensor of shape {tuple(loss.shape)}" if isinstance(loss, torch.Tensor) else type(loss).__name__
        grad = "" if not isinstance(loss, torch.Tensor) or loss.requires_grad else " without a gradient"
        raise ScriptError(f"the loss of {name} is {shown}{grad}, not one number that has a gradient", FIX)
    return loss


@contextlib.contextmanager
def _user_code(name: str) -> Iterator[None]:
    """Redirect the user's prints to stderr and wrap their exceptions in TrainError."""
    with contextlib.redirect_stdout(sys.stderr):
        try:
            yield
        except ScriptError:
            raise
        except Exception as error:
            where = _line_in_script(error)
            raise TrainError(f"{name} raised {type(error).__name__}: {error}{where}", "fix the script") from error


def _line_in_script(error: Exception) -> str:
    trace = error.__traceback__
    found = ""
    while trace is not None:
        code = trace.tb_frame.f_code
        if trace.tb_frame.f_globals.get("__name__") == MODULE:
            found = f" ({os.path.basename(code.co_filename)}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return found


def _module(ref: Script) -> ModuleType:
    """The script or module. Raises ScriptError when there is none, or it does not compile."""
    if not ref.path:
        sys.path.insert(0, os.getcwd())
        try:
            return importlib.import_module(ref.module)
        except ModuleNotFoundError as error:
            if error.name is None or not (ref.module == error.name or ref.module.startswith(f"{error.name}.")):
                raise
            fix = "give a script's path, or a module that can be imported here"
            raise ScriptError(f"no module {ref.module!r}", fix) from None
        finally:
            sys.path.remove(os.getcwd())
    if os.path.dirname(ref.path) not in sys.path:
        sys.path.insert(0, os.path.dirname(ref.path))
    spec = importlib.util.spec_from_file_location(MODULE, ref.path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[MODULE] = module
    try:
        spec.loader.exec_module(module)
    except SyntaxError as error:
        raise ScriptError(f"{ref.path} does not compile: {error}", "fix the script") from None
    return module
