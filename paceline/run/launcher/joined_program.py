"""Join a run from the training process of its command."""

import atexit
import functools
import gc
import os
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from paceline.client.interrupts import Interrupts
from paceline.client.reconnection import RestartRequired
from paceline.errors import (
    CheckFailed,
    Interrupted,
    PacelineError,
    SaveError,
    ScriptError,
    StopRequested,
    Suspended,
    TrainError,
)
from paceline.launching.machine_options import MachineOptions
from paceline.launching.processes.interpreter import FOLLOWER
from paceline.launching.program import preparation
from paceline.launching.program.channel import Channel
from paceline.launching.program.files import file_calls
from paceline.launching.program.files.supervised import cannot_keep
from paceline.model.out_of_memory import is_out_of_memory
from paceline.run.launcher.joined_worker import begin
from paceline.run.launcher.script_restart import RestartableJoin
from paceline.train import rng_state
from paceline.train.worker import Joined

STOPPED = "training was stopped before its end"


@functools.cache
def join_program() -> Joined:
    """Return this process's one worker. Joining leaves the program's random numbers as they would be without it."""
    channel = Channel.of_this_process()
    assert channel is not None
    if channel.assignment.place is not None:
        raise ScriptError("the program joins paceline itself, although the run has --ddp", "run it without --ddp")
    if FOLLOWER not in os.environ:
        channel.claim()
    preparation.until_joined.close()
    # Python's exit begins with a full collection, which takes a second and finds little, because the modules are still
    # alive. This skips only that one. The later ones, which close the files that the program has left open, still run.
    atexit.register(gc.disable)
    if file_calls.current is not None:
        file_calls.current.on_joining()
    random_states = rng_state.states()
    print_error = sys.excepthook
    joining = _ProgramJoin(channel)
    worker = begin(
        joining.joined, on_exit_error=joining.exit_with, interrupts=joining.interrupts, is_harmless=joining.is_harmless
    )
    joining.worker = worker
    if file_calls.current is not None:
        _connect_files(worker, file_calls.current)
    # The supervisor prints paceline's errors, and sets the exit code.
    sys.excepthook = functools.partial(_on_uncaught_error, joining, print_error)
    rng_state.restore(random_states)
    return worker


def _on_uncaught_error(joining: _ProgramJoin, print_error: Callable[..., object], *arguments: Any) -> None:
    """Print the error. If the program may be refusing its run's files, end like a killed copy, which starts again."""
    print_error(*arguments)
    error = arguments[1]
    is_own = isinstance(error, Exception) and not isinstance(error, PacelineError) and not is_out_of_memory(error)
    if is_own and joining.may_start_again and file_calls.current is not None and file_calls.current.give_up_start():
        sys.stdout.flush()
        os._exit(1)


def _connect_files(worker: Joined, files: file_calls.FileCalls) -> None:
    """Tell the program's files when it trains, and when it must no longer save a model."""
    context = worker._context  # noqa: SLF001
    state = context.state

    def begin_training(*_: object) -> None:
        files.on_loop()
        if state.is_replaying:
            return
        try:
            files.begin_training(continues=state.replay.position is not None)
        except OSError as error:
            raise SaveError(f"cannot put the program's files back: {error}", "free some space, and resume") from None

    def raise_if_stopped() -> None:
        """A script can catch the error that ends it, or save in a `finally` block."""
        context.in_flight.raise_if_cut_short()
        error = context.client.error
        if isinstance(error, Suspended | Interrupted) and error.__traceback__ is not None:
            raise error

    state.components.files = files
    state.on_training = begin_training
    worker._stepper.observers.append(begin_training)  # noqa: SLF001  # A loop may have no loader that paceline sees.
    files.before_saving_model = raise_if_stopped


class _ProgramJoin(RestartableJoin):
    """Tells the supervisor how the process ends, unless it restarts."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.interrupts = Interrupts()
        self.worker: Joined | None = None
        given = channel.assignment
        options = channel.assignment.options
        machine = MachineOptions.parse(options.get("memory"), options.get("stage_folder", ""))
        rank = -1
        if given.job["machines"] > 1:
            machine = MachineOptions(machine.memory_bytes, machine.stage_folder, is_writer=given.is_writer)
        else:
            rank = given.index if given.is_local else options.get("rank", -1)
        mirror = "" if given.index else options.get("mirror", "")
        super().__init__(given.invitation, rank, {}, machine, mirror, preparation.origin, is_quiet=given.is_local)
        self.restart_at_exit()

    @property
    def may_start_again(self) -> bool:
        """Whether the run has not failed, and would wait for a new copy in place of this one."""
        group = self.joined.group
        has_failed = group is not None and group.failure.error is not None
        return not has_failed and self.joined.slot.spec.to_job().when_lost == "restart"

    def is_harmless(self, error: BaseException) -> bool:
        """Return whether this is a further worker's own error after training. Machines ask their leader instead."""
        return self.joined.group is None and self._channel.is_dispensable and not isinstance(error, PacelineError)

    def restart_after(self, error: BaseException | None) -> None:
        group = self.joined.group
        if group is not None and isinstance(group.failure.error, CheckFailed) and file_calls.current is not None:
            file_calls.current.on_failed_check()
        if not self.interrupts.was_received:
            super().restart_after(error)
        if self._channel.trainer != os.getpid():
            return
        if error is not None and is_out_of_memory(error) and group is not None:
            error = group.failure.error or error  # The run's version says what to change.
        if isinstance(error, PacelineError):
            self._channel.report_end(error)
        elif isinstance(error, KeyboardInterrupt) or self.interrupts.was_received:
            self._channel.report_end(StopRequested(f"{STOPPED} by Ctrl-C"))
        elif error is None and self.worker is not None and self.worker._is_cut_short:  # noqa: SLF001
            self._channel.report_end(StopRequested(STOPPED))
        else:
            self._channel.report_end(None if error is None else TrainError(f"{type(error).__name__}: {error}"))

    def _restart(self, error: RestartRequired, wait_s: float) -> NoReturn:
        self._channel.withdraw_end()
        if file_calls.current is not None:
            try:
                file_calls.current.before_restart()
            except OSError as problem:
                self._channel.report_end(cannot_keep(problem))
                os._exit(SaveError.exit_code)
        super()._restart(error, wait_s)

    def exit_with(self, error: PacelineError) -> None:
        self.restart_after(error)
        os._exit(error.exit_code)
