"""Let the leader of a range of `machines` write a checkpoint by itself, after another machine was lost.

A lost machine leaves the leader waiting in the middle of a step, where no checkpoint can be taken. But the weights and
the optimizer state only change at the step's end. So the leader copies the rest, which is small, at the start of each
step. That copy and its weights then make a checkpoint, from which the run repeats only that step.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from paceline.errors import DataError, ModelError, SaveError
from paceline.machines.exchange.stage_files import ModelMark, StageFiles
from paceline.machines.exchange.worker import MachinesExchange
from paceline.model.serialization.state_dicts import EncodedState
from paceline.protocol import messages as m
from paceline.split.loop.client import SplitClient

logger = logging.getLogger(__name__)

FREE_S = 2.0
MAX_SHARE = 0.02
"""The copies may take `FREE_S` of processor time, and this share of the training time. Further steps get none."""

MOVES_RUN = (m.Announce, m.ReturnBatches, m.LeaveEpoch, m.Stop, m.EndPhase, m.Finished)
"""After these messages, the coordinator would write another position into the checkpoint's manifest."""

OUTSIDE_STEP = "it was between two steps, as when it evaluates or saves"
TOO_SLOW = "copying the script's state at every step would slow training down"
STATE_USED = "the script has used the optimizer's state in this step"
WEIGHTS_CHANGED = "the weights have already changed in this step"
NO_STAGES = "the machines do not step the model themselves"


@dataclass(frozen=True)
class StepStart:
    """The worker state from before a step's first batch, and the model at that moment."""

    state: EncodedState
    model: ModelMark
    files: StageFiles


class StepStarts:
    """Keeps the start of the current step for as long as it is valid. All machines construct it.

    Args:
        offer: Hands a checkpoint's worker state and stage file to the run. It is called under the event loop's lock.
    """

    def __init__(self, client: SplitClient, offer: Callable[[EncodedState, m.CheckpointSaved], None]) -> None:
        self._client = client
        self._offer = offer
        self._current: StepStart | None = None
        self._reason = OUTSIDE_STEP
        """Why there is no `_current`."""
        self._began_s = time.monotonic()
        self._spent_s = 0.0
        self._has_time = True
        """Whether the next step may get a copy. The leader decides, because a `state_dict` may need all machines."""
        client.before_send = self._before_send
        client.commands.share("the start of a step", self._decide, self._follow)

    def attach(self, exchange: MachinesExchange) -> None:
        """Take the exchange of a training phase."""
        self._exchange = exchange
        exchange.on_state_access = self._on_state_access

    # The script's thread ----------------------------------------------------------------------------------------------

    def copy(self, state_dict: Callable[[], Any]) -> StepStart | None:
        """Return the start of a step on the leader, if it could save it. All machines call this between two steps."""
        files = self._exchange.stage_files
        obstacle = NO_STAGES if files is None else files.obstacle_to_saving_alone()
        obstacle = obstacle or ("" if self._has_time else TOO_SLOW)
        self._drop(obstacle or OUTSIDE_STEP)
        if obstacle or files is None:
            return None
        began_s = time.thread_time()
        try:
            state = state_dict()
            if not self._client.mesh.is_leader:
                return None
            if self._exchange.is_state_open:
                self._drop(STATE_USED)
                return None
            return StepStart(EncodedState(state, "state"), files.mark(), files)
        except (DataError, ModelError, SaveError) as error:  # An ordinary checkpoint reports these.
            self._drop(error.what)
            return None
        finally:
            self._spent_s += time.thread_time() - began_s

    def keep(self, start: StepStart) -> None:
        """Let a result of `copy` count, because its step has got a batch."""
        self._current = start

    def _before_send(self, message: m.Message) -> None:
        if self._current is not None and isinstance(message, MOVES_RUN):
            self._drop(OUTSIDE_STEP)

    def _on_state_access(self) -> None:
        if self._current is not None:
            self._drop(STATE_USED)

    def _drop(self, reason: str) -> None:
        self._reason = reason
        self._current = None

    def _decide(self) -> bool:
        self._has_time = self._spent_s <= FREE_S + MAX_SHARE * (time.monotonic() - self._began_s)
        return self._has_time

    def _follow(self, has_time: bool) -> None:
        self._has_time = has_time

    # Saving -----------------------------------------------------------------------------------------------------------

    def save_alone(self, number: int) -> None:
        """Start to write checkpoint `number` in a thread, because the script's thread waits for the lost machine."""
        threading.Thread(target=self._save, args=(number,), name="paceline-save-alone", daemon=True).start()

    def _save(self, number: int) -> None:
        start = self._current
        if start is None or not start.files.is_unchanged(start.model):
            self._refuse(number, self._reason if start is None else WEIGHTS_CHANGED)
            return
        logger.info("saving a checkpoint without the lost machine")
        try:
            part = start.files.save_alone(number, start.model)
        except SaveError as error:
            self._refuse(number, error.what)
            return
        # Under the lock, no report of a step can reach the coordinator between the last check and the offer.
        self._client.call(self._offer_if_valid, start, m.CheckpointSaved(number, (part,)))

    def _offer_if_valid(self, start: StepStart, stages: m.CheckpointSaved) -> None:
        if self._current is start and start.files.is_unchanged(start.model):
            self._offer(start.state, stages)
        else:
            self._refuse(stages.number, WEIGHTS_CHANGED)

    def _refuse(self, number: int, reason: str) -> None:
        self._client.send(m.CannotSaveAlone(number, reason))
