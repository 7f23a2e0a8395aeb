"""Start the copies of a program on this host, and carry out what `JoinedDevices` decides about them."""

import contextlib
import logging
import os
import secrets
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import psutil

from paceline import job as jobs
from paceline.config.cpu_count import cores
from paceline.errors import Interrupted, NoPlace, PacelineError, ScriptError, StopRequested, TrainError
from paceline.launching.processes.interpreter import THREADS, hash_seed_variables, path_variables
from paceline.launching.program import channel, command, host_gpus, standby
from paceline.launching.program.channel import Assignment, Channel
from paceline.launching.program.files import hiding
from paceline.launching.program.files.supervised import ProgramFiles
from paceline.launching.program.output import ProgramOutput, secret_values
from paceline.links.emulation import namespaces
from paceline.protocol.lifecycle.joined_devices import JoinedDevices, Restart, SignalAll
from paceline.supervisor.child import Subprocess
from paceline.supervisor.descendants import descendants_of, is_running, signal_all
from paceline.supervisor.supervisor import Supervisor
from paceline.utils import advice

logger = logging.getLogger(__name__)

SITE = Path(__file__).absolute().with_name("site")
GPUS = host_gpus.VISIBLE


class Copy(Subprocess):
    """One execution of the command, in a process group of its own. Its output is also appended to the file `log`."""

    def __init__(self, words: Sequence[str], environment: dict[str, str], link: Channel, log: Path) -> None:
        self.channel = link
        self.log = log
        output = ProgramOutput(log, secret_values(link.assignment.job.get("env", ()), environment))
        try:
            super().__init__(words, environment | {channel.FOLDER: str(link.folder)}, output=output, signals_group=True)
        except OSError as error:
            raise ScriptError(f"cannot start {words[0]}: {error}", "check that it runs without paceline") from None

    def send_signal(self, number: int) -> None:
        """Signal the command's process group. What a command that has ended has left in the background stays."""
        if self._process.returncode is None:
            # torchrun's children have their own process groups. After their parent's death, they could not be found.
            others = descendants_of(self.pid) if number == signal.SIGKILL else []
            super().send_signal(number)
            signal_all(others, number)


class JoiningCopy(Copy):
    """A copy that joins its run from a training process. That is the command itself, or one of its descendants."""

    _trainer: psutil.Process | None = None

    def poll(self) -> int | None:
        """Return the exit code once the training process has ended too. It is negative if that process was killed."""
        if self.channel.refusal is not None:
            self.send_signal(signal.SIGKILL)
        code = super().poll()
        if self._running_trainer() is not None or code is None:
            return None
        if error := self.channel.refusal or self.channel.error:
            return error.exit_code
        if self.channel.trainer is None or self.channel.has_reported_end:
            return 128 - code if code < 0 else code
        return -signal.SIGKILL if code and self.channel.trainer != self.pid else code

    @property
    def has_ended_unexplained(self) -> bool:
        """Whether the program has ended by itself, and not with one of paceline's errors."""
        was_killed = (self._process.returncode or 0) < 0
        return not (was_killed or self.channel.refusal or self.channel.error)

    def send_signal(self, number: int) -> None:
        """Signal the training process alone if there is one, because its parent would kill it before it has saved."""
        trainer = self._running_trainer()
        if trainer is None or number == signal.SIGKILL:
            super().send_signal(number)
        if trainer is not None:
            signal_all([trainer], number)

    def _running_trainer(self) -> psutil.Process | None:
        if self._trainer is None and (pid := self.channel.trainer) is not None:
            with contextlib.suppress(psutil.Error):
                self._trainer = psutil.Process(pid)
        return self._trainer if self._trainer is not None and is_running(self._trainer) else None


class Copies:
    """Runs the job's command `count` times. Call `poll` while `is_running`, and finally `close`.

    The first copy starts alone, and the others once it has reached paceline. So a program that never does that runs
    only once, and the others find its downloads and caches. Meanwhile, copies of a script wait on standby.

    Args:
        folder: A private folder, which this process keeps locked.
        logs: The folder for the copies' output.
        show: Gets a copy's index and its new output. Empty output marks its end.
        host_of: Returns the network namespace of a copy, if it has one.
        run: The run's folder, if the copies work where the run was started.

    Attributes:
        error: Why the first copy that did not finish has ended.
    """

    def __init__(
        self,
        assignment: Assignment,
        count: int,
        folder: Path,
        logs: Path,
        show: Callable[[int, bytes], object],
        host_of: Callable[[int], str] = lambda _: "",
        run: Path | None = None,
    ) -> None:
        self.error: PacelineError | None = None
        self._assignment = assignment
        self._count = count
        self._job = jobs.job(**assignment.job)
        self._folder = folder
        self._logs = logs
        self._host_of = host_of
        self._decisions = JoinedDevices(count)
        self._supervisor = Supervisor[int, JoiningCopy](show)
        self._on_standby: dict[int, JoiningCopy] = {}
        self._unstarted = list(range(1, count))
        self._signal = 0
        self._script = standby.script_of(command.resolve(self._job.command))
        command.warn_of_other_python(self._job.command)
        self._files: ProgramFiles | None = None
        if self._job.patch_torch and assignment.check is None:  # A check has its own sandbox.
            ignored = [assignment.options.get(name, "") for name in ("stage_folder", "mirror")]
            self._files = ProgramFiles(self._job, folder, run, assignment.is_local or run is None, ignored)
        self._start(0)

    @property
    def is_running(self) -> bool:
        return bool(self._supervisor.running)

    @property
    def have_all_joined(self) -> bool:
        """Whether every running copy has a training process, which hears of the run's end by itself."""
        return all(each.channel.trainer for each in self._supervisor.running.values())

    def poll(self, may_start: bool = True) -> None:
        """Show new output, and handle exits. Copies are started or replaced only if they `may_start`."""
        copies = list(self._supervisor.running.values())
        exits = self._supervisor.poll()
        advice.has_worker = advice.has_worker and not any(each.channel.is_unmodified for each in copies)
        for index, copy, code in exits:
            self._on_exit(index, copy, code, may_start)
        if self._unstarted and may_start and self.is_running and not self._signal:
            self._start_others()
        self._carry_out(self._decisions.tick(time.monotonic()))

    def send_signal(self, number: int) -> None:
        self._signal = self._signal or number
        self._carry_out(self._decisions.on_signal(number))

    def close(self) -> None:
        self._supervisor.close()
        while self._on_standby:
            self._on_standby.popitem()[1].kill()
        if self._files is not None:
            self._files.close()

    def _on_exit(self, index: int, copy: JoiningCopy, code: int, may_start: bool) -> None:
        if code and self._assignment.is_local and copy.channel.is_dispensable and not self._signal:
            logger.warning("copy %d of the program has failed after training; see %s", index, copy.log)
            self._carry_out(self._decisions.on_exit(index, 0, time.monotonic()))
            return
        if self._assignment.is_local and index and isinstance(copy.channel.error, NoPlace):  # It has stayed spare.
            self._carry_out(self._decisions.on_exit(index, 0, time.monotonic()))
            return
        is_wanted = may_start and not self._signal
        if is_wanted and copy.has_ended_unexplained and hiding.hide_after_failure(copy.channel.folder):
            logger.warning(
                "the program has failed, perhaps because its output exists; starting it again with that hidden"
            )
            self._start_again(index)
            return
        commands = self._decisions.on_exit(index, code, time.monotonic())
        if Restart(index) in commands and may_start and self._job.when_lost == "restart":
            logger.warning("the program's training process was killed, perhaps for lack of memory; starting it again")
            self._start_again(index)
        else:
            self.error = self.error or self._error_of(copy, code, is_shown=not index)
            self._carry_out(commands)

    def _start_again(self, index: int) -> None:
        try:
            self._start(index)
        except PacelineError as error:  # Its first lines would do harm.
            self.error = self.error or error
            self.send_signal(signal.SIGINT)

    def _error_of(self, copy: Copy, code: int, is_shown: bool) -> PacelineError | None:
        error = copy.channel.refusal or copy.channel.error
        where = "see its output above" if is_shown or not self._assignment.is_local else f"see {copy.log}"
        name = f"`{command.shown(self._job.command)}`"
        if error is not None:
            error.fix = error.fix or (where if type(error) is TrainError else "")
        elif code and self._signal == signal.SIGINT:
            error = StopRequested("Ctrl-C has ended the program")
        elif code and self._signal:
            error = Interrupted("SIGTERM has ended the program")
        elif code:
            error = TrainError(f"{name} was killed" if code < 0 else f"{name} has ended with code {code}", where)
        elif copy.channel.trainer is None:
            what = f"{name} has ended without using Trainer, accelerate or Lightning, so no training was shared"
            error = ScriptError(what, self._assignment.not_joined_fix)
        return error

    def _carry_out(self, commands: Sequence[Restart | SignalAll]) -> None:
        for each in commands:
            if isinstance(each, SignalAll):
                self._supervisor.send_signal(each.number)

    def _start_others(self) -> None:
        """Start the further copies if the first has reached paceline, and until then keep them on standby."""
        if self.first.trainer:
            while self._unstarted:
                self._start(self._unstarted.pop(0))
        elif self._script is not None:
            for index in self._unstarted:
                if index not in self._on_standby:
                    link = self._open_channel(index)
                    standby.request(link.folder, self._script)
                    self._on_standby[index] = self._spawn(link)

    def _start(self, index: int) -> None:
        waiting = self._on_standby.get(index)
        if waiting is not None and waiting.poll() is not None:
            waiting = None
        link = self._open_channel(index) if waiting is None else waiting.channel
        if self._files is not None:
            self._files.before_start(index, link.folder)
        self._on_standby.pop(index, None)
        if waiting is not None:
            standby.release(link.folder)
        self._supervisor.add(index, waiting or self._spawn(link))

    def _open_channel(self, index: int) -> Channel:
        assignment = msgspec.structs.replace(self._assignment, index=index)
        link = Channel.create(self._folder / secrets.token_hex(4), assignment)
        if self._files is not None:
            self._files.place(index).write(link.folder)
        if not index:
            self.first = link
        return link

    def _spawn(self, link: Channel) -> JoiningCopy:
        index = link.assignment.index
        words = command.resolve(self._job.command)
        log = self._logs / f"program-{index}.log"
        with namespaces.inside(host) if (host := self._host_of(index)) else contextlib.nullcontext():
            return JoiningCopy(words, self._environment(link.assignment), link, log)

    def _environment(self, assignment: Assignment) -> dict[str, str]:
        job = self._job
        environment = prepared_environment() | hash_seed_variables()
        processes = 1 if job.machines > 1 else job.parallel.ranks
        environment |= {
            channel.SEED: str(job.seed),
            **host_gpus.plain_variables(assignment.is_writer),
            GPUS: gpus_of(assignment.index, processes),
        }
        if job.threads or (self._count > 1 and THREADS[0] not in environment):
            environment |= dict.fromkeys(THREADS, str(job.threads or max(1, cores() // (self._count * processes))))
        if not assignment.is_writer:
            environment["WANDB_MODE"] = "disabled"  # for a program that calls wandb.init() itself
        return environment


def prepared_environment() -> dict[str, str]:
    """Return this process's environment, changed so that each Python process begins with `site/sitecustomize.py`."""
    environment = dict(os.environ) | path_variables()
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(SITE), environment.get("PYTHONPATH")]))
    environment["PYTHONUNBUFFERED"] = "1"
    return environment


def gpus_of(index: int, processes: int) -> str:
    """Return the GPUs that a copy sees. Given several, `trl` and LLaMA-Factory would start a process for each."""
    if GPUS in os.environ:
        names = os.environ[GPUS].split(",")
    elif index:  # The first copy need not wait for this import.
        import torch

        names = [str(each) for each in range(torch.cuda.device_count() or 1)]
    else:
        names = [str(each) for each in range(processes)]
    return ",".join(dict.fromkeys(names[(index * processes + each) % len(names)] for each in range(processes)))
