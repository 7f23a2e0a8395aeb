"""Record each update of a program, and end the program after the last one. Every run of a check uses this."""

import contextlib
import functools
import math
import os
import random
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from paceline.check.dropout import DropoutSwitch, make_noise_constant
from paceline.check.outside_effects import before_outside_effect
from paceline.check.records import CUT_SHORT, SAMPLE_SIZE, MachineRecord, StepRecord, TensorRecord
from paceline.errors import PacelineError
from paceline.launching.program.channel import Channel
from paceline.launching.program.check_plan import ENDED, KEY, CheckPlan
from paceline.model import trees
from paceline.model.float32 import full_precision
from paceline.utils.log import notice
from paceline.utils.torch_private import DataLoaderIterator, non_persistent_buffers, own_buffers, own_parameters

KILLED_WITHIN_S = 30.0
POLL_S = 0.05
LEAVING_S = 10.0
"""After the last step, the other processes get this long to finish their records, and the server its checkpoint."""

SKETCH_ROWS = 2048
"""A large gradient is converted to float32 in pieces of so many rows."""


class Recorder(ABC):
    """Watches a process from its import of PyTorch on. A subclass says where the tensors are and where records go.

    Attributes:
        step: The number of updates so far. A step that a loss scaler skips is none.
        may_end_early: Whether the program's training may be over before the plan's last step.
        is_end_announced: Whether a library will then call `end`.
    """

    may_end_early = True

    def __init__(self, channel: Channel, plan: CheckPlan) -> None:
        self.step = plan.done_steps
        self.is_end_announced = False
        self._channel = channel
        self._plan = plan
        self._dropout = DropoutSwitch(stays_on=plan.keeps_dropout)
        self._modes = contextlib.ExitStack()
        """They last until the process is killed."""
        self._optimizers: list[Optimizer] = []
        self._is_training = False
        self._is_noise_due = plan.has_constant_noise
        self._open_steps = 0
        self._is_in_backward = False
        self._losses: list[Tensor] = []
        self._norms: list[Tensor] = []
        self._batches: list[int] = []
        self._began_s = time.perf_counter()
        register_optimizer_step_pre_hook(self._on_step_begin)
        register_optimizer_step_post_hook(self._on_step_end)
        surround(Optimizer, "__init__", self._build_optimizer)
        surround(Tensor, "backward", self._run_backward)
        surround(DataLoaderIterator, "__next__", self._read_batch)

    @abstractmethod
    def join(self) -> Any:
        """Return what `paceline.join()` gives the program. It is called at most once."""

    def _is_recorded(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer is the program's. By default, those are that a worker has prepared."""
        return getattr(type(optimizer), "is_prepared", False)

    def _tensors(self, parameters: dict[str, Tensor]) -> list[TensorRecord]:
        """Record those of the stepped parameters, given by key, that this process holds, and their layers' buffers."""
        return []

    def _deliver(self, record: StepRecord) -> None:
        """Complete and store a record that describes only this process."""
        record.write(self._folder)

    def _before_update(self, parameters: dict[str, Tensor]) -> None:
        """Is called before each step of the program's optimizers."""
        return

    def add_loss(self, loss: Tensor) -> None:
        """Keep a loss until the step ends. Reading it now would make machines wait for each other."""
        self._losses.append(loss.detach().clone())

    def end(self) -> NoReturn:
        """Have the command killed with all of its processes. An exception would run its `finally` blocks."""
        try:
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(OSError, ValueError):
                    stream.flush()
            self._await_kill()
        finally:
            os._exit(1)

    def _await_kill(self) -> None:
        self._channel.refuse(ENDED, "")
        time.sleep(KILLED_WITHIN_S)

    def _end_before_publishing(self) -> None:
        """A loop with too few steps goes on to its publishing code, and the sandbox protects only files."""

        def end(effect: str) -> None:
            if self.step:
                (self._folder / CUT_SHORT).write_text(effect)
                self.end()

        if not self.is_end_announced:
            before_outside_effect(end)

    def _begin_only_phase(self) -> None:
        """Call this at `prepare` in a check of workers, whose fixed tolerances need true float32."""
        if self._is_training:  # Only the first training phase is compared.
            self.end()
        self._is_training = True
        self._dropout.clear_probabilities()
        self._modes.enter_context(full_precision(torch.accelerator.current_accelerator() or torch.device("cpu")))

    def _join_run(self) -> Any:
        """Join the shared run as under `paceline run`, and return the worker."""
        from paceline.run.launcher.joined_program import join_program

        worker = join_program()
        worker.args.pop(KEY, None)
        worker._context.state.checkpointer.is_optional = True  # noqa: SLF001  # A program that cannot save trains on.
        before_outside_effect(self._end_if_unwinding)
        return worker

    def _end_if_unwinding(self, _effect: str) -> None:
        """After Ctrl-C or a failure of the run, a `finally` block must not publish either."""
        error = sys.exception()
        if isinstance(error, PacelineError):
            self._channel.report_end(error)
            os.killpg(0, signal.SIGKILL)
        elif isinstance(error, KeyboardInterrupt | SystemExit):
            self.end()

    def _await_checkpoint(self, worker: Any) -> None:
        """Stay in the run until it has its checkpoint. The first process that is killed ends the run."""
        from paceline.store.checkpoints import checkpoint_folder

        refusal = worker._context.state.checkpointer.refusal  # noqa: SLF001
        if refusal:  # The server announces that only of automatic checkpoints.
            notice(f"this run saves no checkpoints: {refusal}")
        elif self._channel.assignment.is_local and any(worker.job.saves) and not self._plan.done_steps:
            wait_until(lambda: checkpoint_folder.any_saved(Path(self._plan.run_folder)))

    # PyTorch's calls --------------------------------------------------------------------------------------------------

    def _build_optimizer(self, plain: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        plain(*args, **kwargs)
        if not self._is_training:  # The model exists now, and has not trained yet.
            self._dropout.clear_probabilities()
        if self._is_noise_due:  # Any earlier, the initial weights and generated data would be constant too.
            self._is_noise_due = False
            make_noise_constant()

    def _run_backward(self, plain: Callable[..., None], loss: Tensor, /, *args: Any, **kwargs: Any) -> None:
        if self._is_in_backward:  # A tensor subclass calls the method again.
            return plain(loss, *args, **kwargs)
        self._is_in_backward = True
        try:
            plain(loss, *args, **kwargs)
        finally:
            self._is_in_backward = False
        gradient = args[0] if args else kwargs.get("gradient")
        if gradient is None:
            self.add_loss(loss)
        return None

    def _read_batch(self, plain: Callable[..., Any], iterator: Any, /) -> Any:
        batch = plain(iterator)
        digest = xxhash.xxh32()
        for tensor in trees.dense_tensors(batch):
            if tensor.is_cpu and type(tensor) is Tensor:
                digest.update(_sample(tensor))
        self._batches.append(digest.intdigest())
        return batch

    def _on_step_begin(self, optimizer: Optimizer, *_: Any) -> None:
        if self._is_recorded(optimizer):
            self._open_steps += 1  # An optimizer may step another one, or call its base class.
            if self._open_steps == 1:
                self._before_update(self._parameters_of(optimizer))

    def _on_step_end(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._is_recorded(optimizer):
            return
        self._open_steps -= 1
        if self._open_steps:
            return
        losses = [float(each) for each in self._losses]
        norms = [float(each) for each in self._norms]
        self._losses.clear()
        self._norms.clear()
        if self._count_update(optimizer):
            self._record(optimizer, losses, norms)

    def _count_update(self, optimizer: Optimizer) -> bool:
        """Advance `step` and return True if the optimizer's step has updated the model."""
        is_update = not getattr(optimizer, "found_inf", False)
        self.step += is_update
        return is_update

    def _record(self, optimizer: Optimizer, losses: list[float], norms: list[float]) -> None:
        if torch.accelerator.is_available():
            torch.accelerator.synchronize()
        seconds = time.perf_counter() - self._began_s
        own = MachineRecord(self._tensors(self._parameters_of(optimizer)), losses, norms)
        record = StepRecord(self.step, [own], seconds, _random_hashes(), self._batches)
        record.has_dropout = self._dropout.was_used
        self._batches = []
        self._deliver(record)
        if self.step >= self._plan.last_step:
            self.end()
        self._began_s = time.perf_counter()

    def _parameters_of(self, optimizer: Optimizer) -> dict[str, Tensor]:
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)
        number = self._optimizers.index(optimizer)
        parameters = [each for group in optimizer.param_groups for each in group["params"]]
        return {f"{number}.{index}": each for index, each in enumerate(parameters) if each.requires_grad}

    @property
    def _folder(self) -> Path:
        return Path(self._plan.folder)


def surround(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function or method by `around`, which gets the plain one and its arguments."""
    plain = getattr(owner, name)

    @functools.wraps(plain)
    def call(*args: Any, **kwargs: Any) -> Any:
        return around(plain, *args, **kwargs)

    setattr(owner, name, call)


def wait_until(is_done: Callable[[], bool]) -> None:
    """Wait for another process, but at most `LEAVING_S`."""
    until_s = time.monotonic() + LEAVING_S
    while not is_done() and time.monotonic() < until_s:
        time.sleep(POLL_S)


def layer_buffers(module: nn.Module, keys: dict[int, str]) -> Iterator[tuple[str, str, Tensor]]:
    """Yield the key, attribute and value of a trained layer's persistent buffers. `keys` is by a parameter's id."""
    if key := next((keys[id(each)] for each in own_parameters(module).values() if id(each) in keys), None):
        for name, buffer in own_buffers(module).items():
            if buffer is not None and buffer.is_floating_point() and name not in non_persistent_buffers(module):
                yield f"{key}.{name}", name, buffer


def record_tensor(key: str, name: str, value: Tensor, gradient: Tensor | None) -> TensorRecord:
    """Reduce a tensor and its gradient to a few numbers each."""
    rounding = torch.finfo(value.dtype).eps if value.is_floating_point() else 0.0
    record = TensorRecord(key, name, max(rounding, torch.finfo(torch.float32).eps), _sample(value))
    if gradient is not None:
        record.gradient = _sample(gradient)
        record.sketch = _sketch(gradient)
    return record


def _flat(tensor: Tensor) -> Tensor:
    local = tensor.detach()
    if hasattr(local, "to_local"):  # With `--ddp`, a program may shard its own model.
        local = local.to_local()
    dense = local.to_dense()
    return (torch.view_as_real(dense.resolve_conj()) if dense.is_complex() else dense).reshape(-1)


def _as_bytes(values: Tensor) -> bytes:
    return values.to("cpu", torch.float32).numpy().tobytes()


def _sample(tensor: Tensor) -> bytes:
    values = _flat(tensor)
    if len(values) > SAMPLE_SIZE:
        indices = np.random.RandomState(0).randint(len(values), size=SAMPLE_SIZE)
        values = values[torch.from_numpy(indices).to(values.device)]
    return _as_bytes(values)


def _sketch(tensor: Tensor) -> bytes:
    """Lay the elements out in rows, and add the rows with random signs. A sample would miss an embedding's few rows."""
    values = _flat(tensor)
    if len(values) <= SAMPLE_SIZE:
        return _as_bytes(values)
    draws = np.random.RandomState(0)
    total = torch.zeros(SAMPLE_SIZE, dtype=torch.float32, device=values.device)
    for piece in values.split(SKETCH_ROWS * SAMPLE_SIZE):
        count = math.ceil(len(piece) / SAMPLE_SIZE)
        rows = nn.functional.pad(piece.float(), (0, count * SAMPLE_SIZE - len(piece))).view(count, SAMPLE_SIZE)
        signs = torch.from_numpy(draws.choice([-1.0, 1.0], (count, 1))).to(rows)
        total += (rows * signs).sum(0)
    return _as_bytes(total)


def _random_hashes() -> dict[str, int]:
    numpy_state: Any = np.random.get_state(legacy=False)
    states = {
        "PyTorch": torch.get_rng_state().numpy().tobytes(),
        "NumPy": b"".join(np.asarray(each).astype(str).tobytes() for each in numpy_state["state"].values()),
        "`random`": repr(random.getstate()).encode(),
    }
    if (device := torch.accelerator.current_accelerator(check_available=True)) is not None:
        states["the device"] = torch.get_device_module(device).get_rng_state().numpy().tobytes()
    return {name: xxhash.xxh32_intdigest(state) for name, state in states.items()}
