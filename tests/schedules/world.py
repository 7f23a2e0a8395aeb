"""Play a scenario as its user would: start the run, join workers, suffer the faults, and resume until it finishes."""

from __future__ import annotations

import contextlib
import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from paceline.errors import NoPlace, TrainError
from paceline.protocol.lifecycle.state_machine import Event
from paceline.protocol.membership.admission import Admission
from tests.schedules.folder import Example, Folder, ModelSlice
from tests.schedules.invariants import Invariants
from tests.schedules.launcher import Launcher
from tests.schedules.machines import Machines
from tests.schedules.mirror import SimulatedMirror
from tests.schedules.processes import KILLED, Clock
from tests.schedules.scenario import Scenario, draw
from tests.schedules.worker import JoinedWorker, Worker

LIMIT_S = 3000.0
"""A command that takes longer than this is taken never to end."""

PATIENCE_S = 150.0
"""After this long, the user ends a run whose worker hangs."""


class World:
    """One run folder, and the commands that use it one after another.

    Attributes:
        codes: The exit code of each command so far.
        struck: The kinds of the faults that have hit the current command.
        seen: How often each milestone was reached.
        carriers: The script and incarnation that took each example's gradient past the end of its epoch.
        disks: Each machine's stage files, by checkpoint.
    """

    def __init__(self, scenario: Scenario, rng: random.Random) -> None:
        self.scenario, self.rng, job = scenario, rng, scenario.job
        self.clock, self.folder = Clock(rng, scenario.latency_s), Folder(scenario.write_s)
        launched, wait_s = (0, math.inf) if scenario.is_served else (job.workers, job.start_s)
        self.admission = Admission(launched, job.max_workers, wait_s)
        self.invariants = Invariants(self)
        self.codes: list[int] = []
        self.struck: list[str] = []
        self.seen: Counter[str] = Counter()
        self.carriers: dict[Example, tuple[object, int]] = {}
        self.disks: list[dict[int, ModelSlice]] = [{} for _ in range(job.machines)]
        self.joined: list[JoinedWorker] = []
        self.mirrors: list[SimulatedMirror] = []

    def play(self) -> World:
        """Run commands until one has finished the training. Raises AssertionError if an invariant fails."""
        while not self.codes or self.codes[-1]:
            assert len(self.codes) <= len(self.scenario.faults), "the run fails more often than there are faults"
            self._run_command()
        return self

    def _run_command(self) -> None:
        self.struck, self.joined, self.mirrors, self.folder.is_full = [], [], [], False
        self.launcher = launcher = Launcher(self)
        launcher.start()
        if self.scenario.is_served:
            self._keep_joining()
        assert self.clock.run(lambda: not launcher.is_alive, LIMIT_S), "the run never ends"
        self.codes.append(launcher.code)
        self.invariants.check_exit()
        leaving = [each for each in self.joined if not each.hangs or each.lifecycle.is_preempted]
        assert self.clock.run(lambda: not _alive(leaving), LIMIT_S), "a joined worker outlives the run"
        for worker in self.joined:
            worker.exit(KILLED)

    @property
    def is_told_to_end(self) -> bool:
        lifecycle = self.launcher.supervision.lifecycle
        return lifecycle.state != "running" or lifecycle.is_suspending

    def _keep_joining(self) -> None:
        """Fill the free places of a served run. One that was told to end must do so without further workers."""
        if not self.is_told_to_end:
            present = [each for each in _alive(self.joined) if each.primary is self.launcher.primary]
            if len(present) < self.scenario.job.workers and self.launcher.primary.is_alive:
                with contextlib.suppress(NoPlace):
                    self._join()
            self.launcher.after(self.clock.up_to(30.0), self._keep_joining)

    def _join(self) -> None:
        primary, is_pooled = self.launcher.primary, self.scenario.job.is_pooled
        slot = primary.coordinator.assign_slot()
        if not is_pooled or primary.accepts_disks():
            self.joined.append((Machines if is_pooled else JoinedWorker)(self, *slot))
            if self.scenario.has_mirror and not _alive(self.mirrors):
                self.mirrors.append(SimulatedMirror(self.joined[-1], len(self.mirrors)))

    # Faults -----------------------------------------------------------------------------------------------------------

    def reach(self, milestone: str) -> None:
        """Count a milestone, and schedule the faults that wait for it."""
        self.seen[milestone] += 1
        for fault in self.scenario.faults:
            if (fault.milestone, fault.count) == (milestone, self.seen[milestone]):
                self.clock.after(self.clock.up_to(fault.delay_s), self._strike, fault.kind)

    def _strike(self, kind: str) -> None:
        victims, harm = self._faults()[kind]
        if self.launcher.is_alive and (victims := _alive(victims)):
            victim = self.rng.choice(victims)
            self.clock.trace("FAULT", kind, "hits", victim)
            if not self.struck:
                self.invariants.updates_before_fault = len(self.launcher.primary.steps)
            self.struck.append(kind)
            harm(victim)
            self.reach("fault")

    def _faults(self) -> dict[str, tuple[Sequence[Any], Callable[[Any], object]]]:
        """Return the possible victims of each kind of fault, and what it does to one."""
        launcher, joined, is_pooled = self.launcher, self.joined, self.scenario.job.is_pooled
        children = list(launcher.children.values())
        workers = [each for each in (*children, *joined) if isinstance(each, Worker)]
        return {
            "ctrl-c": ([launcher], lambda each: each.signal(Event.CTRL_C)),
            "stop": ([launcher], lambda each: each.signal(Event.STOP_COMMAND)),
            "sigterm": ([launcher], lambda each: each.signal(Event.SIGTERM)),
            "sigterm to a child": (children, lambda each: each.call(launcher.terminate_child, each)),
            "sigterm to all": ([launcher], self._terminate_all),
            "ctrl-c to a joined worker": (joined, lambda each: each.call(each.signal, Event.CTRL_C)),
            "sigterm to a joined worker": (joined, lambda each: each.call(each.signal, Event.SIGTERM)),
            "kill a worker": (workers, lambda each: each.exit(KILLED)),
            "kill a server": (launcher.servers, lambda each: each.exit(KILLED)),
            "freeze a worker": (workers, lambda each: each.freeze(self.rng.uniform(1.0, 100.0))),
            "drop a link": ([] if is_pooled else joined, lambda each: each.server_links[0].drop()),
            "lose a machine's disk": (joined if is_pooled else [], self._lose_disk),
            "fill the disk": ([launcher], lambda _: self._fill_disk(2 * LIMIT_S)),
            "fill the disk briefly": ([launcher], lambda _: self._fill_disk(self.clock.up_to(60.0))),
            "hang": (workers, self._hang),
            "raise": (workers, lambda each: setattr(each, "raises", TrainError("a bug"))),
            "return early": (workers, lambda each: setattr(each, "raises", SystemExit())),
            "refuse checkpoints": (workers, lambda each: setattr(each, "can_capture", False)),
            "stall a mirror": (self.mirrors, lambda each: each.freeze(2 * LIMIT_S)),
            "stall an upload": (joined if is_pooled else [], self._stall_upload),
        }

    def _terminate_all(self, launcher: Launcher) -> None:
        for child in launcher.children.values():
            child.after(self.clock.up_to(0.1), launcher.terminate_child, child)
        for process in launcher, *self.joined:
            process.after(self.clock.up_to(0.1), process.signal, Event.SIGTERM)

    def _lose_disk(self, machines: Machines) -> None:
        self.rng.choice(self.disks).clear()
        machines.exit(KILLED)

    def _stall_upload(self, machines: Machines) -> None:
        machines.stalled_rank = self.rng.randrange(len(self.disks))

    def _fill_disk(self, seconds: float) -> None:
        self.folder.is_full = True
        self.launcher.after(seconds, setattr, self.folder, "is_full", False)

    def _hang(self, worker: Worker) -> None:
        """One SIGTERM must end the run. After Ctrl-C, a server waits for a joined script until the next signal."""

        def lose_patience() -> None:
            is_ctrl_c = self.launcher.supervision.lifecycle.cause in (Event.CTRL_C, Event.STOP_COMMAND)
            if worker.hangs and (not self.is_told_to_end or (is_ctrl_c and self.scenario.is_served)):
                self._strike("sigterm")

        worker.hangs = True
        worker.every(PATIENCE_S, lose_patience)


def _alive(processes: Sequence[Any]) -> list[Any]:
    return [process for process in processes if process.is_alive]


def world_of(seed: int, scenario: Scenario | None = None) -> World:
    """Return the schedule of a seed, ready to `play`. The seed also draws the scenario, unless one is given."""
    rng = random.Random(seed)
    return World(scenario or draw(rng), rng)
