"""Warn when workers average a buffer in which each has collected something from its own batch or its own weights."""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor, nn

from paceline.model.dirty_tracking import BufferWrites
from paceline.model.replica.device_transfer import read_all
from paceline.model.weighted_sums import is_binary
from paceline.train.checks.local_gradients import Report
from paceline.train.checks.running_means import MeanTrace, can_trace

CHECKED_AVERAGES = 6
CHECK_EVERY = 100
PAUSE = 2
"""A buffer starts to change if more averages than this have passed since the last write to it."""
ROUNDING = 1e-5

BATCH_NORM = re.compile(r"(running|moving)_(mean|var)|num_batches_tracked")
"""PyTorch's and Keras's names for the statistics of batch norm, which are meant to be averaged."""

DIFFERS = "the buffer {} has another value for each share of the batch, and the step {}"
COMBINE_FIRST = "unless it is a mean, combine it first with worker.all_gather(name, value.tolist(), per_rank=True)"
CALIBRATE_FIRST = (
    "a quantization observer sees only that share. Calibrate before prepare(), then call disable_observer()"
)
SAME_MASK = "choose the same mask on all workers, as with importance_scores=layer.weight_orig"
BLENDED_MASK = (
    "the workers have chosen different values for {}, and combining them has changed this worker's mask",
    "prune between epochs with importance_scores=layer.weight_orig, or under gossip before prepare()",
)


class AveragedBufferCheck:
    """Checks steps that average all workers' buffers, and warns at most once.

    It checks the first steps, every hundredth, and the first after a buffer starts to change, as when the script
    prunes or switches observers on. `wait` returns when the results of a step have arrived.

    An integer or boolean buffer takes one worker's value, which may have the same norm, so it is compared with a copy.
    Only those that the script has written to are copied, because quantized weights are such buffers too.
    """

    def __init__(self, report: Report, wait: Callable[[], object], can_trace: bool = True) -> None:
        self._report = report
        self._wait = wait
        self._can_trace = can_trace
        self._traces: dict[str, MeanTrace] = {}
        """The buffers that have differed, while the next forward pass shows whether they are running means."""
        self._names: list[str] = []
        self._has_warned = False

    def watch(self, model: nn.Module, names: Iterable[str]) -> None:
        """Start a training phase."""
        self.on_finish()
        names = [name for name in names if not BATCH_NORM.search(name)]
        self._model = model
        self._writes = BufferWrites(model, names)
        self._averages = 0
        self._first_check = 1
        self._names = names
        self._last_writes = dict.fromkeys(names, 0)

    @contextlib.contextmanager
    def averaging(self) -> Iterator[None]:
        """Surround code that averages the buffers. It changes only those that were unequal."""
        self.on_finish()
        before = self._summaries() if self._names and not self._has_warned and self._is_due() else {}
        yield
        if before:
            self._wait()
            now = self._summaries()
            changed = [name for name, old in before.items() if _has_changed(old, now[name])]
            if name := next((name for name in changed if not self._may_be_mean(name)), None):
                self._warn(name)
            else:
                self._traces = {name: MeanTrace(self._owner(name), name.rpartition(".")[2]) for name in changed}

    def on_finish(self) -> None:
        """Warn about a buffer that has differed, unless the forward passes since then have shown a running mean."""
        traces = self._traces
        self.close()
        for name, trace in traces.items():
            if trace.is_mean:
                self._names.remove(name)
            elif not self._has_warned:
                self._warn(name)

    def close(self) -> None:
        traces = self._traces
        self._traces = {}
        for trace in traces.values():
            trace.close()

    def _owner(self, name: str) -> nn.Module:
        return self._model.get_submodule(name.rpartition(".")[0])

    def _may_be_mean(self, name: str) -> bool:
        is_plain = self._fix(name) is COMBINE_FIRST and self._model.get_buffer(name).is_floating_point()
        return self._can_trace and is_plain and can_trace(self._model, self._owner(name))

    def _warn(self, name: str) -> None:
        self._has_warned = True
        buffer = self._writes.buffer(name)
        is_averaged = buffer is None or buffer.is_floating_point() or buffer.is_complex()
        self._report(DIFFERS.format(name, "averages them" if is_averaged else "keeps only one"), self._fix(name))

    def _is_due(self) -> bool:
        count = self._averages = self._averages + 1
        written = self._writes.take()
        if any(count - self._last_writes[name] > PAUSE for name in written):
            self._first_check = count
        self._last_writes.update(dict.fromkeys(written, count))
        return count < self._first_check + CHECKED_AVERAGES or count % CHECK_EVERY == 0

    def _fix(self, name: str) -> str:
        if hasattr(self._owner(name), "calculate_qparams"):
            return CALIBRATE_FIRST
        return SAME_MASK if name.endswith("mask") else COMBINE_FIRST

    @torch.no_grad()
    def _summaries(self) -> dict[str, Tensor]:
        """Return the norms of the floating-point buffers, and copies of the written integer and boolean ones."""
        found = {}
        for name in self._names:
            if (buffer := self._writes.buffer(name)) is None or buffer.is_sparse:
                continue
            if buffer.is_floating_point() or buffer.is_complex():
                found[name] = (buffer.abs() if buffer.is_complex() else buffer).float().norm()
            elif self._last_writes[name]:
                found[name] = buffer.clone()
        return dict(zip(found, read_all(list(found.values())), strict=True))


def _has_changed(before: Tensor, now: Tensor) -> bool:
    return bool((now - before).abs() > ROUNDING * before) if now.is_floating_point() else not now.equal(before)


class BlendedMaskCheck:
    """Checks pruning masks where workers average them some time after their steps, and warns at most once."""

    def __init__(self, report: Report, model: nn.Module, names: Iterable[str]) -> None:
        self._report = report
        self._version = -1
        self._writes = BufferWrites(model, [name for name in names if name.endswith("mask")])
        self._checks_left: dict[str, int] = {}
        self._chosen: dict[str, Tensor] = {}
        """The integer and boolean masks as the script wrote them. Another worker's replaces such a mask whole."""

    def check(self, version: int) -> None:
        """Call this between exchanges. A mask is read after the script writes it, and in the next few versions."""
        for name in self._writes.take():
            if (mask := self._writes.buffer(name)) is not None and not mask.is_floating_point():
                self._chosen[name] = mask.clone()
            self._checks_left[name] = CHECKED_AVERAGES if self._is_intact(name) else 0
        is_new = version != self._version
        self._version = version
        for name in [name for name, left in self._checks_left.items() if left and is_new]:
            self._checks_left[name] -= 1
            if not self._is_intact(name):
                self._writes = BufferWrites(nn.Module(), ())
                self._checks_left = {}
                self._chosen = {}
                self._report(BLENDED_MASK[0].format(name), BLENDED_MASK[1])
                return

    def _is_intact(self, name: str) -> bool:
        if (mask := self._writes.buffer(name)) is None:
            return True
        return mask.equal(self._chosen[name]) if name in self._chosen else is_binary(mask)
