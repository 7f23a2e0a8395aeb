"""`join --devices`: run this command again for each device, and carry out what `JoinedDevices` decides about them.

The command's own process trains nothing, because a machine's process replaces itself at a restart, and may become idle.
"""

import contextlib
import io
import logging
import os
import secrets
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

import msgspec

from paceline.errors import Interrupted, StopRequested
from paceline.launching.processes.interpreter import hash_seed_variables
from paceline.launching.socket_folder import socket_folder
from paceline.monitor.live.terminal_output import MergedErrors
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.joined_devices import JoinedDevices, Restart, SignalAll
from paceline.run.launcher.follower_processes import repeat_command
from paceline.supervisor.child import Child
from paceline.supervisor.lifeline import die_with_parent
from paceline.supervisor.output import Output
from paceline.supervisor.supervisor import Supervisor
from paceline.utils import signals

logger = logging.getLogger(__name__)

VARIABLE = "PACELINE_JOINED_DEVICE"
"""Holds a `DeviceProcess`."""

POLL_S = 0.1


class DeviceProcess(msgspec.Struct, frozen=True):
    """What the process of one device knows about its command.

    Attributes:
        folder: It holds the sockets of the command's processes.
        stdout: A descriptor of the command's standard output. The process's own is discarded until `show_output`.
    """

    device: m.OfferedDevice
    folder: str
    stdout: int

    @classmethod
    def of_this_process(cls) -> DeviceProcess | None:
        """Return None unless `run_devices` has started this process."""
        if VARIABLE not in os.environ:
            return None
        die_with_parent()
        return msgspec.json.decode(os.environ.pop(VARIABLE), type=cls)

    def exit_if_leaving(self) -> None:
        """Exit instead of joining if the command is ending. A process that restarts forgets its signals."""
        with contextlib.suppress(OSError):
            os._exit(int(_leaving_mark(self.folder).readlink().name))

    def show_output(self, is_shown: bool) -> None:
        """Pass on or discard what the script prints. The machines of a worker all print the same."""
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True, write_through=False)
        with open(os.devnull, "wb") as nowhere:
            os.dup2(self.stdout if is_shown else nowhere.fileno(), 1)


def _leaving_mark(folder: str) -> Path:
    """Return the path of a symbolic link whose target is an exit code. A link never appears without its target."""
    return Path(folder, "leaving")


def run_devices(count: int, environment: Mapping[str, str]) -> NoReturn:
    """Supervise a process for each device, and exit with their code.

    Unwinding a script that has called `join` would run its `finally` blocks, which might save an untrained model.
    """
    sys.stdout.flush()
    with socket_folder() as folder:
        code = _Processes(count, environment, folder).run()
    os._exit(code)


class _Processes:
    def __init__(self, count: int, environment: Mapping[str, str], folder: str) -> None:
        join = secrets.token_hex(8)
        stdout = os.dup(1)
        self._specs = [DeviceProcess(m.OfferedDevice(join, index, count), folder, stdout) for index in range(count)]
        self._environment = {**environment, **hash_seed_variables()}
        self._folder = folder
        self._decisions = JoinedDevices(count)
        self._supervisor = Supervisor[int, Child](MergedErrors().show)

    def run(self) -> int:
        events = signals.EventQueue[int]()
        decisions = self._decisions
        with events.listening(signal.SIGINT, signal.SIGINT), events.listening(signal.SIGTERM, signal.SIGTERM):
            for device in range(len(self._specs)):
                self._start(device)
            while decisions.exit_code is None:
                exits = self._supervisor.poll(POLL_S)
                while number := events.get():  # Signals come first, because they explain exits.
                    self._carry_out(decisions.on_signal(number))
                for device, _, code in exits:
                    self._on_exit(device, code)
                self._carry_out(decisions.tick(time.monotonic()))
        return decisions.exit_code

    def _start(self, device: int) -> None:
        spec = self._specs[device]
        environment = self._environment | {VARIABLE: msgspec.json.encode(spec).decode()}
        self._supervisor.add(device, repeat_command(environment, [spec.stdout], Output()))

    def _on_exit(self, device: int, code: int) -> None:
        was_leaving = self._decisions.is_leaving
        commands = self._decisions.on_exit(device, code, time.monotonic())
        if code < 0 and -code != signal.SIGINT and not was_leaving:
            then = "starting it again" if Restart(device) in commands else "check this host's memory, and join again"
            logger.warning("the process of device %d was killed by signal %d; %s", device, -code, then)
        self._carry_out(commands)

    def _carry_out(self, commands: Sequence[Restart | SignalAll]) -> None:
        if self._decisions.is_leaving:
            cause = Interrupted if SignalAll(signal.SIGTERM) in commands else StopRequested
            with contextlib.suppress(OSError):  # The first cause stays.
                _leaving_mark(self._folder).symlink_to(str(cause.exit_code))
        for command in commands:
            match command:
                case Restart(device):
                    self._start(device)
                case SignalAll(number):
                    self._supervisor.send_signal(number)
