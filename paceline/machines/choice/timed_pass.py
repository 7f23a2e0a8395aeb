"""Take the time and the memory of one trial pass unit by unit, so that the model need not fit in memory."""

import contextlib
import math
import os
import time
from collections import defaultdict
from collections.abc import Hashable, Sequence
from statistics import median
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from paceline.machines.choice.allocations import Allocations, has_storage
from paceline.machines.choice.ways import Layer, Peaks
from paceline.model import trees
from paceline.model.passes.micro_batches import Workload, count_rows
from paceline.model.passes.trials import Changes, read_clock
from paceline.split.pipeline.weight_gradients import ROWS, packed_bytes
from paceline.split.sharing import randomness
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.placement import Placement, Unit
from paceline.split.sharing.saved_tensors import SavedTensors

MIN_GROWTH_S = 0.025
MAX_GROWTH = 0.9
"""A CPU's first pass of a size waits in the kernel for new pages, which the steps will reuse.

The kernel counts that time in ticks, so a layer is credited only with several of them, and with at most this share.
"""

SAMPLED_UNITS = 3
"""Of equal blocks, only so many run their backward pass. The others' follows from their forward pass."""

SKIP_AFTER_S = 1.0
"""After this time in the first trial, blocks that equal the sampled ones are skipped, and count as their median."""


class TimedPass:
    """One trial pass. Each unit's backward pass follows its forward pass at once, and that of the outer code is last.

    The layers have seconds in place of shares. Without `has_backward`, a backward pass counts as two forward passes.

    Attributes:
        layers: One for each of `units`, and a last one for the outer code.
        skips_from: The number of unit calls from which blocks may be skipped. If None is given, the clock decides it.
        has_outer_draws: Whether the code before a unit has drawn random numbers.
        loss_input_bytes: See `Profile`.
    """

    def __init__(
        self,
        placement: Placement,
        device: torch.device,
        rows: int,
        batched: list[int],
        has_backward: bool,
        skips_from: float | None,
        counts_bytes: bool,
    ) -> None:
        self.rows = rows
        self.batched = batched
        self.has_backward = has_backward
        self.skips_from = math.inf if skips_from is None else skips_from
        self._skips_at_s = time.perf_counter() + SKIP_AFTER_S if skips_from is None else math.inf
        self.units: list[Unit] = []
        self.changes = Changes()
        self.has_drawn = False
        self.has_outer_draws = False
        self._random_state = 0
        self.total_s = self._skipped_s = 0.0
        self._growth_s: dict[int, tuple[float, float]] = {}
        """By layer, the time that its forward and its backward pass have spent in the kernel."""
        self._samples = defaultdict[Hashable, list[Layer]](list)
        self._latest: tuple[Hashable, Any] = None, None
        """The kind and the output of the latest call."""
        self._placement = placement
        self._device = device
        self._counts_bytes = counts_bytes
        self.layers: list[Layer] = []
        self._outputs: list[Tensor] = []
        self._inside_s = 0.0
        self._is_in_backward = False
        self.loss_input_bytes = 0.0
        self._most_rows = rows
        self._outer = Allocations(device, rows)

    @property
    def spent_s(self) -> float:
        """`total_s` without the times that were inferred."""
        return self.total_s - self._skipped_s

    @property
    def skipped_share(self) -> float:
        return self._skipped_s / (self.total_s or 1)

    def run(self, work: Workload, batch: Any) -> None:
        self._random_state = before = randomness.fingerprint(self._device)
        self._most_rows = count_rows(work.batch)
        weights = self._placement.outer_parameters()
        self._outer.add_rows(batch)
        output = self._timed(lambda: work.function(batch), weights, lambda: self._outputs, self._outer)
        if all(each.ndim for each in trees.differentiable(output)):
            sizes = (each.numel() * max(4, each.itemsize) for each in trees.differentiable(output))
            self.loss_input_bytes = max(sizes, default=0) / self.rows
        forward_s, backward_s = self._growth_s.pop(len(self.units))
        self._growth_s[len(self.units)] = forward_s - sum(map(sum, self._growth_s.values())), backward_s
        self.layers[-1].forward = max(0.0, self.layers[-1].forward - self._inside_s)
        self.layers[-1].backward = self.layers[-1].backward if self.has_backward else 2 * self.layers[-1].forward
        self.total_s = _total_s(self.layers)
        self._outputs = []
        self._latest = (None, None)
        self.has_drawn = randomness.fingerprint(self._device) != before

    def discount_growth(self) -> None:
        """Take the wait for new pages out of the layers' times."""
        for index, growth_s in self._growth_s.items() if self._device.type == "cpu" else ():
            layer = self.layers[index]
            layer.forward, layer.backward = (
                own_s - min(kernel_s, MAX_GROWTH * own_s) if kernel_s >= MIN_GROWTH_S else own_s
                for own_s, kernel_s in zip((layer.forward, layer.backward), growth_s, strict=True)
            )
        self.total_s = _total_s(self.layers)

    def take_faster(self, other: TimedPass) -> None:
        """Combine two passes, because other programs only ever add time to one."""
        if (self.rows, self.units) == (other.rows, other.units):
            self.layers = faster_layers(self.layers, other.layers)
            self.total_s = _total_s(self.layers)

    def __call__(self, invocation: Invocation) -> Any:
        if self._is_in_backward:
            return invocation.compute()
        began_s = read_clock(self._device)
        unit = invocation.unit
        self._outer.is_paused = True
        self.has_outer_draws |= randomness.fingerprint(self._device) != self._random_state
        inputs = trees.differentiable((invocation.args, invocation.kwargs))
        with self._placement.borrowed(unit, self._device):
            edges = [torch.autograd.graph.get_gradient_edge(each) for each in inputs]  # It may change them in place.
            weights = list(unit.module.parameters())
            tensors = *weights, *trees.dense_tensors((invocation.args, invocation.kwargs))
            kind = type(unit.module).__name__, tuple((each.shape, each.dtype, each.requires_grad) for each in tensors)
            if began_s > self._skips_at_s:
                self.skips_from = min(self.skips_from, len(self.units))
            is_sampled = len(samples := self._samples[kind]) < SAMPLED_UNITS
            if not is_sampled and len(self.units) >= self.skips_from and kind == self._latest[0]:
                output = self._latest[1]
                self.layers.append(replace(samples[-1], forward=median(each.forward for each in samples)))
                self._skipped_s += self.layers[-1].forward
            else:
                (allocations := Allocations(self._device, self.rows)).add_rows(tensors[len(weights) :])
                output = self._timed(invocation.compute, weights, lambda: edges, allocations, is_sampled)
                self.layers[-1].peaks = self._unit_peaks(invocation) if is_sampled else samples[-1].peaks
                samples.append(self.layers[-1])
        if not is_sampled:
            ratio = median(each.backward / (each.forward or 1) for each in samples[:SAMPLED_UNITS])
            self.layers[-1].backward = ratio * self.layers[-1].forward
            self._skipped_s += self.layers[-1].backward
        self.units.append(unit)
        torch.clear_autocast_cache()  # It would keep a copy of every borrowed weight.
        output = trees.detach(output)
        self._latest = (kind, output) if len(samples) >= SAMPLED_UNITS else (None, None)
        self._outer.is_paused = False
        self._outer.add_rows(output := trees.map_tensors(self._with_new_graph, output))
        self._random_state = randomness.fingerprint(self._device)
        self._inside_s += read_clock(self._device) - began_s
        return output

    def _with_new_graph(self, leaf: Tensor) -> Tensor:
        """Return a copy that the outer code can differentiate, and whose graph does not keep the values."""
        if leaf.requires_grad and has_storage(leaf):
            self._outputs.append(leaf.new_zeros(()).expand(leaf.shape).requires_grad_())
            return leaf.detach() + self._outputs[-1]
        self._outputs += trees.differentiable(leaf)
        return leaf.clone()

    def _unit_peaks(self, invocation: Invocation) -> Peaks:
        shape = trees.first_shape((invocation.args, invocation.kwargs)) or ()
        rows = ROWS[-1] * self.rows / (math.prod(shape[:-1]) or 1)
        unit = invocation.unit
        peaks = self.layers[-1].peaks
        return replace(
            peaks, packed_bytes=packed_bytes(unit.module), packed_rows=rows, is_mappable=unit.only_reads_weights
        )

    def _timed(
        self, compute: Any, weights: list[nn.Parameter], sources: Any, allocations: Allocations, is_sampled: bool = True
    ) -> Any:
        recording = allocations if self._counts_bytes else contextlib.nullcontext()
        has_backward = self.has_backward and is_sampled
        saved = SavedTensors()
        began_s = read_clock(self._device)
        kernel_s = [_kernel_s()]
        with recording:
            output = saved.record(compute) if self._counts_bytes or not has_backward else compute()
        forward_s = read_clock(self._device) - began_s
        results = trees.differentiable(output)
        allocations.add_rows(output)
        kept, allocated = (allocations.size(saved.tensors(), with_inputs) for with_inputs in (True, False))
        forward_peak = allocations.peak(self._most_rows)
        trained = trees.differentiable(weights)
        roots = [each for each in results if not each.ndim] or results  # Of a loss and its logits, take the loss.
        with recording:
            gradients = [torch.ones_like(each) for each in roots]
            inputs = [*trained, *sources()]
        kernel_s.append(_kernel_s())
        backward_s = 2 * forward_s * bool(roots)
        began_s = read_clock(self._device)
        if roots and inputs and has_backward:
            self._is_in_backward = True
            with recording, torch.autocast(self._device.type, enabled=False):
                found = torch.autograd.grad(roots, inputs, gradients, allow_unused=True)
            self._is_in_backward = False
            backward_s = read_clock(self._device) - began_s
            allocations.leave_out(found[: len(trained)])
        else:
            saved.free()
        self._growth_s[len(self.layers)] = kernel_s[1] - kernel_s[0], _kernel_s() - kernel_s[1]
        sizes = sum(each.nbytes for each in weights), max((each.nbytes for each in trained), default=0)
        peaks = Peaks(forward_peak, allocations.peak(self._most_rows) - allocated, kept.fixed_bytes, *sizes)
        output_bytes = sum(each.nbytes for each in trees.dense_tensors(output))
        self.layers.append(Layer(0, forward_s, backward_s, 0, 0, kept.row_bytes, output_bytes / self.rows, peaks))
        return output


def _kernel_s() -> float:
    return os.times().system / torch.get_num_threads()


def faster_layers(layers: Sequence[Layer], others: Sequence[Layer]) -> list[Layer]:
    """Return the layers of two passes, in the proportions of each one's faster time, with the faster pass's total.

    Their plain sum would flatter a throttled machine, which pauses in other layers each time.

    >>> [each.forward for each in faster_layers([Layer(0, 1.0), Layer(1, 5.0)], [Layer(0, 3.0), Layer(1, 1.0)])]
    [2.0, 2.0]
    """
    pairs = [(min(a.forward, b.forward), min(a.backward, b.backward)) for a, b in zip(layers, others, strict=True)]
    scale = min(_total_s(layers), _total_s(others)) / (sum(map(sum, pairs)) or 1)
    return [replace(each, forward=scale * f, backward=scale * b) for each, (f, b) in zip(layers, pairs, strict=True)]


def _total_s(layers: Sequence[Layer]) -> float:
    return sum(each.forward + each.backward for each in layers)
