"""Hand a worker's share of a checkpoint from the training loop, which captures it, to the thread that writes it."""

from paceline.protocol import messages as m


class CaptureSlot[Capture]:
    """Holds the newest complete capture for the checkpoint that is `due`.

    While a checkpoint is due, the training loop builds a capture at each batch, and then calls `offer`. The command to
    save can arrive at any time, also while the loop builds another capture. The loop may read `due` freely, but the
    methods must not run concurrently.
    """

    def __init__(self) -> None:
        self.due: m.CheckpointDue | None = None
        self._capture: Capture | None = None

    def on_due(self, message: m.CheckpointDue) -> None:
        """Record that a checkpoint is due, or with a negative number that it no longer is."""
        self.due = message if message.number >= 0 else None

    def offer(self, number: int, capture: Capture) -> bool:
        """Keep a capture for checkpoint `number`, and return whether to report it with `StateCaptured`.

        The capture is dropped if the command to save has taken an earlier one while the loop was building it.
        """
        if self.due is None or self.due.number != number:
            return False
        self._capture = capture
        return True

    def take(self) -> Capture | None:
        """Handle `SaveCheckpoint`, and return the capture to write, if there is one."""
        capture = self._capture
        self.reset()
        return capture

    def drop_capture(self) -> None:
        """Forget a capture of an earlier training phase. The checkpoint stays due."""
        self._capture = None

    def reset(self) -> None:
        """Forget the checkpoint, as when the worker's connection is replaced."""
        self.due = self._capture = None
