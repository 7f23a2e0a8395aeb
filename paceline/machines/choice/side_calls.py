"""Time the calls of a step that train nothing, such as those of a frozen encoder or of a teacher."""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any

import torch
from msgspec.structs import replace

from paceline.machines.choice.ways import SideCall
from paceline.model import trees
from paceline.model.passes.micro_batches import count_rows
from paceline.model.passes.trials import read_clock
from paceline.split.sharing import huggingface, randomness
from paceline.split.sharing.lazy_tensor import UnknownShape, origins_of
from paceline.split.sharing.resumable import Resumable, then
from paceline.split.sharing.shared_model import Call, SharedModel

SAMPLES = 5
SAMPLE_EVERY = 16
"""After a module's first calls, only every so many are timed, because that waits for the device."""

COUNTED_STEPS = 3
"""A call must occur in most of the latest steps, which an evaluation does not."""


MAX_REMEMBERED = 4096
"""A step has at most so many calls that a cached loss repeats. Other scripts' calls must not pile up."""


@dataclass
class _Record:
    latest: SideCall | None = None
    calls: int = 0
    was_skipped: bool = False
    times_s: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))


class SideCalls:
    """Each machine times its real calls. They communicate only in `gather`.

    Attributes:
        have_tried_skipping: Whether the machines have taken turns for long enough to show which calls they skip.
    """

    def __init__(self, shared: SharedModel) -> None:
        self.have_tried_skipping = False
        self._mesh = shared.link_mesh
        self._gradients = shared.gradients
        self._blocks = {unit.module for unit in shared.placement.blocks}
        self._records: dict[str, _Record] = {}
        self._steps = deque[Counter[str]](maxlen=COUNTED_STEPS)
        self._current: Counter[str] | None = None

    def on_first_pass(self) -> None:
        """Count the calls from one step's first training pass to the next one's, wherever in the loop they are."""
        if self._current is not None:
            self._steps.append(self._current)
        self._current = Counter()

    def run(self, name: str, call: Call, forward: Callable[[Call], Any], share: float, is_frozen: bool) -> Any:
        """Return `forward(call)`, of which this machine computes `share` unless it computes all."""
        record = self._records.setdefault(name, _Record())
        if self._current is not None:
            self._current[name] += 1
        record.calls += 1
        is_timed = record.calls <= SAMPLES or record.calls % SAMPLE_EVERY == 0
        before = self._read_own_clock() if is_timed else None
        model_s = self._gradients.model_s
        result = forward(call)
        is_whole = isinstance(result, Resumable)
        if not is_whole and any(map(origins_of, trees.tensors(result))):  # This machine has skipped the call.
            record.was_skipped = True
            return result

        def finish(output: Any) -> Any:
            if call.is_training:  # The ways have counted it as a training pass.
                self._gradients.model_s = model_s
            if before is not None:
                spent_s = self._read_own_clock() - before
                record.times_s.append(max(0.0, spent_s) / (1 if is_whole else share))
                known = [each for each in trees.dense_tensors(output) if not isinstance(each, UnknownShape)]
                record.latest = SideCall(
                    name,
                    rows=count_rows(call.arguments),
                    output_bytes=sum(each.nbytes for each in known),
                    is_frozen=is_frozen,
                    has_blocks=not self._blocks.isdisjoint(call.module.modules()),
                    is_differentiated=bool(trees.differentiable(known)),
                    can_skip=not (call.fills_cache or trees.differentiable(known) or huggingface.find_caches(output)),
                    can_divide=not (call.fills_cache or (is_whole and share < 1))
                    and (record.latest is None or record.latest.can_divide),
                )
            return output

        return then(result, finish)

    def _read_own_clock(self) -> float:
        """It stands still during waits, and during the queued backward passes that a call may have to finish."""
        return read_clock(self._mesh.device) - self._mesh.waited_s - self._gradients.model_s

    def gather(self) -> list[SideCall]:
        """Return the calls that a usual step makes on every machine. All ranks call this."""
        own = {
            name: replace(
                record.latest,
                count=count,
                times_s=[median_low(record.times_s)],
                can_skip=record.was_skipped or (record.latest.can_skip and not self.have_tried_skipping),
            )
            for name, record in self._records.items()
            if record.latest is not None and (count := median_low([each[name] for each in self._steps] or [0]))
        }
        ranks = self._mesh.all_gather("the calls that train nothing", own, dict[str, SideCall])
        return [
            replace(first, times_s=[each[name].times_s[0] for each in ranks])
            for name, first in ranks[0].items()
            if all(name in each for each in ranks)
        ]


class RepeatedDraws:
    """Notices a script that repeats its calls without gradients from their saved random states, as cached losses do.

    Each way draws other dropout masks, so the machines must then choose before the first of those calls in a step.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._drawn = deque[tuple[int, torch.nn.Module]](maxlen=MAX_REMEMBERED)
        """For each call of this step that has drawn, the random state at its start and its module."""
        self._repeated: set[torch.nn.Module] = set()

    def watch(self, call: Call) -> Callable[[Any], Any]:
        """Take a call that trains nothing. Return a function that must get its output, and returns that."""
        if not call.module.training or call.fills_cache:
            return lambda output: output
        before = randomness.fingerprint(self._device)

        def finish(output: Any) -> Any:
            if randomness.fingerprint(self._device) != before:
                self._drawn.append((before, call.module))
            return output

        return finish

    def is_repetition(self) -> bool:
        """Return whether the training pass that starts now has the random state of an earlier call."""
        if not self._drawn:
            return False
        now = randomness.fingerprint(self._device)
        modules = {module for state, module in self._drawn if state == now}
        self._repeated |= modules
        return bool(modules)

    def opens_step(self, call: Call) -> bool:
        """Return whether this is a step's first call of those that the script will probably repeat."""
        return call.module in self._repeated and call.module.training and not (self._drawn or call.fills_cache)

    def on_step(self) -> None:
        self._drawn.clear()
