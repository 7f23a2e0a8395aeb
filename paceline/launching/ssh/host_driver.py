"""Serve one host for the life of the run: carry its connections, dial it again, and restart its join."""

import contextlib
import functools
import logging
import math
import os
import re
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

import msgspec

from paceline.errors import AddressError, Interrupted, PacelineError, StopRequested, Suspended, WorkerLost
from paceline.launching.project.rules import printable
from paceline.launching.ssh import failures, questions
from paceline.launching.ssh.advice import Advice
from paceline.launching.ssh.environment import SharedEnvironment
from paceline.launching.ssh.login import Login
from paceline.launching.ssh.messages import Attach, End, Join, JoinState, Output
from paceline.launching.ssh.preparation import PreparedHost
from paceline.launching.ssh.route import FIRST_DELAY_S, MAX_DELAY_S
from paceline.launching.ssh.tunnel import Dropped, Tunnel
from paceline.monitor.live.terminal_output import Screen
from paceline.protocol.lifecycle.joined_devices import MAX_RESTARTS, RESTART_WINDOW_S
from paceline.utils.log import PREFIX

logger = logging.getLogger(__name__)

FIRST_SILENCE_S = 30.0
"""A new agent first tries the direct link, and may have to clean up after an earlier one."""

REFUSED_DELAY_S = 120.0
"""The longest pause between logins that the host itself rejects. Frequent ones would get this address banned."""

RESTART_S = 3.0
"""The pause before a join starts again. It doubles each time. Meanwhile, the run may turn out to have ended."""

END_S = 6.0
"""How long the agent may take to end its join."""

SHOWN_LINES = 30
FRAME = re.compile(r'File ".*", line \d+')

SHOWN_DIAGNOSTICS = tuple(PREFIX + text for text in ("this machine has", "fetching the project", "kept ", "received "))
"""A join's other diagnostics repeat what the first machine shows."""

ORDERLY_CODES = (Suspended.exit_code, Interrupted.exit_code, StopRequested.exit_code)


class HostDriver:
    """Works in a thread of its own. Call `start`, and finally `finish` and `wait`.

    Args:
        connect: Opens a connection to the run.
        log: The file for the host's output.

    Attributes:
        is_wanted: Whether the run still takes machines. The launcher keeps it up to date.
        has_trained: Whether training has begun. The launcher sets it too.
        error: Why the host's first start has failed, which ends the run.
    """

    def __init__(
        self,
        host: PreparedHost,
        attach: Attach,
        environment: SharedEnvironment,
        advice: Advice,
        connect: Callable[[], socket.socket],
        log: Path,
    ) -> None:
        self.is_wanted = True
        self.has_trained = False
        self.error: PacelineError | None = None
        self._prepared = host
        self._host = host.route.host
        self._attach = attach
        self._environment = environment
        self._advice = advice
        self._connect = connect
        self.log = log
        self._output_bytes = 0
        self._screen = Screen()
        self._lines = deque[str](maxlen=SHOWN_LINES)
        self._state = JoinState()
        self._has_joined = False
        self._has_answered = False
        self._has_asked = False
        self._is_lost = False
        self._was_cut = False
        """Whether a session has dropped since the latest join was started."""
        self._failure: PacelineError | None = None
        """How the join has ended, until the user has been told."""
        self._join_at_s = math.inf
        self._restarted_s: list[float] = []
        self._has_given_up = False
        self._is_finishing = host.route.is_cancelled
        self._end_at_s = math.inf

    def start(self) -> None:
        """Take over the first login."""
        self._thread = threading.Thread(target=self._run, name="paceline-ssh", daemon=True)
        self._thread.start()

    def finish(self, grace_s: float) -> None:
        """End the host's processes. A program that has joined gets `grace_s` to end by itself."""
        self._end_at_s = time.monotonic() + grace_s
        self._is_finishing.set()

    def wait(self) -> None:
        self._thread.join(max(0.0, self._end_at_s - time.monotonic()) + 2 * END_S)

    @property
    def has_traceback(self) -> bool:
        """Whether its latest output is that of an exception."""
        return any(map(FRAME.search, list(self._lines)))

    def advice(self, error: str = "", is_blamed: bool = True) -> str:
        """Return the fix for a failure that may come from something that this host lacks, and otherwise "".

        Args:
            error: The run's own message.
            is_blamed: Whether that names this host. Otherwise the machines have only found that they differ.
        """
        lines = [*list(self._lines), error]
        fix = self._advice.for_failure(lines)
        if is_blamed:
            fix = fix or self._environment.advice("\n".join(lines))
        return fix or ("" if self.has_trained and is_blamed else self._advice.guess())

    # Sessions ---------------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        login: Login | None = self._prepared.login
        while login is not None:
            with contextlib.closing(login):
                try:
                    self._serve(login)
                    return
                except Dropped as dropped:
                    self._write_log(f"{login.printed}\n{PREFIX}the ssh session has ended: {dropped}\n".encode())
                    if self._is_finishing.is_set():
                        return
                    if not self._has_answered and not isinstance(error := login.error(), AddressError):
                        self.error = error
                        return
                    self._on_dropped(dropped)
            login = self._redial()

    def _serve(self, login: Login) -> None:
        """Use one session until the host has nothing more to do. Raises Dropped."""
        attach = msgspec.structs.replace(self._attach, output_bytes=self._output_bytes)
        login.send(msgspec.json.encode(attach) + b"\n")
        descriptor = login.sock.fileno()
        connect_question = functools.partial(questions.connect, self._environment)
        silence_s = max(FIRST_SILENCE_S, attach.silence_s)
        tunnel = Tunnel(os.dup(descriptor), os.dup(descriptor), silence_s, self._connect, connect_question)
        with contextlib.closing(tunnel):
            while not self._is_done:
                for message in tunnel.poll():
                    tunnel.silence_s = attach.silence_s
                    if isinstance(message, Output):
                        self._on_output(message)
                    elif isinstance(message, JoinState):
                        self._on_state(message)
                if self.is_wanted and not self._is_finishing.is_set() and time.monotonic() >= self._join_at_s:
                    self._join(tunnel)
            if self._state.is_running:  # A program that has failed may be slow to exit.
                self._show_traceback()
            tunnel.send(End())
            deadline_s = time.monotonic() + END_S
            with contextlib.suppress(Dropped):  # The agent closes the session by exiting.
                while time.monotonic() < deadline_s:
                    tunnel.poll()

    @property
    def _is_done(self) -> bool:
        if self._has_given_up:
            return True
        is_busy = self._state.is_running and self._state.has_joined and time.monotonic() < self._end_at_s
        return self._is_finishing.is_set() and not is_busy

    def _on_dropped(self, dropped: Dropped) -> None:
        if not self._is_lost:
            logger.warning("the ssh connection to %s has dropped (%s); dialling again", self._host.text, dropped)
        self._is_lost = True
        self._was_cut = True
        self._prepared.route.has_dropped = True

    def _redial(self) -> Login | None:
        """Dial until the host answers. Return None once the run has ended, or cannot begin without this host."""
        deadline_s = time.monotonic() + max(self._attach.reconnect_s, FIRST_SILENCE_S)
        delay_s = FIRST_DELAY_S
        explained = set()
        while not self._is_finishing.wait(delay_s):
            try:
                return self._prepared.log_in_again()
            except (PacelineError, OSError) as error:
                if isinstance(error, PacelineError) and not self.has_trained and time.monotonic() > deadline_s:
                    self.error = error
                    break
                if type(error) not in explained and not self._is_finishing.is_set():
                    explained.add(type(error))
                    logger.warning("%s. The run keeps trying in the background", error)
                delay_s = min(2 * delay_s, MAX_DELAY_S if isinstance(error, AddressError) else REFUSED_DELAY_S)
        return None

    # The join ---------------------------------------------------------------------------------------------------------

    def _on_state(self, state: JoinState) -> None:
        if self._is_lost:
            logger.info("reconnected to %s", self._host.text)
        self._is_lost = False
        self._has_answered = True
        self._has_joined = self._has_joined or state.has_joined
        earlier = self._state
        self._state = state
        if not state.starts and self._has_asked and not earlier.has_joined:
            what = f"on {self._host.text}: paceline has ended before its program had joined"
            self._restart_after(WorkerLost(what, f"see {self.log}"))
        elif not state.starts:  # The agent is new, perhaps because the host has rebooted.
            self._join_at_s = -math.inf
        elif state.exit_code is None:
            self._join_at_s = math.inf
        elif state.exit_code and state != earlier:
            self._on_failure(state.exit_code)
        elif state.exit_code:  # The last session may have lost the request to start again.
            self._join_at_s = min(self._join_at_s, time.monotonic() + RESTART_S)

    def _on_failure(self, exit_code: int) -> None:
        self._lines.extend(self._screen.end())
        error = failures.join_error(self._host, exit_code, self._lines, self.log)
        has_left = exit_code < 0 or exit_code in ORDERLY_CODES
        if not has_left and (self.has_trained or not self._was_cut):
            self._show_traceback()
        if not has_left and self.has_trained and self.is_wanted and (advice := self.advice()):
            logger.warning("%s has failed; %s", self._host.text, advice)
        # An outage breaks a join's first questions, and its program's downloads.
        if self.has_trained or self._was_cut or (self._has_joined and has_left):
            self._restart_after(error)
        else:
            self._give_up(error)

    def _give_up(self, error: PacelineError) -> None:
        """Leave the host out. Before training has begun, that ends the run."""
        self._has_given_up = True
        if self.has_trained:
            logger.warning("%s. That host keeps failing, so it is not started again", error)
        else:
            self.error = error

    def _restart_after(self, error: PacelineError) -> None:
        now_s = time.monotonic()
        self._restarted_s = [each for each in self._restarted_s if now_s - each < RESTART_WINDOW_S]
        self._failure = error
        self._join_at_s = now_s + RESTART_S * 2 ** len(self._restarted_s)

    def _join(self, tunnel: Tunnel) -> None:
        self._join_at_s = math.inf
        failure = self._failure
        self._failure = None
        if failure is not None and len(self._restarted_s) >= MAX_RESTARTS:
            self._give_up(failure)
            return
        if failure is not None:
            self._restarted_s.append(time.monotonic())
            logger.warning("%s; starting it again (%d of %d)", failure.what, len(self._restarted_s), MAX_RESTARTS)
        self._lines.clear()
        self._has_asked = True
        self._was_cut = False
        tunnel.send(Join())

    # Output -----------------------------------------------------------------------------------------------------------

    def _on_output(self, output: Output) -> None:
        self._output_bytes = output.position + len(output.data)
        self._write_log(output.data)
        for line in self._screen.feed(output.data):
            self._lines.append(line)
            if line.startswith(SHOWN_DIAGNOSTICS):
                logger.info("%s: %s", self._host.text, printable(line.removeprefix(PREFIX)))

    def _show_traceback(self) -> None:
        """Show the end of the program's own output, if it has a traceback or the join's error refers to it."""
        lines = [line for line in self._lines if line.strip() and not line.startswith((PREFIX, "error: ", "  fix: "))]
        is_referred_to = any(line.startswith("  fix: ") and "output" in line for line in self._lines)
        if lines and (self.has_traceback or is_referred_to):
            logger.warning("the last output of %s follows", self._host.text)
            for line in lines:  # Each line names its host, because other hosts' lines may come in between.
                logger.warning("%s: %s", self._host.text, printable(line))

    def _write_log(self, data: bytes) -> None:
        with contextlib.suppress(OSError), self.log.open("ab") as file:  # A full disk must not cut the host off.
            file.write(data)
