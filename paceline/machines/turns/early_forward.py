"""Let a machine compute its next forward pass before the script has asked for it.

A script that reads each loss, as with `loss.item()`, waits for another machine's forward pass before it gets to this
machine's batch. The machines' forward passes would then run one after another. So at the first call of a *round*, in
which each machine has at most one pass, the other machines compute their own forward passes too.

`guesses.py` predicts the arguments. Nothing rests on that guess: the script's real call gets the result only if the
arguments, the model and the random state are as predicted. Only passes without effects are computed early.
"""

import logging
from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from paceline.machines.turns.black_box import (
    LATE_EFFECTS,
    LATE_EFFECTS_FIX,
)
from paceline.machines.turns.guesses import Guesser, are_equal
from paceline.machines.turns.habits import Habit
from paceline.machines.turns.rotation import Rotation
from paceline.machines.turns.turn import Report, Turn
from paceline.model.random_states import torch_preserved
from paceline.protocol.findings import Precaution
from paceline.split.sharing import randomness
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards

logger = logging.getLogger(__name__)

Compute = Callable[[Turn, Any], Generator[Any, Any, tuple[Any, Report]]]


class EarlyPass(NamedTuple):
    """A forward pass that this machine has computed on guessed arguments, with all that its result depends on."""

    turn: Turn
    arguments: Any
    stamps: object
    random_state: int
    output: Any
    report: Report


class EarlyPasses:
    """Holds at most one early pass. Call `on_pass` for each pass, then `take` on its owner and `compute` on the others.

    Args:
        compute_pass: Runs a forward pass on this machine, and returns its output and its report.
    """

    def __init__(self, shared: SharedModel, rotation: Rotation, compute_pass: Compute) -> None:
        self._shared = shared
        self._mesh = shared.mesh
        self._gradients = shared.gradients
        self._rotation = rotation
        self._compute_pass = compute_pass
        self._guesser = Guesser(rotation)
        self._early: EarlyPass | None = None
        self._reads_results = Habit(lambda: shared.deliveries.waits)
        """Whether the script waits for another machine's result between two passes."""

    @property
    def are_needed(self) -> bool:
        """Whether the script waits for one machine's forward pass before it gets to another's batch."""
        return self._reads_results.is_seen

    def on_pass(self, owner: int) -> None:
        self._guesser.on_pass(owner)
        self._reads_results.end_stretch()
        self._reads_results.begin_stretch()

    def end_step(self) -> None:
        """Drop a pass that the script has not asked for, because the weights are about to change."""
        self._early = None
        self._guesser.end_step()
        self._reads_results.end_step()

    def compute(self, current: Turn, arguments: Any) -> Generator[Any, Any]:
        """Compute this machine's next forward pass while another computes the `current` one."""
        shared = self._shared
        device = self._mesh.device
        if self._early is not None or not self._reads_results.is_seen:
            return
        with self._gradients.overhead(), using_shards():
            # A loss function is made anew for each batch, and may hold a part of it.
            if current.is_loss or not current.before.shows_all_inputs:
                return
        with self._gradients.overhead():
            passes_left = self._gradients.passes_left - len(shared.open_passes)  # Those include the current one.
            guess = self._guesser.guess(arguments, self._preview, self._mesh.rank, passes_left)
        if guess is None:
            return
        self._gradients.drain()  # A machine keeps the activations of only one pass.
        latest = current.history.latest
        assert latest is not None
        turn = replace(current, owner=self._mesh.rank)
        with torch_preserved(device):
            for skipped in range(guess.distance if latest.has_drawn else 0):  # As the passes before it will do.
                randomness.skip_ahead(device, shared.steps(), self._rotation.taken + skipped)
            random_state = randomness.fingerprint(device)
            try:
                output, report = yield from self._compute_pass(turn, guess.arguments)
            except Exception:  # If the guess was right, the real call raises it again.
                logger.debug("an early forward pass has raised", exc_info=True)
                output = report = None
                self._guesser.on_outcome(was_right=False)
        with using_shards():
            has_effects = not turn.before.is_current if report is None else report.effects
            stamps = self._read_stamps(turn)
        if has_effects:
            self._mesh.on_wrong_step(LATE_EFFECTS.format("forward"), LATE_EFFECTS_FIX, Precaution.NO_SHORTCUTS)
        if report is not None:
            self._early = EarlyPass(turn, guess.arguments, stamps, random_state, output, report)

    def _read_stamps(self, turn: Turn) -> object:
        """Return a value that changes with what a pass reads besides its arguments and its snapshot."""
        trained = list(self._gradients.replicated)
        autocast = torch.get_autocast_dtype(self._mesh.device.type)
        return turn.weight_stamps(), turn.before.other_stamps(), trained, autocast

    def _preview(self, distance: int) -> Any:
        """Return a coming batch: from those that a library has read for this step, or else from the loader."""
        window = self._shared.step_batches
        if not window:
            return self._shared.preview(distance)
        index = self._rotation.taken - 1 + distance
        return window[index] if index < len(window) else None

    def take(self, turn: Turn, arguments: Any) -> tuple[Any, Report] | None:
        """Return the output and the report of the early pass, if computing this one now would give the same."""
        early = self._early
        if early is None:
            return None
        self._early = None
        with self._gradients.overhead(), using_shards():
            is_same = (
                early.turn.history is turn.history  # The module, the signature and autocast are the same.
                and early.turn.before is turn.before
                and early.stamps == self._read_stamps(turn)
                and (not early.report.has_drawn or early.random_state == randomness.fingerprint(self._mesh.device))
                and are_equal(early.arguments, arguments)
            )
        self._guesser.on_outcome(was_right=is_same)
        if not is_same:
            return None
        turn.tensors = early.turn.tensors
        turn.may_queue &= early.turn.may_queue
        return early.output, early.report
