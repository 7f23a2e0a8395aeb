"""The records of one pass in turn, and of the earlier passes of its kind."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor, nn

from paceline.machines.turns.black_box import (
    CarefulBatch,
)
from paceline.machines.turns.delay_audit import DelayAudit
from paceline.machines.turns.replay import Replay
from paceline.split.sharing import outputs
from paceline.split.sharing.kept_graphs import KeptGraphs
from paceline.split.sharing.outputs import Forecast, Summary
from paceline.split.sharing.snapshots import Effects, Snapshot


class Report(NamedTuple):
    """What the machine that has computed a forward pass tells the others. Without a `summary`, all compute it."""

    summary: Summary | None
    effects: int
    buffers: dict[str, Tensor]
    has_drawn: bool
    allows_delays: bool = True


@dataclass
class History:
    """What the passes of one kind of call have done so far.

    Attributes:
        number: That of the pass with the `latest` report.
        has_plain_backward: Whether a backward pass that followed effects has had none of its own. An activation
            checkpoint repeats them.
        has_raised: Whether a forward pass has. The machines then wait for each report, so that all can raise.
    """

    audit: DelayAudit
    latest: Report | None = None
    number: int = 0
    has_plain_backward: bool = False
    has_raised: bool = False
    kept_graphs: KeptGraphs = field(default_factory=KeptGraphs)

    @property
    def is_quiet(self) -> bool:
        """Whether the latest pass has had no effects, and none has ever raised."""
        return self.latest is not None and not self.latest.effects and not self.has_raised

    @property
    def repeats(self) -> bool:
        """Whether every machine computes the next forward pass, without waiting for its report."""
        return self.latest is not None and self.must_repeat(self.latest.effects)

    def must_repeat(self, effects: int) -> bool:
        """Return whether the other machines must compute a forward pass with these effects too."""
        return effects > Effects.BUFFERS or (effects == Effects.BUFFERS and not self.has_plain_backward)


@dataclass(eq=False)
class Turn:
    """One pass on one machine.

    Attributes:
        number: Counts the passes of the run.
        before: The model's state before the forward pass.
        is_quick: Whether `ModelWatch` allows quick comparisons with that state.
        inputs: The shapes of its arguments.
        is_loss: Whether the output is known to be the scalar that will be differentiated.
        size: See `size_of`.
        batch: Learns what the pass does, if a library has offered its batch.
        tensors: Those of the output, if this machine has computed it.
        is_freed: Whether a backward pass has freed its graph.
    """

    owner: int
    number: int
    module: nn.Module
    before: Snapshot
    is_quick: bool
    inputs: outputs.Shapes
    history: History
    forecast: Forecast
    replay: Replay
    may_queue: bool
    is_loss: bool
    size: int
    batch: CarefulBatch | None
    effects: int = Effects.NONE
    tensors: list[Tensor] | None = None
    is_freed: bool = False

    @property
    def has_plain_backward(self) -> bool:
        """Whether its backward pass is expected to have no effects, so that only the owner needs to run it."""
        return not self.effects or self.history.has_plain_backward

    def weight_stamps(self) -> list[Any] | None:
        """Return what changes with every write to a weight, unless `ModelWatch.verify` looks for those."""
        return None if self.is_quick else self.before.weight_stamps()

    def learn(self, report: Report) -> Report:
        if self.number > self.history.number:  # The report of an earlier pass may arrive later.
            self.history.latest = report
            self.history.number = self.number
        self.history.audit.allows_delays &= report.allows_delays
        if self.batch is not None:
            self.batch.on_report(bool(report.effects), report.has_drawn)
        if report.summary is not None:
            self.forecast.learn(self.before, self.inputs, report.summary)
        if report.effects >= Effects.OTHER:
            self.replay.release("it changes attributes, variables or weights")
        return report
