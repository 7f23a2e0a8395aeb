"""Add up a run's events one at a time, for the summary, the loss curve and the live display."""

from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.store.events import event_types as ev
from paceline.store.events.time_left import LoopClock

RECENT_S = 10.0
STALLED_S = 5.0
DEPARTED = ("finished", "suspended", "failed", "lost", "absent")
"""The states of a worker that is no longer in the run."""


def per_second(examples: float, seconds: float) -> float:
    return examples / seconds if seconds > 0 else 0.0


def describe_machines(most: int, fewest: int) -> str:
    """Return a job's number or range of machines.

    >>> describe_machines(2, 0), describe_machines(4, 1)
    ('2 machines', '1 to 4 machines')
    """
    return f"{fewest} to {most} machines" if 0 < fewest < most else f"{most} machines"


def is_pooled_run(machines: int, workers: int) -> bool:
    """Return whether several machines form the only worker. `workers` counts those that have an event log."""
    return machines > 1 and workers <= 1


class Throughput:
    """Counts examples from `start_s` on. Optimizer groups share examples, so only the group with the most counts.

    >>> throughput = Throughput()
    >>> for at_s, optimizer_index in (1, 0), (2, 1), (3, 0), (4, 1):
    ...     throughput.add(at_s, optimizer_index, 8)
    >>> throughput.examples, throughput.mean(), throughput.recent(now_s=5), throughput.recent(now_s=16)
    (16.0, 4.0, 4.0, 1.0)
    """

    def __init__(self, start_s: float = 0.0) -> None:
        self.examples = self.seconds = 0.0
        self._start_s = start_s
        self._examples_by_optimizer = defaultdict[int, float](float)
        self._recent = deque([(0.0, 0.0)])

    def add(self, at_s: float, optimizer_index: int, examples: float) -> None:
        self._examples_by_optimizer[optimizer_index] += examples
        self.seconds = max(0.0, at_s - self._start_s)
        self.examples = max(self.examples, self._examples_by_optimizer[optimizer_index])
        self._recent.append((self.seconds, self.examples))
        while self._recent[1][0] < self.seconds - RECENT_S:
            self._recent.popleft()

    def mean(self) -> float:
        """Return the examples per second from the start to the last addition."""
        return per_second(self.examples, self.seconds)

    def recent(self, now_s: float) -> float:
        """Return the rate over `RECENT_S` or more. The time since the last addition counts if it is very long."""
        if len(self._recent) < 2:
            return 0.0
        from_s, before = self._recent[0]
        until_s = now_s - self._start_s
        is_stalled = until_s - self.seconds > max(STALLED_S, 2 * (self.seconds - self._recent[-2][0]))
        return per_second(self.examples - before, (until_s if is_stalled else self.seconds) - from_s)


@dataclass
class ProcessTotals:
    """The events of one process. A restarted worker continues its predecessor's totals.

    Attributes:
        spent_s: The time of the steps, by the fields in `ACTIVITIES`.
        throughput: The examples that were not discarded, on a clock that runs only during steps.
        loss: The last logged loss, or None if it was not finite. `not_finite` counts such losses.
        doing: The current activity, which began at the Unix time `since_s`.
        error: The first error.
    """

    steps: int = 0
    last_step: ev.Step | None = None
    spent_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(ev.ACTIVITIES.values(), 0.0))
    throughput: Throughput = field(default_factory=Throughput)
    clock: LoopClock = field(default_factory=LoopClock)
    loss: float | None = None
    not_finite: int = 0
    doing: str = "starting"
    since_s: float = 0.0
    pipeline: ev.Pipeline | None = None
    ends: list[ev.End] = field(default_factory=list)
    error: ev.Error | None = None

    @property
    def has_left(self) -> bool:
        return self.doing in DEPARTED

    def add(self, event: ev.TypedEvent) -> None:
        self.since_s = self.since_s or event.t
        self.clock.add(event)
        if self.doing == "absent" and isinstance(event, ev.Start | ev.Step):
            self.doing = "starting"
            self.since_s = event.t
        match event:
            case ev.Step():
                self.steps += 1
                self.last_step = event
                self.since_s = event.t
                for key in self.spent_s:
                    self.spent_s[key] += getattr(event, key)
                used = 0.0 if event.discarded else event.examples
                self.throughput.add(self.throughput.seconds + event.seconds, event.optimizer_index, used)
            case ev.Log() if "loss" in event.values:
                self.loss = event.values["loss"]
                self.not_finite += self.loss is None
            case ev.Now() if event.doing != self.doing:
                self.doing = event.doing
                self.since_s = event.t
            case ev.Resume():
                self.doing = "absent"
                self.since_s = event.t
            case ev.Pipeline():
                self.pipeline = event
            case ev.End():
                self.ends.append(event)
                self.doing = "finished"
                self.since_s = event.t
            case ev.Error():
                self.error = self.error or event
                self.doing = event.outcome
                self.since_s = event.t


class RunTotals:
    """The events of all processes of a run whose first step began at `start_s`.

    Attributes:
        processes: Each process's own totals, by its name.
        applied: The examples in updates. `applied_weight` has their weights, which may count tokens.
        versions: The latest version of each optimizer group.
        earlier_updates: The sum of the versions with which earlier training phases ended.
        discards: The number of unused contributions by worker. `discarded` has them by reason.
        left: Each worker's last departure.
    """

    def __init__(self, start_s: float = 0.0) -> None:
        self.processes = defaultdict[str, ProcessTotals](ProcessTotals)
        self.job = ev.Job(0.0)
        self.network = ""
        self.machine_bytes = 0
        self.plan: ev.Plan | None = None
        self.updates = 0
        self.applied = Throughput(start_s)
        self.applied_weight = Throughput(start_s)
        self.versions: dict[int, int] = {}
        self.earlier_updates = 0
        self.staleness = Counter[int]()
        self.discards = Counter[int]()
        self.discarded = Counter[str]()
        self.left: dict[int, ev.Leave] = {}
        self.epochs: list[ev.Epoch] = []
        self.missing_data: set[int] = set()
        self._used = defaultdict[int, defaultdict[int, float]](lambda: defaultdict(float))
        self._weights = defaultdict[int, defaultdict[int, float]](lambda: defaultdict(float))

    @property
    def used(self) -> Mapping[int, float]:
        """The applied examples by worker, in the optimizer group with the most."""
        return max(self._used.values(), key=lambda used: sum(used.values()), default={})

    @property
    def weights(self) -> Mapping[int, float]:
        """Like `used`, for the weights of the contributions."""
        return max(self._weights.values(), key=lambda weights: sum(weights.values()), default={})

    def add(self, name: str, event: ev.TypedEvent) -> None:
        """Add the next event of the process `name`."""
        match event:
            case _ if name.startswith("worker-"):
                self.processes[name].add(event)
            case ev.Update():
                self._add_update(event)
            case ev.Discard():
                self.discarded[event.reason] += 1
                self.discards[event.worker] += 1
            case ev.Leave():
                self.left[event.worker] = event
                if event.reason != "finished":
                    self.processes[f"worker-{event.worker}"].add(ev.Now(event.t, event.outcome))
            case ev.Epoch():
                self.epochs.append(event)
            case ev.MissingData():
                self.missing_data.add(event.worker)
            case ev.TrainingStage():
                self.earlier_updates += sum(self.versions.values())
                self.versions = {}
            case ev.MachineTraffic():
                self.machine_bytes = event.nbytes
            case ev.Plan():
                self.plan = event
            case ev.Job():
                self.job = event
            case ev.Hosts():
                self.network = self.network or event.network
            case _:
                self.processes[name].add(event)

    def _add_update(self, update: ev.Update) -> None:
        self.updates += 1
        self.versions[update.optimizer_index] = update.version
        used = self._used[update.optimizer_index]
        examples = update.examples
        self.applied.add(update.t, update.optimizer_index, sum(examples))
        self.applied_weight.add(update.t, update.optimizer_index, sum(each.weight for each in update.contributions))
        for contribution, count in zip(update.contributions, examples, strict=True):
            used[contribution.worker] += count
            self._weights[update.optimizer_index][contribution.worker] += contribution.weight
            self.staleness[contribution.staleness] += 1
