"""The pipe through which a parent reads what its child writes."""

import os

READ_BYTES = 1 << 20
"""No pipe holds more, so one read returns all that has been written."""


class Output:
    """A pipe that never blocks its reader.

    Attributes:
        writer: The descriptor for the child. The parent closes its own copy once the child has started.
        has_ended: Whether a read has found that all writers have closed the pipe.
    """

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()
        self.has_ended = False
        os.set_blocking(self.reader, False)

    def take(self) -> bytes:
        """Return all that was written since the last call."""
        try:
            data = os.read(self.reader, READ_BYTES)
        except BlockingIOError:
            return b""
        self.has_ended = not data
        return data

    def close(self) -> None:
        os.close(self.reader)
