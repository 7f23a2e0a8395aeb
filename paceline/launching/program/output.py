"""Carry a copy's output to its supervisor and its log, so that a full disk cannot make the program's `print` fail."""

import os
import select
import threading
from collections.abc import Collection, Mapping
from pathlib import Path

from paceline.launching.project.variables import is_secret
from paceline.store.events.best_effort_file import best_effort
from paceline.supervisor.output import Output

HIDDEN = b"***"

MIN_HIDDEN_BYTES = 6
"""A shorter secret would also match ordinary output."""


def secret_values(named: Collection[str], environment: Mapping[str, str]) -> list[bytes]:
    """Return the values of the secrets among the variables of `--env`, longest first."""
    values = {os.fsencode(environment[name]) for name in named if is_secret(name, environment.get(name, ""))}
    return sorted((value for value in values if len(value) >= MIN_HIDDEN_BYTES), key=len, reverse=True)


class ProgramOutput(Output):
    """A pipe that a thread empties until all of its writers have closed it.

    Args:
        secrets: These are replaced, even if the program prints them itself.
    """

    def __init__(self, log: Path, secrets: Collection[bytes] = ()) -> None:
        super().__init__()
        self._log = log
        self._secrets = secrets
        self._lock = threading.Lock()
        self._held = b""
        """The end of the output, while it may be the beginning of a secret."""
        self._untaken = bytearray()
        self._write_log(b"")
        threading.Thread(target=self._carry, name="paceline-output", daemon=True).start()

    def take(self) -> bytes:
        """Return all that the program has written since the last call."""
        with self._lock:
            self._read()
            self._read()  # Only a second read shows that the pipe has ended.
            data = bytes(self._untaken)
            self._untaken.clear()
        return data

    def close(self) -> None:
        """Leave the pipe to the thread, because what the program has left in the background may still print."""

    def _carry(self) -> None:
        poller = select.poll()
        poller.register(self.reader, select.POLLIN)
        while not self.has_ended:
            poller.poll(1000)
            with self._lock:
                self._read()
        os.close(self.reader)

    def _read(self) -> None:
        if self.has_ended:
            return
        if data := self._without_secrets(self._held + super().take()):
            self._untaken += data
            self._write_log(data)

    def _without_secrets(self, data: bytes) -> bytes:
        for secret in self._secrets:
            data = data.replace(secret, HIDDEN)
        beginnings = (secret[:length] for secret in self._secrets for length in range(1, len(secret)))
        self._held = b"" if self.has_ended else max(filter(data.endswith, beginnings), key=len, default=b"")
        return data.removesuffix(self._held)

    def _write_log(self, data: bytes) -> None:
        with best_effort(self._log.parent.parent), self._log.open("ab") as file:
            file.write(data)
