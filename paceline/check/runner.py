"""Order the runs of a command's check, and turn their records into a report."""

import contextlib
import itertools
import math
import shutil
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline import job as jobs
from paceline.check import comparison, records
from paceline.check.command_report import CommandReport
from paceline.check.comparison import Comparison
from paceline.check.kept_files import KeptFiles
from paceline.check.records import CUT_SHORT, StepRecord
from paceline.check.report import Finding
from paceline.check.runs import Outcome, Runs
from paceline.errors import JobError, ModelError, PacelineError, SaveError, ScriptError
from paceline.job import Job
from paceline.launching.program import command
from paceline.launching.program.channel import PLAIN_LOOP_FIX
from paceline.launching.program.check_plan import CheckPlan
from paceline.launching.socket_folder import socket_folder
from paceline.run.launcher.launcher import Launcher, check_process_count
from paceline.run.launcher.local_programs import LocalPrograms
from paceline.store.checkpoints import checkpoint_folder
from paceline.utils.advice import reworded
from paceline.utils.log import PREFIX

Showing = Callable[[str, Callable[[], str]], AbstractContextManager[object]]
"""Surrounds a run. It gets the run's title, and a function that returns how far the run has come."""

REPORT = "report.txt"
EXAMPLE = "paceline check --machines 2 -- python train.py"
TAIL_LINES = 15
MAX_WARNINGS = 8

UNUSED = {"codec": "none", "codec_down": "none", "every": 1, "outer": "", "accumulate": 1, "precision": "fp32"}
"""The plain command has nothing like these settings, so they get these values."""

WAY_NAMES = {"turns": "passes in turn", "shares": "a divided batch", "pipeline": "a pipeline"}

DROPOUT = "Dropout was off in all runs, because machines draw other masks than one process."
CONSTANT_NOISE = "Machines draw other noise than one process, so a constant has replaced it in the compared runs."
NOT_SAVED = "the run could not save before its last step. A warning says why, or else raise --steps"
ONE_HOST = "The machines shared this host. For the speed-up of real ones, add --listen 0.0.0.0:7000."


def check_command(
    job: Job, steps: int, wait_s: float, showing: Showing, on_ready: Callable[[Launcher], object]
) -> tuple[CommandReport, Path]:
    """Compare the first updates of the job's command on its machines with the plain command, and with a resumed run.

    Args:
        job: The command and its settings.
        steps: The number of updates to compare.
        wait_s: How long a run may take for its next update.
        showing: Shows the progress.
        on_ready: Is called once other machines can join.

    Returns:
        The report, and the file that has its text. The runs' output is beside that file.

    Raises:
        JobError: A setting does not suit a check.
        ScriptError: The plain command fails or makes no update, or `paceline run` does not accept the program.
    """
    _validate(job, steps, wait_s)
    with socket_folder() as scratch, _new_folder(job) as folder, contextlib.closing(KeptFiles()) as kept:
        report = _Check(job, Runs(wait_s, on_ready, kept), showing, Path(scratch), folder).run(steps)
        report = report.without_secrets(job.command)
        (folder / REPORT).write_text(f"{report}\n")
        return report, folder / REPORT


def _validate(job: Job, steps: int, wait_s: float) -> None:
    if steps < 2:
        raise JobError(f"--steps {steps}", "give 2 or more, so that a step follows the interruption")
    if not wait_s > 0:
        raise JobError(f"--wait-s {wait_s:g}", "give a positive number of seconds")
    if not job.command:
        raise JobError("there is nothing to check", f"give script.py:function, or a command as in `{EXAMPLE}`")
    if not job.is_pooled:
        what = f"a command is checked on the machines of one worker, not with workers = {job.max_workers}"
        what += f" and machines = {job.machines}"
        raise JobError(what, f"give 2 or more machines and no --workers, as in `{EXAMPLE}`")
    command.resolve(job.command)
    check_process_count(1 if job.listen else job.machines, job.shards)


@contextlib.contextmanager
def _new_folder(job: Job) -> Iterator[Path]:
    """Create the folder for the report and the logs, under a name that nothing else has."""
    stem = job.name or time.strftime("check-%Y%m%d-%H%M%S")
    names = itertools.chain([stem], (f"{stem}-{number}" for number in itertools.count(2)))
    try:
        Path(job.runs).mkdir(parents=True, exist_ok=True)
        folder = next(path for name in names if not (path := Path(job.runs, name)).exists())
        folder.mkdir()
    except OSError as error:
        raise SaveError(f"cannot create a folder in {job.runs}: {error}", "give another one with --runs") from None
    try:
        yield folder
    finally:
        shutil.rmtree(folder / "run", ignore_errors=True)  # It has a checkpoint and the run's credentials.


class _Check:
    def __init__(self, job: Job, runs: Runs, showing: Showing, scratch: Path, folder: Path) -> None:
        self._runs = runs
        self._showing = showing
        self._scratch = scratch
        self._folder = folder
        self._run_folder = folder / "run"
        self._has_constant_noise = False
        self._numbers = itertools.count(1)
        self._report = CommandReport(command=command.shown(job.command))
        unused = {key: value for key, value in UNUSED.items() if getattr(job, key) != value}
        if unused:
            listed = ", ".join(f"{key} = {getattr(job, key)}" for key in unused)
            self._report.notes.append(f"The plain command has nothing like these settings, so none was used: {listed}.")
        own = {"runs": str(folder), "name": self._run_folder.name, "on_failure": "stop", "log_with": "none"}
        self._job = jobs.job(job, **unused, **own, replicas=0)

    def run(self, steps: int) -> CommandReport:
        report = self._report
        first = self._run_plainly("first", steps)
        noise = comparison.second_run_noise(max(each.rounding for each in first))
        second = self._run_plainly("second", len(first), noise)
        if first[-1].has_dropout:
            report.notes.append(DROPOUT)
        job, shared = self._run_shared(first)
        if shared is None:
            return report
        compared = Comparison(first, second)
        cause = self._compare(compared, first, shared.steps)
        if cause.startswith(comparison.DRAWS_NOISE) and not self._has_constant_noise:
            self._has_constant_noise = True
            report.notes.append(CONSTANT_NOISE)
            self.run(len(first))
            report.notes = list(dict.fromkeys(report.notes))
        elif len(shared.steps) == len(first):
            self._measure_speed(first, shared.steps, job)
            report.findings["resume"] = self._resume(job, compared, shared.steps)
        return report

    # The runs ---------------------------------------------------------------------------------------------------------

    def _plan(self, role: Any, last_step: int, **fields: Any) -> CheckPlan:
        number = next(self._numbers)
        folder = self._scratch / str(number)
        folder.mkdir()
        run_folder = str(self._run_folder.absolute())
        fields["has_constant_noise"] = self._has_constant_noise
        return CheckPlan(role, last_step, number=number, run_folder=run_folder, folder=str(folder), **fields)

    def _start(self, title: str, plan: CheckPlan, start: Callable[[], Outcome]) -> Outcome:
        def progress() -> str:
            done = records.count_steps(Path(plan.folder))
            return f"step {done} of {plan.last_step}" if done else "starting the program"

        with self._showing(title, progress):
            outcome = start()
        name = "resumed" if plan.done_steps else plan.role
        (self._folder / f"{plan.number}-{name}.log").write_text(outcome.output)
        return outcome

    def _run_plainly(self, role: str, steps: int, noise: float = 0.0) -> list[StepRecord]:
        kept = {key: getattr(self._job, key) for key in ("command", "args", "seed", "batch_size", "threads")}
        plan = self._plan(role, steps, rounding=noise)
        job = jobs.job(**kept, workers=1)
        outcome = self._start(f"the {role} plain run", plan, lambda: self._runs.plain(job, plan))
        error = outcome.error
        name = f"`{self._report.command}`"
        tail = "".join(f"\n  | {line}" for line in outcome.output.strip().splitlines()[-TAIL_LINES:])
        where = f"its output is in {self._folder}/{plan.number}-{role}.log{tail}"
        if error is not None and not error.fix.endswith(PLAIN_LOOP_FIX):
            advice = "correct that error first" if error.fix.startswith("see ") else error.fix
            raise ScriptError(f"in the {role} plain run, {error.what}", f"{advice}; {where}")
        if not outcome.steps:
            fix = "give a command that trains, and no checkpoint of a finished run to resume"
            raise ScriptError(f"{name} has ended without a step of a PyTorch optimizer", f"{fix}; {where}")
        if (count := len(outcome.steps)) < steps and role == "first":
            marker = Path(plan.folder, CUT_SHORT)
            cause = f"was about to {marker.read_text()}, which may publish," if marker.exists() else "ends its training"
            self._report.notes.append(f"The program {cause} after step {count}, so the check ends there.")
        return outcome.steps

    def _run_shared(self, plain: list[StepRecord]) -> tuple[Job, Outcome | None]:
        """Try the ways until one shares the work. Without one, there is no outcome."""
        report = self._report
        steps = len(plain)
        reasons = []
        for key, job in self._ways(plain):
            job = jobs.job(job, save_every=steps // 2 + 1 if steps > 2 else steps - 1)
            way = f"{WAY_NAMES[key]} ({_flags(job)})"
            shutil.rmtree(self._run_folder, ignore_errors=True)
            outcome = self._start_machines(f"{job.machines} machines, with {way}", job, self._plan("shared", steps))
            if outcome.steps:
                report.machines = [each.description for each in outcome.steps[0].machines]
            if outcome.error is not None and outcome.error.fix.endswith(PLAIN_LOOP_FIX):
                raise outcome.error
            if isinstance(outcome.error, ModelError) and not _count_shared(outcome.steps):
                reasons.append(f"{way} is refused, because {outcome.error.what}")
            elif outcome.error is None and outcome.steps and not _count_shared(outcome.steps):
                reasons.append(f"with {way}, one machine computes everything, or each does")
            else:
                report.way = way
                report.notes += [f"{each[0].upper()}{each[1:]}." for each in reasons]
                self._describe_sharing(outcome, steps)
                return job, outcome
        report.findings["sharing"] = Finding("not checked", f"nothing could be shared: {'; '.join(reasons)}")
        return self._job, None

    def _ways(self, plain: list[StepRecord]) -> list[tuple[str, Job]]:
        """Return the way that the user has given, or else all that may suit. The machines might choose not to share."""
        job = self._job
        parallel = job.parallel
        if not parallel.automatic:
            return [("turns" if parallel.turns else "shares" if parallel.shares else "pipeline", job)]
        values = {"turns": [1] * job.machines, "shares": [1] * job.machines, "pipeline": job.machines}
        if max(len(each.machines[0].losses) for each in plain) < job.machines:
            del values["turns"]
        return [(key, jobs.job(job, parallel=parallel.to_table() | {key: value})) for key, value in values.items()]

    def _start_machines(self, title: str, job: Job, plan: CheckPlan) -> Outcome:
        options = {"stage_folder": str(self._scratch / "stages")}
        programs = LocalPrograms(1 if job.listen else job.machines, options)
        outcome = self._start(title, plan, lambda: self._runs.shared(job, plan, programs))
        said = [line.partition(PREFIX)[2] for line in outcome.output.splitlines() if PREFIX in line]
        warnings = dict.fromkeys(self._report.warnings + said)
        # An audit may have corrected a fault, which then shows only in its warning.
        self._report.warnings = sorted(warnings, key=lambda text: "audit" not in text)[:MAX_WARNINGS]
        return outcome

    def _resume(self, job: Job, compared: Comparison, expected: list[StepRecord]) -> Finding:
        if not checkpoint_folder.any_saved(self._run_folder):
            return Finding("not checked", NOT_SAVED)
        saved = checkpoint_folder.resumable(self._run_folder, job.machines, job.has_elastic_machines)
        done = sum(saved.manifest.versions)
        if done >= len(expected):
            return Finding("not checked", NOT_SAVED)
        plan = self._plan("shared", len(expected), done_steps=done, is_last=True)
        outcome = self._start_machines(f"resuming from step {done}", jobs.job(job, save_every=10**9), plan)
        if outcome.error is not None or len(outcome.steps) < len(expected) - done:
            return self._failure(outcome, done)
        findings = [each(expected, outcome.steps) for each in (compared.gradients, compared.losses, compared.weights)]
        if different := [each for each in findings if each.status == "differs"]:
            cause = f"the checkpoint of step {done} lacks some of the program's state, such as a counter or an iterator"
            cause += ". Derive it from the step, or save it with worker.keep"
            return replace(min(different, key=lambda each: each.step or 0), cause=reworded(cause))
        if findings[0].status != "agrees":
            return findings[0]
        count = len(outcome.steps)
        return Finding(
            "agrees", f"{count} step{'s' * (count > 1)} in new processes, from the checkpoint of step {done}"
        )

    # The findings -----------------------------------------------------------------------------------------------------

    def _failure(self, outcome: Outcome, done: int) -> Finding:
        step = done + len(outcome.steps) + 1
        error: PacelineError = outcome.error or ScriptError("the program has ended, unlike the plain one", "")
        return Finding(
            "failed", f"before the end of step {step}: {error.what}; the logs are in {self._folder}", "", step
        )

    def _describe_sharing(self, outcome: Outcome, steps: int) -> None:
        if len(outcome.steps) < steps:
            self._report.findings["sharing"] = self._failure(outcome, 0)
        elif (count := _count_shared(outcome.steps)) < steps:
            self._report.way += f", in {count} of {steps} steps"

    def _compare(self, compared: Comparison, plain: list[StepRecord], shared: list[StepRecord]) -> str:
        """Add the findings. Return how the runs' random numbers differ, if that explains a difference."""
        if not shared:
            return ""
        methods = {"gradients": compared.gradients, "losses": compared.losses, "weights": compared.weights}
        findings = {name: method(plain, shared) for name, method in methods.items()}
        step = min((each.step for each in findings.values() if each.step is not None), default=0)
        cause = comparison.other_randomness(plain, shared, step) if step else ""
        if cause:
            unknown = Finding("not checked", f"from step {step} on, {cause}")
            findings = dict.fromkeys(methods, unknown)
        self._report.findings.update(findings)
        return cause

    def _measure_speed(self, plain: list[StepRecord], shared: list[StepRecord], job: Job) -> None:
        """The first step includes the program's start, and the one after a checkpoint includes saving."""
        report = self._report
        timed = [index for index in range(1, len(plain)) if index != job.save_every]
        if timed:
            report.plain_step_s = statistics.median(plain[index].seconds for index in timed)
            report.shared_step_s = statistics.median(shared[index].seconds for index in timed)
            report.speed_up = report.plain_step_s / max(report.shared_step_s, math.ulp(1))
            report.notes += [] if job.listen else [ONE_HOST]


def _count_shared(steps: list[StepRecord]) -> int:
    """Count the steps in which several machines have each computed a part of the gradient."""
    return sum(sum(machine.has_own_work for machine in each.machines) > 1 for each in steps)


def _flags(job: Job) -> str:
    table = {key: value for key, value in job.parallel.to_table().items() if value}
    values = {key: [value] if not isinstance(value, list) else value for key, value in table.items()}
    texts = {key: ",".join(f"{v:g}" if isinstance(v, float) else str(v) for v in each) for key, each in values.items()}
    return " ".join(f"--{key.replace('_', '-')} {text}" for key, text in texts.items())
