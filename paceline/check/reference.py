"""Repeat a recorded run in one process, with the script's own optimizer object and none of paceline's exchange.

After each comparison the model takes the workers' weights, so that rounding does not grow from step to step. The
optimizer's state stays its own. Each step can therefore be compared here, in full and with a fixed tolerance.
"""

import functools
import itertools
import logging
import types
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.overrides import TorchFunctionMode

from paceline import job as jobs
from paceline.check.batches import NotComparable, ReplayedLoader, concatenate
from paceline.check.comparison import changed_setting
from paceline.check.plain_worker import PlainWorker
from paceline.check.probe import Probe
from paceline.check.recorder import Recorder, surround
from paceline.check.records import FINDING, StepRecord
from paceline.check.report import Finding
from paceline.check.trace import Call, Trace
from paceline.launching.program import preparation
from paceline.launching.program.channel import Channel
from paceline.launching.program.check_plan import CheckPlan
from paceline.model.optimizers.introspection import is_optimizer
from paceline.train import rng_state
from paceline.train.data.batch_size import batch_size_of
from paceline.train.data.epoch_order import digest
from paceline.train.optim.wrappers import PreparedScheduler

HALF_TOLERANCE = 0.1
NOISE = 1e-4
HALF_NOISE = 1e-2
"""A gradient below this share of the mean magnitude may be pure rounding, which Adam scales up to a full step."""

OTHER_SCHEDULE = ", at the workers' learning rates. The script's schedule depends on the number of processes"

DRAWS = ("rand", "randn", "randint", "bernoulli", "multinomial", "normal", "uniform")


def reference_for(channel: Channel, plan: CheckPlan) -> Reference:
    """Return the recorder of a run that repeats the plan's trace."""
    if plan.role == "one process":
        return Reference(channel, plan)
    is_library = Trace(Path(plan.trace)).read("start")["is_library"]
    return (LibraryReference if is_library else GlobalBatchReference)(channel, plan)


class Reference(Recorder):
    """Computes worker 0's batches, and averages worker 1's recorded gradients into each backward pass.

    All code after the backward pass therefore sees the gradient of both batches, as it does in one process.
    """

    tolerance = 1e-3

    def __init__(self, channel: Channel, plan: CheckPlan) -> None:
        super().__init__(channel, plan)
        self.step = -1
        self._trace = Trace(Path(plan.trace))
        self._job = jobs.job(**channel.assignment.job)
        self._uses_own_generator = self._is_half = self._was_edited = False
        self._was_due = True
        self._obstacle = ""
        self._loader: ReplayedLoader | None = None
        self._pending: dict[str, Tensor] = {}
        """Gradients of earlier micro-batches, and those that only worker 1 has."""
        self._noise: dict[str, Tensor] = {}
        self._after_backward: dict[str, float] = {}

    def join(self) -> PlainWorker:
        self._channel.claim()
        preparation.until_joined.close()
        self._steps = {step: self._paired_calls(step) for step in self._trace.steps}
        self._gathered = [each for pairs in self._steps.values() for call, _ in pairs for each in call.gathered]
        self._worker = worker = PlainWorker(self._job, self)
        surround(worker, "prepare", self._prepare)
        if worker.data_world > 1:
            surround(worker, "all_gather", self._all_gather)
        return worker

    def _all_gather(self, _plain: object, /, name: str, *_: Any, **__: Any) -> Any:
        for index, (recorded, _values) in enumerate(self._gathered):
            if recorded == name:
                return self._gathered.pop(index)[1]
        return self._give_up(f"the workers made no call of all_gather({name!r}) here")

    # The result -------------------------------------------------------------------------------------------------------

    def _report(self, finding: Finding) -> None:
        (self._folder / FINDING).write_bytes(msgspec.json.encode(finding))

    def _give_up(self, reason: str) -> NoReturn:
        """End a comparison that has no meaning from this step on."""
        self._obstacle = reason
        self._last = self.step
        self._report(self._conclude())
        self.end()

    def _conclude(self) -> Finding:
        """Return the finding if the script ends now."""
        if self.step < self._last:
            cause = "the loop skips steps or stops by a value that each worker computes from its own batch"
            return Finding("differs", f"one process never made step {self.step + 1}", cause, self.step + 1)
        if self.step < 1:
            return Finding("not checked", self._obstacle)
        rest = f"; later ones were not checked, because {self._obstacle}" if self._obstacle else ""
        return Finding("agrees", f"{self.step} steps{rest}")

    def _paired_calls(self, step: int) -> list[tuple[Call, Call]]:
        return list(itertools.zip_longest(self._trace.calls(step), self._trace.peer.calls(step), fillvalue=Call()))

    # Preparing --------------------------------------------------------------------------------------------------------

    def _prepare(self, plain: Callable[..., Any], /, *things: Any, **options: Any) -> Any:
        """Return the script's own models and optimizers, with a loader of the recorded batches."""
        self._begin_only_phase()
        self._probe = probe = Probe(things)
        if not self._plan.keeps_dropout:
            probe.neutralize()
        start = self._trace.read("start")
        loader = next((t for t in things if not (isinstance(t, nn.Module | LRScheduler) or is_optimizer(t))), None)
        batches = self._comparable_batches(loader)
        replaced: dict[int, Any] = {
            id(each): PreparedScheduler(each, lambda: self._was_due) for each in things if isinstance(each, LRScheduler)
        }
        if loader is not None:
            replaced[id(loader)] = self._loader = ReplayedLoader(loader, batches, start.get("length"), self.end)
        for index, optimizer in enumerate(probe.optimizers):
            self._observe(index, optimizer)
        probe.on_gradient(self._on_gradient, self._after_gradient)
        self._is_half = any(p.element_size() < 4 for p in probe.parameters.values())
        rng_state.restore(start["random"])
        self._advance(self._trace.weights(0, probe.model))
        return plain(*(replaced.get(id(each), each) for each in things), **options)

    def _comparable_batches(self, loader: Any) -> list[dict[str, Any]]:
        """Find the `_last` step that one process can repeat, and return the batches up to it."""
        batches = []
        self._last = 0
        try:
            for step, pairs in self._steps.items():
                for own, peer in pairs:
                    if own.obstacle or peer.obstacle:
                        raise NotComparable(own.obstacle or peer.obstacle)
                    if step != self._last + 1 or own == Call():
                        raise NotComparable(f"worker 0 had fewer batches than worker 1 in step {self._last + 1}")
                    batches += self._batches_of(own, peer, loader)
                self._last = step
        except NotComparable as reason:
            self._obstacle = str(reason)
        return batches

    def _batches_of(self, own: Call, peer: Call, loader: Any) -> list[dict[str, Any]]:
        return own.batches

    def _observe(self, index: int, optimizer: Any) -> None:
        plain = optimizer.step

        @functools.wraps(plain)
        def step(_: Any, closure: Any = None) -> Any:
            with torch.enable_grad():
                loss = None if closure is None else closure()
            self._step(index, plain if closure is None else lambda: plain(lambda: loss))
            return loss

        optimizer.step = types.MethodType(step, optimizer)

    # Gradients --------------------------------------------------------------------------------------------------------

    def _begin_call(self, index: int) -> None:
        pairs = self._steps[self.step + 1]
        self._index = index
        self._is_due = index + 1 == len(pairs)
        self._own, self._peer = pairs[index]
        total = sum(call.weight for pair in pairs for call in pair) or 1.0
        self._own_share, self._peer_share = self._shares(self._own.weight / total, self._peer.weight / total)
        is_used = self._peer_share > 0
        self._of_peer = self._recorded[index] if is_used else {"dense": {}, "rows": {}}
        self._arrivals: Counter[str] = Counter()
        for name, gradients in self._of_peer["dense"].items():
            for gradient in gradients[self._own.arrivals.get(name, 0) :]:
                self._defer(name, gradient * self._peer_share)

    def _shares(self, own: float, peer: float) -> tuple[float, float]:
        return own, peer

    def _on_gradient(self, name: str, gradient: Tensor) -> Tensor:
        mean = gradient * self._own_share if self._own_share else torch.zeros_like(gradient)
        for other in self._of_peer["dense"].get(name, [])[self._arrivals[name] :][:1]:
            other = other.to(mean.device) * self._peer_share
            mean = mean + (other.to_sparse(mean.sparse_dim()) if mean.is_sparse else other)
        self._arrivals[name] += 1
        if self._is_due:
            return mean
        self._defer(name, mean)  # Kept out of `.grad`, where the script would clip and reset it.
        return torch.zeros_like(mean)

    def _after_gradient(self, name: str) -> None:
        self._after_backward[name] = _magnitude(self._probe.parameters[name].grad)
        if self._is_due and self._arrivals.total() == sum(self._own.arrivals.values()):
            self._add_pending()

    def _defer(self, name: str, gradient: Tensor) -> None:
        gradient = gradient.detach().to_dense().to(self._probe.parameters[name].device)
        self._pending[name] = gradient + self._pending.get(name, 0)

    def _add_pending(self) -> None:
        while self._pending:
            name, gradient = self._pending.popitem()
            parameter = self._probe.parameters[name]
            total = gradient if parameter.grad is None else gradient + parameter.grad
            parameter.grad = torch.empty_like(parameter).copy_(total)
            self._after_backward[name] = _magnitude(parameter.grad)

    # Steps ------------------------------------------------------------------------------------------------------------

    def _step(self, optimizer: int, step: Callable[[], object]) -> None:
        probe = self._probe
        self._was_due = self._is_due
        if len(self._steps[self.step + 1]) > 1 and len(probe.optimizers) > 1:
            self._give_up("worker.accumulate() is used with several optimizers")
        if not self._is_due:
            self._begin_call(self._index + 1)
            return
        self._add_pending()
        self._inspect_gradients()
        before = {name: tensor.detach().clone() for name, tensor in probe.weights().items()} | self._buffers
        settings = probe.settings(optimizer)
        step()
        for name, table in probe.tables.items():
            table.scale_gradients(self._own_share)
            table._gradients += [(ids, rows * self._peer_share) for ids, rows in self._of_peer["rows"].get(name, ())]  # noqa: SLF001
            if table.has_gradients:
                table.update(self.step + 1)
        found = self._trace.weights(self.step + 1, probe.model)
        tolerance = HALF_TOLERANCE if self._is_half else self.tolerance
        if finding := _first_difference(self.step + 1, before, self._compared(), found, tolerance, self._noise):
            self._report(msgspec.structs.replace(finding, cause=self._cause(finding, settings)))
            self.end()
        self._advance(found)

    def _inspect_gradients(self) -> None:
        """Note whether the script has edited the gradients, and which of their elements are only rounding."""
        gradients = {name: p.grad for name, p in self._probe.parameters.items() if p.grad is not None}
        sizes = {name: _magnitude(gradient) for name, gradient in gradients.items()}
        self._was_edited = any(size != self._after_backward.get(name) for name, size in sizes.items())
        mean = sum(sizes.values()) / max(1, sum(gradient.numel() for gradient in gradients.values()))
        limit = mean * (HALF_NOISE if self._is_half else NOISE)
        for name, gradient in gradients.items():
            size = gradient.to_dense().abs()
            is_cancelled = bool(size.any()) and bool((size < limit).all())  # as for a bias before a normalization
            self._noise[name] = ((size < limit) & ((size > 0) | is_cancelled)) | self._noise.get(name, False)

    def _compared(self) -> dict[str, Tensor]:
        """Buffers have seen only worker 0's batches here."""
        return {name: tensor for name, tensor in self._probe.weights().items() if name in self._probe.parameters}

    def _advance(self, weights: dict[str, Tensor]) -> None:
        for name, tensor in self._probe.weights().items():
            tensor.data.copy_(weights.get(name, tensor.data))
        self._buffers = {name: tensor for name, tensor in weights.items() if name not in self._probe.parameters}
        self.step += 1
        self._report(self._conclude())
        self._deliver(StepRecord(self.step, []))  # It shows the progress.
        if self.step >= self._last:
            self.end()
        self._recorded = self._trace.peer.read("gradients", self.step + 1)
        self._begin_call(0)

    def _cause(self, finding: Finding, settings: dict[str, float]) -> str:
        if cause := self._setting_cause(settings):
            return cause
        if self._was_edited and not self._own.clips:
            return (
                "the script changes .grad between backward() and step(). On workers that happens before averaging. "
                "Clip with worker.clip_grad_norm_, and move other changes into the optimizer's step()"
            )
        kind = type(self._probe.optimizers[self._own.optimizer]).__name__
        return (
            f"{kind} steps differently on the workers, or the script edits gradients or weights by values that differ "
            "between workers. Try --via allreduce, where every worker steps its own optimizer object"
        )

    def _setting_cause(self, settings: dict[str, float]) -> str:
        own = self._own.settings
        peer = self._peer.settings
        changed = changed_setting(own, peer, "on worker 0", "on worker 1")
        changed = changed or changed_setting(settings, own, "in one process", "on the workers")
        return changed and (
            f"{changed}. Step schedulers on every worker, and average the metrics that they use with worker.all_gather"
        )


class GlobalBatchReference(Reference):
    """Computes the concatenation of both workers' batches, and uses no recorded gradient."""

    tolerance = 1e-2
    """Another batch size rounds differently, which can flip a ReLU."""

    def join(self) -> PlainWorker:
        worker = super().join()
        self._modes.enter_context(torch.compiler.set_stance("force_eager"))
        self._modes.enter_context(_Calls(self._on_call))
        return worker

    def _on_call(self, name: str, options: dict[str, Any], result: Any) -> None:
        if self.step >= 0 and torch.is_grad_enabled():
            self._uses_own_generator |= options.get("generator") is not None
            self._is_half |= isinstance(result, Tensor) and result.dtype in (torch.float16, torch.bfloat16)

    def _batches_of(self, own: Call, peer: Call, loader: Any) -> list[dict[str, Any]]:
        if loader is None:
            raise NotComparable("the batches do not come from a loader given to worker.prepare()")
        if not peer.batches:
            return own.batches
        if len(own.batches) != len(peer.batches):
            raise NotComparable("the workers read different numbers of batches for a step")
        size = self._job.batch_size or batch_size_of(loader)
        pairs = zip(own.batches, peer.batches, strict=True)
        return [one | {"data": concatenate(one["data"], other["data"], size)} for one, other in pairs]

    def _shares(self, own: float, peer: float) -> tuple[float, float]:
        return own + peer, 0.0

    def _compared(self) -> dict[str, Tensor]:
        return self._probe.weights()

    def _cause(self, finding: Finding, settings: dict[str, float]) -> str:
        drew_random = self._loader is not None and self._loader.drew_random()
        if self._uses_own_generator or self._worker.has_given_seed or drew_random:
            self._give_up("the step draws random numbers, and a larger batch is expected to get other ones")
        if any(not norm.track_running_stats for norm in self._probe.batch_norms.values()):
            self._give_up("batch norm without running statistics always depends on the batch")
        if finding.parameter not in self._probe.parameters:
            return "each worker updates this buffer from its own batch, and paceline only averages the results"
        return self._setting_cause(settings) or (
            "the loss is not a mean over independent examples. Divide a summed loss by the batch's own length. For a "
            "mean over tokens or weighted classes, call worker.weight(count). To add up batches of different sizes in "
            "one step, use worker.accumulate(). Batch statistics, in-batch negatives and state outside the prepared "
            "model see only one worker's batches"
        )


class LibraryReference(GlobalBatchReference):
    """Runs a library's loop as the only worker, on its own loader at the batch size of all workers."""

    def join(self) -> PlainWorker:
        loader = self._trace.read("loader")  # There is none if the script's batch size is the global one.
        logging.getLogger("paceline").addFilter(lambda _: False)  # Warnings about the doubled batches would mislead.
        self._took_rates = False
        self._is_resizable = loader is None or bool(loader["batch_size"])
        batch_size = self._job.workers * self._job.parallel.fsdp * loader["batch_size"] if loader else 0
        self._job = jobs.job(self._job, workers=1, fsdp=1, batch_size=batch_size)
        return super().join()

    def _batches_of(self, own: Call, peer: Call, loader: Any) -> list[dict[str, Any]]:
        if not self._is_resizable:
            raise NotComparable("the training loader has no batch size that could be doubled")
        return []

    def _on_call(self, name: str, options: dict[str, Any], result: Any) -> None:
        """Loaders shuffle with generators of their own, and one process gets the same order from them."""
        super()._on_call(name, {}, result)
        self._uses_own_generator |= self.step >= 0 and name.removesuffix("like").rstrip("_") in DRAWS

    def _step(self, optimizer: int, step: Callable[[], object]) -> None:
        """Follow the workers' schedule. The script may have sized it by a loader whose batches were not doubled yet."""
        for index, group in enumerate(self._probe.optimizers[optimizer].param_groups):
            rate, first = (self._own.settings.get(f"param_groups[{index}][{key!r}]") for key in ("lr", "initial_lr"))
            is_scheduled = first is not None and first == group.get("initial_lr")
            if is_scheduled and self._own.settings == self._peer.settings and rate != group["lr"]:
                group["lr"] = rate
                self._took_rates = True
        super()._step(optimizer, step)

    def _conclude(self) -> Finding:
        finding = super()._conclude()
        is_noted = self._took_rates and finding.status == "agrees"
        return msgspec.structs.replace(finding, detail=finding.detail + OTHER_SCHEDULE * is_noted)

    def _advance(self, weights: dict[str, Tensor]) -> None:
        super()._advance(weights)
        self._host_random = _host_random()

    def _cause(self, finding: Finding, settings: dict[str, float]) -> str:
        self._uses_own_generator |= self._host_random != _host_random()
        return super()._cause(finding, settings)


def _host_random() -> str:
    return digest([state for name, state in rng_state.states().items() if name in ("numpy", "python")])


class _Calls(TorchFunctionMode):
    """Reports the name, the keyword arguments and the result of each PyTorch call."""

    def __init__(self, report: Callable[[str, dict[str, Any], Any], None]) -> None:
        self._report = report

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self._report(getattr(func, "__name__", ""), kwargs or {}, result)
        return result


def _relative_error(before: Tensor, expected: Tensor, found: Tensor, ignored: Tensor | None = None) -> float:
    """Return the L1 distance between two results, beyond rounding, as a share of the larger change from `before`.

    >>> round(_relative_error(torch.zeros(2), torch.ones(2), torch.ones(2) / 2), 3)
    0.5
    """
    if expected.shape != found.shape or not (expected.is_floating_point() or expected.is_complex()):
        return float(not torch.equal(expected.cpu(), found))
    rounding = 2 * torch.finfo(expected.dtype).eps
    wide = torch.promote_types(expected.dtype, torch.float32)
    before, expected, found = (each.detach().to("cpu", wide) for each in (before, expected, found))
    if not torch.equal(expected.isfinite(), found.isfinite()):
        return 1.0
    excess = ((expected - found).abs() - rounding * expected.abs()).clamp(min=0)
    error = (excess if ignored is None else excess[~ignored.cpu()]).nansum().item()
    return error and error / max((each - before).abs().nansum().item() for each in (expected, found))


def _first_difference(
    step: int,
    before: dict[str, Tensor],
    expected: dict[str, Tensor],
    found: dict[str, Tensor],
    tolerance: float,
    ignored: dict[str, Tensor],
) -> Finding | None:
    """Describe the first tensor whose error exceeds `tolerance`, if any."""
    errors = {
        name: _relative_error(before.get(name, tensor), tensor, found[name], ignored.get(name))
        if name in found
        else 1.0
        for name, tensor in expected.items()
    }
    if not (names := [name for name, error in errors.items() if error > tolerance]):
        return None
    detail = f"at step {step}, {names[0]} is off by {100 * errors[names[0]]:.3g}% of its update"
    return Finding("differs", f"{detail} ({len(names)} of {len(errors)} tensors differ)", "", step, names[0])


def _magnitude(gradient: Tensor | None) -> float:
    return 0.0 if gradient is None else gradient.detach().to_dense().abs().sum(dtype=torch.float32).item()
