"""Play a scenario as its user would: start the run, join workers, suffer the faults, and resume until it finishes."""

import contextlib
import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from paceline.errors import NoPlace, TrainError
from paceline.protocol.lifecycle.state_machine import Event
from paceline.protocol.membership.admission import Admission
from tests.schedules.folder import Example, Folder
from tests.schedules.invariants import Invariants
from tests.schedules.launcher import Launcher
from tests.schedules.machines import Fleet, Machine
from tests.schedules.mirror import SimulatedMirror
from tests.schedules.processes import KILLED, Clock
from tests.schedules.scenario import Scenario, draw, draw_range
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
        fleet: The machines, if they form the run's worker.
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
        self.fleet = Fleet(self)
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
        self.fleet.end()

    @property
    def is_told_to_end(self) -> bool:
        lifecycle = self.launcher.supervision.lifecycle
        return lifecycle.state != "running" or lifecycle.is_suspending

    def _keep_joining(self) -> None:
        """Fill the free places of a served run. One that was told to end must do so without further workers."""
        if not self.is_told_to_end:
            present = [each for each in _alive(self.joined) if each.primary is self.launcher.primary]
            if self.scenario.job.is_pooled:
                self.fleet.start_missing()
            elif len(present) < self.scenario.job.workers and self.launcher.primary.is_alive:
                with contextlib.suppress(NoPlace):
                    self.add_joined(JoinedWorker(self, *self.launcher.primary.coordinator.assign_slot()))
            self.launcher.after(self.clock.up_to(30.0), self._keep_joining)

    def add_joined(self, worker: JoinedWorker) -> None:
        self.joined.append(worker)
        if self.scenario.has_mirror and not _alive(self.mirrors):
            self.mirrors.append(SimulatedMirror(worker, len(self.mirrors)))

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
            self.hit(kind, self.rng.choice(victims), harm)
            self.reach("fault")

    def hit(self, kind: str, victim: Any, harm: Callable[[Any], object]) -> None:
        self.clock.trace("FAULT", kind, "hits", victim)
        if not self.struck:
            self.invariants.updates_before_fault = len(self.launcher.primary.steps)
        self.struck.append(kind)
        if isinstance(victim, Machine):
            victim.was_hit = victim.host.was_hit = True
        harm(victim)

    def _faults(self) -> dict[str, tuple[Sequence[Any], Callable[[Any], object]]]:
        """Return the possible victims of each kind of fault, and what it does to one."""
        launcher, joined, is_pooled = self.launcher, self.joined, self.scenario.job.is_pooled
        children = list(launcher.children.values())
        workers = [each for each in (*children, *joined) if isinstance(each, Worker)]
        machines = self.fleet.machines
        processes, joined = (machines, machines) if is_pooled else (workers, joined)
        return {
            "ctrl-c": ([launcher], lambda each: each.signal(Event.CTRL_C)),
            "stop": ([launcher], lambda each: each.signal(Event.STOP_COMMAND)),
            "sigterm": ([launcher], lambda each: each.signal(Event.SIGTERM)),
            "sigterm to a child": (children, lambda each: each.call(launcher.terminate_child, each)),
            "sigterm to all": ([launcher], self._terminate_all),
            "ctrl-c to a joined worker": (joined, lambda each: each.call(each.signal, Event.CTRL_C)),
            "sigterm to a joined worker": (joined, lambda each: each.call(each.signal, Event.SIGTERM)),
            "kill a worker": (processes, lambda each: each.exit(KILLED)),
            "kill a server": (launcher.servers, lambda each: each.exit(KILLED)),
            "freeze a worker": (processes, lambda each: each.freeze(self.rng.uniform(1.0, 100.0))),
            "drop a link": (joined, self._drop_link),
            "lose a machine": (machines, self._lose_machine),
            "lose a machine's disk": (machines, self._lose_disk),
            "keep crashing": (machines, self._keep_crashing),
            "add a machine": ([launcher], lambda _: self.fleet.start_another()),
            "fill the disk": ([launcher], lambda _: self._fill_disk(2 * LIMIT_S)),
            "fill the disk briefly": ([launcher], lambda _: self._fill_disk(self.clock.up_to(60.0))),
            "hang": (workers, self._hang),
            "raise": (workers, lambda each: setattr(each, "raises", TrainError("a bug"))),
            "return early": (workers, lambda each: setattr(each, "raises", SystemExit())),
            "refuse checkpoints": (workers, lambda each: setattr(each, "can_capture", False)),
            "stall a mirror": (self.mirrors, lambda each: each.freeze(2 * LIMIT_S)),
            "stall an upload": (machines, lambda each: setattr(each, "is_stalled", True)),
        }

    def _terminate_all(self, launcher: Launcher) -> None:
        for child in launcher.children.values():
            child.after(self.clock.up_to(0.1), launcher.terminate_child, child)
        for process in launcher, *(self.fleet.machines or self.joined):
            process.after(self.clock.up_to(0.1), process.signal, Event.SIGTERM)

    def _drop_link(self, joined: JoinedWorker | Machine) -> None:
        if isinstance(joined, Machine):
            joined.drop_link(self.rng.uniform(1.0, 50.0))
        else:
            joined.server_links[0].drop()

    def _lose_machine(self, machine: Machine) -> None:
        machine.host.is_away = True
        machine.exit(KILLED)

    def _lose_disk(self, machine: Machine) -> None:
        machine.host.disk.clear()
        machine.host.has_lost_disk = True
        machine.exit(KILLED)

    def _keep_crashing(self, machine: Machine) -> None:
        machine.host.keeps_crashing = True
        machine.exit(KILLED)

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


def world_of(seed: int, scenario: Scenario | None = None, is_range: bool = False) -> World:
    """Return the schedule of a seed, ready to `play`. The seed also draws the scenario, unless one is given."""
    rng = random.Random(seed)
    return World(scenario or (draw_range if is_range else draw)(rng), rng)
