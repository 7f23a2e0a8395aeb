"""Measure the part of a step that the machines do not share, and give the `--workers` command that divides it.

Machines share only the calls of prepared and frozen models, and not a generation or the loading of data. Workers divide
such work too, because each has its own batch.
"""

import contextlib
import logging
import shlex
from collections.abc import Callable, Iterator
from statistics import median
from typing import NamedTuple

from paceline.costs.units import Seconds
from paceline.job import Job
from paceline.machines.choice.adaptive_model import AdaptiveModel
from paceline.machines.choice.ways import Profile
from paceline.model.passes.trials import read_clock
from paceline.split.sharing.shared_model import SharedModel

logger = logging.getLogger(__name__)

MIN_SHARE = 0.25
"""A smaller share of a step is not reported. At this one, each of two machines does 57% of one process's work."""

MIN_REPEATED_S = 0.05
"""A shorter time is mostly the library's own Python, which workers repeat too."""

MAX_SLOWDOWN = 2.0
"""Workers get equal batches, so they gain nothing beside a machine that takes this many times as long."""

WINDOW_STEPS = 3
"""The median of so many consecutive steps leaves out an evaluation or a checkpoint."""

KEPT_SETTINGS = ("listen", "advertise", "tls", "network", "threads", "precision", "log_with")
"""These mean the same for workers, so the suggested command repeats them."""


class Sample(NamedTuple):
    """A step's time on the leader, and the part of it outside shared calls, waits and the optimizer's step."""

    step_s: float
    repeated_s: float


class RepeatedWork:
    """Times a few steps of a command on the leader, at growing intervals. It never communicates.

    Only those steps wait for the device around each shared call. Otherwise, a frozen model's queued kernels would count
    as part of the shared call that follows them.

    Args:
        adaptive: It is None if the job sets a pipeline.
        fits_whole: Whether every machine has room for the whole model, as a worker needs.
        on_event: Receives the fields of a `repeated_work` event.
    """

    def __init__(
        self,
        shared: SharedModel,
        adaptive: AdaptiveModel | None,
        job: Job,
        fits_whole: bool,
        on_event: Callable[..., object],
    ) -> None:
        self._mesh = shared.link_mesh
        self._shared = shared
        self._adaptive = adaptive
        self._job = job
        self._fits_whole = fits_whole
        self._on_event = on_event
        self._way: object = None
        self._steps = 0
        """Those in the current way."""
        self._next_window = 1
        self._samples: list[Sample] = []
        self._began: Sample | None = None
        """The clocks at the start of this step, if it is timed."""
        self._excluded_s = 0.0
        self._is_excluding = False
        self._has_advised = False
        shared.gradients.around_shared_work = self.excluding

    @contextlib.contextmanager
    def excluding(self) -> Iterator[None]:
        """Surround work that the machines share, or that workers would repeat too."""
        if self._began is None or self._is_excluding:
            yield
            return
        self._is_excluding = True
        began_s = self._read_clocks().repeated_s
        try:
            yield
        finally:
            self._is_excluding = False
        self._excluded_s += self._read_clocks().repeated_s - began_s

    def _read_clocks(self) -> Sample:
        now_s = read_clock(self._mesh.device)
        shared = self._shared
        return Sample(
            step_s=now_s - shared.audit_budget.total_s,  # Most of a way's first steps have an audit.
            repeated_s=now_s - self._mesh.waited_s - shared.gradients.overhead_s - self._excluded_s,
        )

    def after_step(self) -> None:
        """End the step's sample, report a full window, and begin the next sample if one is due."""
        began = self._began
        self._began = None
        if self._adaptive is not None:
            if self._adaptive.arrangement.is_everywhere:  # The machines have yet to choose.
                return
            way = self._adaptive.way.kind, self._adaptive.way.ranks
            if way != self._way:
                self._way = way
                self._steps = 0
                self._next_window = 1
                self._samples.clear()
                began = None
        self._steps += 1
        if began is not None:
            now = self._read_clocks()
            self._samples.append(Sample(now.step_s - began.step_s, max(0.0, now.repeated_s - began.repeated_s)))
        if len(self._samples) == WINDOW_STEPS:
            self._report(Sample(*map(median, zip(*self._samples, strict=True))))
            self._samples.clear()
            self._next_window = 2 * self._steps
        if self._steps >= self._next_window:
            self._began = self._read_clocks()

    def _report(self, sample: Sample) -> None:
        adaptive = self._adaptive
        chooser = None if adaptive is None else adaptive.chooser
        profile = None if chooser is None else chooser.announcer.profile
        is_alone = self._mesh.size == 1
        sums_gradients = adaptive is not None and not (is_alone or adaptive.arrangement.kind.has_stages)
        can_gain = self._fits_whole and (profile is None or workers_gain(profile, sample.repeated_s, sums_gradients))
        lines = advice(sample, self._job, is_alone=is_alone, can_gain=can_gain)
        self._on_event(**sample._asdict(), lines=lines)
        if lines and not self._has_advised:
            self._has_advised = True
            for line in lines:
                logger.info(line)


def workers_gain(profile: Profile, repeated_s: float, sums_gradients: bool) -> bool:
    """Return whether workers on these machines should save time. `sums_gradients` says that the run pays for a sum."""
    machines = profile.machines
    passes_s = [each.pass_s(profile.rows) for each in machines]
    if max(passes_s) > MAX_SLOWDOWN * min(passes_s):
        return False
    if sums_gradients:
        return True
    # A worker sends its gradients, and then receives the weights.
    bits_per_s = min(each.bits_per_s for each in machines)
    exchange_s = 2 * (8 * profile.total("trained_bytes") / bits_per_s + max(each.latency_s for each in machines))
    return exchange_s < repeated_s * (1 - 1 / len(machines))


def advice(sample: Sample, job: Job, *, is_alone: bool, can_gain: bool) -> list[str]:
    """Return the lines for the user, or none if little is repeated. `can_gain` says that workers should be faster."""
    if sample.repeated_s < max(MIN_REPEATED_S, MIN_SHARE * sample.step_s) or (is_alone and not can_gain):
        return []
    amount = f"{sample.repeated_s / sample.step_s:.0%} of a step ({Seconds(sample.repeated_s)})"
    if is_alone:
        finding = f"One machine does all the work, and spends {amount} on loading and computing its batches."
    else:
        examples = "generation, loading data or a step of one row"
        finding = f"Every machine repeats {amount}, in work that is not shared, such as {examples}."
    if not can_gain:
        return [finding]
    count = job.machines
    return [
        finding,
        f"To divide that work, give each machine its own, smaller batches: {workers_command(job)}",
        f"Divide the program's batch size or gradient accumulation by {count} for that. If you cannot, a step has "
        f"{count} times as many examples, so take fewer steps. As under DDP, batch norm and in-batch negatives see "
        "only one machine's batch. If that run warns that a schedule will not finish, stop it, and add "
        "--scheduler-steps per_worker.",
    ]


def workers_command(job: Job) -> str:
    """Return the command that runs the job's program with one worker on each machine.

    >>> workers_command(Job(machines=3, workers=1, threads=7, command=["python", "train.py", "--prompt", "a dog"]))
    "paceline run --workers 3 --threads 7 -- python train.py --prompt 'a dog'"
    """
    words = ["paceline", "run", "--workers", str(job.machines)]
    default = Job()
    for key in KEPT_SETTINGS:
        if (value := getattr(job, key)) != getattr(default, key):
            words += [f"--{key.replace('_', '-')}", str(value)]
    if job.hosts:
        words += ["--hosts", ",".join(job.hosts)]
    if job.offer_project:
        words.append("--offer-project")
    if job.codec != "none":  # Between workers, fixed bits would also compress within a host.
        words += ["--codec", "auto"]
    return shlex.join([*words, "--", *job.command])
