"""How the leader of `machines` reports its steps, and when it waits for the coordinator's receipt.

The coordinator has no other worker to consider, so it accepts every step. The leader needs the receipt only where news
must arrive at a fixed step: a checkpoint, or the stop that the script has asked for.
"""

from dataclasses import dataclass, field

from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Await, Coroutine, Send, WorkerProtocol

MAX_UNCONFIRMED = 256
"""A leader that has lost its server pauses after this many steps."""


@dataclass(slots=True)
class StepReports:
    """Call `on_release` with each `Release` that arrives outside `report`, starting with the one that admits.

    Attributes:
        runs_ahead: Whether the leader may step without a receipt. One that holds a lease may not, because the
            coordinator would assign its batches again after a timeout.
        saves_every: The number of updates after which a checkpoint is due, or 0.
        versions: Each optimizer's updates, including the unconfirmed ones.
        has_captured: Whether the worker has captured a checkpoint since its last step. The caller sets it.
        is_stopped: Whether a receipt has ended training.
    """

    protocol: WorkerProtocol
    runs_ahead: bool = False
    saves_every: int = 0
    versions: list[int] = field(default_factory=list)
    has_captured: bool = False
    is_stopped: bool = False
    _unconfirmed: int = 0
    _updates: int = 0

    def report(
        self, optimizer_index: int, step: int, weight: float, grants: tuple[int, ...], examples: float | None = None
    ) -> Coroutine[None]:
        """Report a step, and return once the optimizer may make it. A step without weight is no update."""
        version = self.versions[optimizer_index]
        is_update = weight > 0
        yield Send(
            m.Announce(
                step, version, weight, grants, (), pushed=is_update, optimizer_index=optimizer_index, examples=examples
            )
        )
        self._unconfirmed += 1
        self._updates += is_update
        is_saved = self.has_captured or (self.saves_every and self._updates % self.saves_every == 0)
        needs_receipt = is_saved or self.protocol.has_asked_to_stop or not is_update or not self.runs_ahead
        # After a capture, even a stopped leader waits. It would otherwise capture again, over the files being saved.
        must_wait = self.has_captured
        self.has_captured = False
        while (receipt := self.protocol.poll((m.Release,))) is not None:
            self.on_release(receipt)
        while self._unconfirmed > (0 if needs_receipt else MAX_UNCONFIRMED) and (must_wait or not self.is_stopped):
            self.on_release((yield Await((m.Release,))))
        self.versions[optimizer_index] += is_update

    def on_release(self, release: m.Release) -> None:
        """Take the run's versions on admission, or count a receipt."""
        if release.step < 0:
            self.versions = list(release.versions)
            self._unconfirmed = 0
        else:
            self._unconfirmed -= 1
            self.is_stopped |= release.stop
