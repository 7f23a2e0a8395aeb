"""Decide how closely a machine compares the model with its snapshot around a pass.

A change during a pass is that pass's effect, and a change between two passes is the script's. Telling them apart takes
a comparison on each side of a forward and of a backward pass. In a model of thousands of modules, those would take as
long as the pass itself when Python sets its pace.

So once such a model has stayed as it was for a whole step, its passes get a *quick* comparison. That covers the
script's own modules and variables, all buffers and the training modes. The libraries' layers and the weights are
compared only at the start of a step, and after this machine's last pass. A change between those two cannot be
attributed, so the run repeats the step, and compares everything from then on.
"""

from dataclasses import dataclass
from typing import Any

from torch import nn

from paceline.protocol.findings import Precaution
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.sharing.snapshots import Snapshot
from paceline.split.whole.scope import using_shards

LATE_CHANGE = "a layer of the model has changed within a step, after many steps in which none did"
LATE_CHANGE_FIX = "change the weights, attributes and hooks of layers after optimizer.step(), or in every step"


@dataclass
class _Start:
    """A module at its first pass of a step. Only a large one has `weight_stamps`."""

    snapshot: Snapshot
    weight_stamps: list[Any] | None

    def has_same_weights(self) -> bool:
        return self.weight_stamps is not None and self.weight_stamps == self.snapshot.weight_stamps()


class ModelWatch:
    """Call `before_pass` for each pass, `trust` if this machine computes it on a quick comparison, and `end_step`."""

    def __init__(self, shared: SharedModel) -> None:
        self._shared = shared
        self._starts: dict[nn.Module, _Start] = {}
        self._steady: set[Snapshot] = set()
        """Those of large modules whose weights no pass and no script has written in the previous step. A snapshot is
        replaced when anything else changes."""
        self._unverified: set[nn.Module] = set()

    def before_pass(self, module: nn.Module, may_be_quick: bool) -> tuple[Snapshot, bool]:
        """Return the module's current snapshot, and whether quick comparisons suffice for this pass."""
        snapshots = self._shared.snapshots
        start = self._starts.get(module)
        is_steady = start is not None and start.snapshot in self._steady and start.snapshot is snapshots.get(module)
        if may_be_quick and is_steady and snapshots[module].seems_current:
            return snapshots[module], True
        self.verify()  # A new snapshot would take over whatever the earlier passes have changed.
        current = snapshots.current(module)
        if start is None:
            self._starts[module] = _Start(current, current.weight_stamps() if current.is_large else None)
        return current, may_be_quick and start is None and current in self._steady

    def covers(self, module: nn.Module, snapshot: Snapshot) -> bool:
        """Return whether `verify` would compare with this snapshot. A backward pass may follow in a later step."""
        return module in self._starts and self._starts[module].snapshot is snapshot

    def trust(self, module: nn.Module) -> None:
        """Note that this machine computes a pass whose effects on the layers only `verify` would find."""
        self._unverified.add(module)

    def verify(self) -> None:
        """Raise CheckFailed if a layer or a weight has changed in this step, and a trusted pass may be the cause."""
        while self._unverified:
            start = self._starts[self._unverified.pop()]
            with self._shared.gradients.overhead(), using_shards():
                has_changed = start.snapshot.have_layers_changed() or not start.has_same_weights()
            if has_changed:
                self._shared.mesh.on_wrong_step(LATE_CHANGE, LATE_CHANGE_FIX, Precaution.NO_SHORTCUTS)

    def end_step(self) -> None:
        self.verify()
        with using_shards():
            self._steady = {start.snapshot for start in self._starts.values() if start.has_same_weights()}
        self._starts = {}
