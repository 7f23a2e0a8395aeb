"""The private folder through which a copy of a program and its supervisor talk.

It holds files instead of a pipe, because launchers such as `accelerate launch` pass no descriptors on.
"""

import contextlib
import functools
import json
import os
import secrets
import shlex
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from paceline.errors import PacelineError, ScriptError, by_name
from paceline.launching.program.check_plan import CheckPlan
from paceline.launching.program.command import shown
from paceline.protocol.messages.machines import OfferedDevice
from paceline.utils.posix import fcntl

FOLDER = "PACELINE_PROGRAM"
SEED = "PACELINE_PROGRAM_SEED"

CHECK = "check"
"""This file marks a copy that runs for `paceline check`."""

RANK = "rank"
"""This file marks a copy that runs with `--ddp`."""

ONE_PROCESS_FIX = (
    "let the command train in one process, without --nproc-per-node or --num_processes, and give the number to "
    "`paceline run` as --machines or --workers. Give each of several trainings its own `paceline run`"
)
PLAIN_LOOP_FIX = (
    "in a plain loop, add `model, optimizer, loader = paceline.join().prepare(model, optimizer, loader)` before it"
)


class RankPlace(msgspec.Struct, frozen=True):
    """Which copy of a `--ddp` run this is: its global rank, the run's attempt, and its place on its node."""

    rank: int
    attempt: int
    device: OfferedDevice


class Assignment(msgspec.Struct, frozen=True):
    """How a copy joins its run.

    Attributes:
        is_local: Whether `paceline run` has started it, and not `paceline join`.
        index: Its number among the copies of that command.
        options: Keywords of `paceline.join`.
        check: What the copy does for `paceline check`, if it runs for that.
        place: Its place, if the run has `ddp`.
    """

    invitation: str
    job: dict[str, Any]
    is_local: bool
    index: int = 0
    options: dict[str, Any] = {}
    check: CheckPlan | None = None
    place: RankPlace | None = None

    @property
    def is_writer(self) -> bool:
        """Whether this copy writes the program's files. It becomes machine 0 of worker 0."""
        return self.is_local and not self.index

    @property
    def is_further_machine(self) -> bool:
        """Whether several machines form the run's only worker, and this copy is not the first."""
        is_pooled = self.job["machines"] > 1 and max(self.job["workers"], self.job["most_workers"]) == 1
        return is_pooled and not self.is_writer

    @property
    def ddp_command(self) -> str:
        """The command that would run this job's program with `--ddp`."""
        job = self.job
        # A launcher's own flags give the number of ranks.
        has_launcher = bool({"torchrun", "accelerate", "torch.distributed.run"} & set(job["command"][:3]))
        workers = "" if has_launcher else f" --workers {max(2, job['workers'] * job['machines'])}"
        listen = f" --listen {shlex.quote(job['listen'])}" if job["listen"] else ""
        hosts = f" --hosts {shlex.quote(','.join(job['hosts']))}" if job.get("hosts") else ""
        return f"paceline run --ddp{workers}{listen}{hosts} -- {shown(job['command'])}"

    @property
    def not_joined_fix(self) -> str:
        """What to do about a program that trains without a library which paceline knows."""
        return f"if the program is written for torchrun, use `{self.ddp_command}`. Otherwise, {PLAIN_LOOP_FIX}"


class Channel:
    """One copy's folder. The supervisor holds a lock on its parent."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @classmethod
    def create(cls, folder: Path, assignment: Assignment) -> Channel:
        folder.mkdir()
        (folder / "assignment").write_bytes(msgspec.msgpack.encode(assignment))
        if assignment.check is not None:
            (folder / CHECK).touch()
        if assignment.place is not None:
            (folder / RANK).touch()
        return cls(folder)

    @classmethod
    def of_this_process(cls) -> Channel | None:
        """Return None unless this process belongs to the command of a `paceline run`."""
        return cls(Path(os.environ[FOLDER])) if FOLDER in os.environ else None

    @functools.cached_property
    def assignment(self) -> Assignment:
        return msgspec.msgpack.decode((self.folder / "assignment").read_bytes(), type=Assignment)

    def claim(self) -> None:
        """Make this the copy's training process, which ends with the supervisor. Raises ScriptError for a second."""
        self._write_once("trainer", os.getpid())
        if self.trainer != os.getpid():
            raise self.refuse("the command has started a second training process", ONE_PROCESS_FIX)
        self.end_with_supervisor()

    def end_with_supervisor(self, last_words: Callable[[], object] = lambda: None) -> None:
        """Kill this process's group once the supervisor is gone, after a call of `last_words`."""
        threading.Thread(target=self._outlive, args=(last_words,), name="paceline-lifeline", daemon=True).start()

    @property
    def trainer(self) -> int | None:
        """The id of the training process, once there is one."""
        return self._read("trainer")

    def refuse(self, what: str, fix: str) -> ScriptError:
        """Return an error to raise. It ends the copy, even if the program catches it."""
        self._write_once("refusal", [what, fix])
        return ScriptError(what, fix)

    @property
    def refusal(self) -> ScriptError | None:
        return ScriptError(*found) if (found := self._read("refusal")) else None

    def report_end(self, error: PacelineError | None) -> None:
        """Say how the training process ends, because its parent may exit with any code. The first report counts."""
        kinds = (kind.__name__ for kind in type(error).__mro__ if kind is by_name(kind.__name__))
        self._write_once("end", [] if error is None else [next(kinds), error.what, error.fix])

    def withdraw_end(self) -> None:
        """Take the report back, because the process restarts."""
        (self.folder / "end").unlink(missing_ok=True)

    @property
    def has_reported_end(self) -> bool:
        return self._read("end") is not None

    @property
    def error(self) -> PacelineError | None:
        return by_name(found[0])(*found[1:]) if (found := self._read("end")) else None

    def report_training(self, is_training: bool, has_only_copy: bool) -> None:
        """Say that the library has begun or ended its training, and whether only this copy has some weights."""
        if is_training:
            (self.folder / "trained").unlink(missing_ok=True)
        else:
            self._write_once("trained", has_only_copy)

    @property
    def is_dispensable(self) -> bool:
        """Whether the run can finish without this copy. One that has ended in order has handed its weights over."""
        has_only_copy = self._read("trained")
        return (
            has_only_copy is not None and not self.assignment.is_writer and (self.has_reported_end or not has_only_copy)
        )

    def report_unmodified(self) -> None:
        """Say that a library has joined on behalf of the program, which therefore has no `worker`."""
        self._write_once("unmodified", True)

    @property
    def is_unmodified(self) -> bool:
        return bool(self._read("unmodified"))

    def report_output(self, folder: str | os.PathLike[str]) -> None:
        """Name the folder that the program's library saves to. The last one counts."""
        with contextlib.suppress(OSError):
            (self.folder / "output").unlink()
        self._write_once("output", os.path.abspath(folder))

    @property
    def output(self) -> str:
        return self._read("output") or ""

    def _write_once(self, name: str, value: Any) -> None:
        draft = self.folder / f"{name}.{secrets.token_hex(4)}"
        with contextlib.suppress(OSError):
            with draft.open("x", encoding="ascii") as file:
                json.dump(value, file)
            os.link(draft, self.folder / name)

    def _read(self, name: str) -> Any:
        with contextlib.suppress(OSError):
            return json.loads((self.folder / name).read_bytes())
        return None

    def _outlive(self, last_words: Callable[[], object]) -> None:
        """A copy that outlived a killed `paceline run` would join the resumed run as a second writer."""
        with contextlib.suppress(FileNotFoundError):
            fcntl.flock(os.open(self.folder.parent, os.O_RDONLY), fcntl.LOCK_SH)
        try:
            last_words()
        finally:
            os.killpg(0, signal.SIGKILL)
