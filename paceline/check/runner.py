"""Order the runs of a check, and turn their records into a report. Each mode has its own order, in a subclass."""

import contextlib
import itertools
import math
import socket
import statistics
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline import job as jobs
from paceline.check import comparison
from paceline.check.comparison import Comparison
from paceline.check.records import StepRecord
from paceline.check.report import Finding, Report
from paceline.check.runs import RUN, Outcome, Runs, Showing
from paceline.check.trace import Trace
from paceline.ddp import launch_commands
from paceline.errors import JobError, ModelError, PacelineError, SaveError, ScriptError
from paceline.job import Job
from paceline.launching.program import command
from paceline.launching.program.channel import PLAIN_LOOP_FIX
from paceline.launching.program.check_plan import Role
from paceline.launching.script.loading import parse
from paceline.launching.ssh.remote_hosts import check_places
from paceline.run.launcher.launcher import Launcher, check_process_count
from paceline.store.checkpoints import checkpoint_folder
from paceline.train.data.epoch_order import digest
from paceline.utils.advice import reworded
from paceline.utils.log import PREFIX
from paceline.utils.phrases import plural

REPORT = "report.txt"
EXAMPLE = "paceline check --machines 2 -- python train.py"
WAIT_S = 1800.0
TAIL_LINES = 15
MAX_WARNINGS = 8
NEVER = 10**9

UNUSED = {"codec": "none", "codec_down": "none", "every": 1, "outer": "", "accumulate": 1, "precision": "fp32"}
"""The plain command has nothing like these settings, so they get these values."""

WAY_NAMES = {"turns": "passes in turn", "shares": "a divided batch", "pipeline": "a pipeline"}

DROPOUT = "Dropout was off in all runs, because machines draw other masks than one process."
CONSTANT_NOISE = "Machines draw other noise than one process, so a constant has replaced it in the compared runs."
NOT_SAVED = "the run could not save before its last step. A warning says why, or else raise --steps"
ONE_HOST = "The machines shared this host. For the speed-up of real ones, add --hosts or --listen."

KEPT_FOR_WORKERS = (
    "command", "args", "seed", "accumulate", "batch_size", "patch_torch", "on_nan", "on_mismatch", "start_s", "lease_s",
    "piece_bytes", "recompute", "machines", "parallel",
)  # fmt: skip
APPROXIMATE = ("when", "via", "every", "outer", "merge", "codec", "codec_down", "autotune", "precision")
"""The workers' settings that are meant to change the result."""

UNCHECKED_LOSS = (
    "Only the global batch comparison finds a summed loss. Make sure that yours is a mean over independent examples."
)
UNREPEATABLE = (
    "two identical runs already differ before any interruption. The script uses an unseeded generator, the time, a "
    "file that it changes or a nondeterministic kernel. Seed generators with worker.seed"
)
KEEP = "Derive it from the step, or save it with worker.keep"


def check(
    job: Job,
    steps: int = 8,
    wait_s: float = WAIT_S,
    showing: Showing = lambda *_: contextlib.nullcontext(),
    on_ready: Callable[[Launcher], object] = lambda _: None,
) -> Report:
    """Compare the first updates of a job with those of plain PyTorch, and with a resumed run.

    Args:
        job: The command or the train function, and the settings. Those that change the result on purpose are not used.
        steps: The number of updates to compare.
        wait_s: How long a run may take for its next update.
        showing: Shows the progress.
        on_ready: Is called once other machines can join.

    Returns:
        The report. Its text is also in a new folder in `job.runs`, beside the output of the runs.

    Raises:
        JobError: A setting does not suit a check.
        ScriptError: The program makes no update, fails without paceline, or is one that `paceline run` does not accept.
    """
    function = [job.script, *job.argv] if job.script else []
    job = _with_command(job)
    _validate(job, steps, wait_s)
    kind = _DdpCheck if job.ddp else _MachinesCheck if job.is_pooled else _WorkersCheck
    with contextlib.closing(Runs(_new_folder(job), wait_s, showing, on_ready)) as runs:
        runs.function = function
        runs.prepare_hosts(job)
        report = Report(command=command.shown(job.command))
        kind(job, runs, report).run(steps)
        report = report.without_secrets(job.command)
        (runs.folder / REPORT).write_text(f"{report}\n")
        return replace(report, file=str(runs.folder / REPORT))


def _with_command(job: Job) -> Job:
    """Turn a train function into the command that calls it. Not even its script's first lines may run unguarded."""
    if not job.script:
        return job
    parse(job.script)
    caller = [] if command.TRAIN_FUNCTION.fullmatch(job.script) else ["-m", command.CALL_TRAIN_FUNCTION]
    return jobs.job(job, script="", argv=[], command=[*caller, job.script, *job.argv])


def _validate(job: Job, steps: int, wait_s: float) -> None:
    if steps < 2:
        raise JobError(f"--steps {steps}", "give 2 or more, so that a step follows the interruption")
    if not wait_s > 0:
        raise JobError(f"--wait-s {wait_s:g}", "give a positive number of seconds")
    if not job.command:
        raise JobError("there is nothing to check", f"give script.py:function, or a command as in `{EXAMPLE}`")
    if job.hosts and (job.ddp or not job.is_pooled):
        fix = (
            "check them without --hosts, and test the hosts with `paceline check --hosts` or `paceline doctor --hosts`"
        )
        raise JobError("a check of workers or of --ddp runs on this machine, and cannot use --hosts", fix)
    if job.hosts:
        check_places(job, 1 + len(job.hosts), may_grow=True)
    if not job.ddp:
        command.resolve(job.command)
    check_process_count(1 if job.listen or job.hosts else job.machines, job.shards)


def _new_folder(job: Job) -> Path:
    """Create the folder for the report and the logs, under a name that nothing else has."""
    stem = job.name or time.strftime("check-%Y%m%d-%H%M%S")
    names = itertools.chain([stem], (f"{stem}-{number}" for number in itertools.count(2)))
    try:
        Path(job.runs).mkdir(parents=True, exist_ok=True)
        folder = next(path for name in names if not (path := Path(job.runs, name)).exists())
        folder.mkdir()
    except OSError as error:
        raise SaveError(f"cannot create a folder in {job.runs}: {error}", "give another one with --runs") from None
    return folder


class _Check(ABC):
    """What the modes have in common. `run` fills in the report."""

    def __init__(self, job: Job, runs: Runs, report: Report) -> None:
        self._runs = runs
        self._report = report
        self._fields: dict[str, Any] = {}
        """What the plans of all runs have in common."""
        self._job = jobs.job(self._checked_job(job), runs=str(runs.folder), name=RUN)

    @abstractmethod
    def _checked_job(self, job: Job) -> Job:
        """Return the job of the shared runs, and note the settings that it leaves out."""

    @abstractmethod
    def run(self, steps: int) -> None:
        """Start the runs, and add their findings."""

    def _note(self, text: str) -> None:
        if text not in self._report.notes:
            self._report.notes.append(text)

    def _without_unused(self, job: Job) -> Job:
        unused = {key: value for key, value in UNUSED.items() if getattr(job, key) != value}
        if unused:
            listed = ", ".join(f"{key} = {getattr(job, key)}" for key in unused)
            self._note(f"The plain command has nothing like these settings, so none was used: {listed}.")
        return jobs.job(job, **unused)

    def _start(self, title: str, job: Job, role: Role, steps: int, **fields: Any) -> Outcome:
        outcome = self._runs.start(title, job, role, steps, **self._fields | fields)
        if role in ("shared", "workers"):
            said = [line.partition(PREFIX)[2] for line in outcome.output.splitlines() if PREFIX in line]
            warnings = dict.fromkeys(self._report.warnings + said)
            # An audit may have corrected a fault, which then shows only in its warning.
            self._report.warnings = sorted(warnings, key=lambda text: "audit" not in text)[:MAX_WARNINGS]
        return outcome

    def _run_plainly(self, job: Job, steps: int) -> tuple[list[StepRecord], Comparison]:
        """Return the records of a run without paceline, and the judge that a second one with rounding noise gives."""
        first = self._run_once_plainly(job, "first", steps, 0.0)
        self._note_length(first, steps)
        noise = comparison.second_run_noise(max(each.rounding for each in first.steps))
        second = self._run_once_plainly(job, "second", first.last_step, noise)
        if first.steps[-1].has_dropout:
            self._note(DROPOUT)
        return first.steps, Comparison(first.steps, second.steps)

    def _run_once_plainly(self, job: Job, role: Role, steps: int, noise: float) -> Outcome:
        outcome = self._start(f"the {role} plain run", job, role, steps, rounding=noise)
        error = outcome.error
        if error is not None and not error.fix.endswith(PLAIN_LOOP_FIX):
            advice = "correct that error first" if error.fix.startswith("see ") else error.fix
            raise ScriptError(f"in the {role} plain run, {error.what}", f"{advice}; {_end_of_output(outcome)}")
        self._require_steps(outcome)
        return outcome

    def _require_steps(self, outcome: Outcome) -> None:
        if not outcome.steps:
            what = f"`{self._report.command}` has ended without a step of a PyTorch optimizer"
            fix = "give a command that trains, and no checkpoint of a finished run to resume"
            raise ScriptError(what, f"{fix}; {_end_of_output(outcome)}")

    def _note_length(self, first: Outcome, steps: int) -> None:
        if first.last_step < steps:
            cause = f"was about to {first.cut_short}, which may publish," if first.cut_short else "ends its training"
            self._note(f"The program {cause} after step {first.last_step}, so the check ends there.")

    def _compare(self, compared: Comparison, plain: list[StepRecord], shared: list[StepRecord]) -> str:
        """Add the findings. Return how the runs' random numbers differ, if that explains a difference."""
        if not shared:
            return ""
        findings = compared.findings(plain, shared)
        difference = _earliest(findings)
        step = difference.step if difference else None
        cause = comparison.other_randomness(plain, shared, step) if step else ""
        if cause:
            findings = dict.fromkeys(findings, Finding("not checked", f"from step {step} on, {cause}"))
        self._report.findings.update(findings)
        return cause

    def _resume(self, job: Job, role: Role, compared: Comparison, expected: Outcome, **fields: Any) -> Finding:
        """Continue the latest shared run from its checkpoint, and compare the remaining steps with that run's."""
        if not checkpoint_folder.any_saved(self._runs.run_folder):
            return Finding("not checked", NOT_SAVED)
        saved = checkpoint_folder.resumable(self._runs.run_folder, job.machines, job.has_elastic_machines)
        done = sum(saved.manifest.versions)
        if done >= expected.last_step:
            return Finding("not checked", NOT_SAVED)
        job = jobs.job(job, save_every=NEVER)
        title = f"resuming from step {done}"
        outcome = self._start(title, job, role, expected.last_step, done_steps=done, is_last=True, **fields)
        if outcome.error is not None or outcome.last_step < expected.last_step:
            return self._failure(outcome, done)
        findings = compared.findings(expected.steps, outcome.steps)
        if difference := _earliest(findings):
            return replace(difference, cause=reworded(self._cause_after_resume(done, difference.step or 0)))
        if "agrees" not in (findings["gradients"].status, findings["weights"].status):
            return findings["gradients"]
        count = expected.last_step - done
        return Finding("agrees", f"{plural(count, 'step')} in new processes, from the checkpoint of step {done}")

    def _cause_after_resume(self, done: int, step: int) -> str:
        return (
            f"the checkpoint of step {done} lacks some of the program's state, such as a counter or an iterator. {KEEP}"
        )

    def _failure(self, outcome: Outcome, done: int = 0) -> Finding:
        step = max(done, outcome.last_step) + 1
        error: PacelineError = outcome.error or ScriptError("the program has ended, unlike in its first run", "")
        # The run's folder is deleted, so advice that names it would mislead.
        advice = [part for part in error.fix.split("; ") if part and not part.startswith("see ")]
        advice = [part for part in advice if str(self._runs.folder) not in part]
        parts = [f"before the end of step {step}: {error.what}", *advice, f"its output is in {outcome.log}"]
        return Finding("failed", "; ".join(parts), "", step)


class _MachinesCheck(_Check):
    """Machines must train as one process: run it twice, then the machines, and then those again from a checkpoint."""

    def _checked_job(self, job: Job) -> Job:
        return jobs.job(self._without_unused(job), on_failure="stop", replicas=0, log_with="none")

    def run(self, steps: int) -> None:
        kept = {key: getattr(self._job, key) for key in ("command", "args", "seed", "batch_size", "threads")}
        plain, compared = self._run_plainly(jobs.job(**kept, workers=1), steps)
        job, shared = self._run_shared(plain)
        if shared is None:
            return
        cause = self._compare(compared, plain, shared.steps)
        if cause.startswith(comparison.DRAWS_NOISE) and not self._fields:
            self._fields = {"has_constant_noise": True}
            self._note(CONSTANT_NOISE)
            self.run(len(plain))
        elif len(shared.steps) == len(plain):
            self._measure_speed(plain, shared.steps, job)
            self._report.findings["resume"] = self._resume(job, "shared", compared, shared)

    def _run_shared(self, plain: list[StepRecord]) -> tuple[Job, Outcome | None]:
        """Try the ways until one shares the work. Without one, there is no outcome."""
        report = self._report
        steps = len(plain)
        reasons = []
        for key, job in self._ways(plain):
            job = jobs.job(job, save_every=_saved_step(steps))
            way = f"{WAY_NAMES[key]} ({_flags(job)})"
            outcome = self._start(f"{job.machines} machines, with {way}", job, "shared", steps)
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
                for reason in reasons:
                    self._note(f"{reason[0].upper()}{reason[1:]}.")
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

    def _describe_sharing(self, outcome: Outcome, steps: int) -> None:
        if len(outcome.steps) < steps:
            self._report.findings["sharing"] = self._failure(outcome)
        elif (count := _count_shared(outcome.steps)) < steps:
            self._report.way += f", in {count} of {steps} steps"

    def _measure_speed(self, plain: list[StepRecord], shared: list[StepRecord], job: Job) -> None:
        """The first step includes the program's start, and the one after a checkpoint includes saving."""
        report = self._report
        timed = [index for index in range(1, len(plain)) if index != job.save_every]
        if timed:
            report.plain_step_s = statistics.median(plain[index].seconds for index in timed)
            report.shared_step_s = statistics.median(shared[index].seconds for index in timed)
            report.speed_up = report.plain_step_s / max(report.shared_step_s, math.ulp(1))
            report.notes += [] if job.listen or job.hosts else [ONE_HOST]


class _DdpCheck(_Check):
    """The ranks of `ddp` must train as under torchrun: run that twice, and then them. The program resumes by itself."""

    def _checked_job(self, job: Job) -> Job:
        if job.listen:
            raise JobError("--listen, but a check with --ddp runs all ranks on this host", "leave it out")
        return jobs.job(self._without_unused(job), max_restarts=0)

    def run(self, steps: int) -> None:
        job = self._job
        workers = job.workers if job.names_workers else None
        rank = launch_commands.read_command(job.command, workers)
        ranks = launch_commands.arrange(
            rank, workers=workers, devices=None, has_listen=False, max_restarts=None
        ).workers
        torchrun = [sys.executable, "-m", "paceline.check.local_torchrun"]
        variables = [f"{name}={value}" for name, value in rank.environment.items() if not name.startswith("MASTER_")]
        variables.append(f"GLOO_SOCKET_IFNAME={socket.if_indextoname(1)}")  # All ranks are here, so loopback suffices.
        words = [*torchrun, f"--nproc-per-node={ranks}", "--no-python", "env", *variables, *command.resolve(rank.words)]
        plain, compared = self._run_plainly(jobs.job(job, command=words), steps)
        shared = self._start(f"{ranks} ranks", job, "shared", len(plain))
        self._report.way = f"--ddp with {ranks} ranks, against torchrun"
        if len(shared.steps) < len(plain):
            self._report.findings["sharing"] = self._failure(shared)
        self._compare(compared, plain, shared.steps)


class _WorkersCheck(_Check):
    """Workers and the ranks of a split model get their batches from the run, so one process can only repeat them.

    They therefore run first. A second run shows whether they repeat themselves, and saves the checkpoint to resume.
    """

    def _checked_job(self, job: Job) -> Job:
        backend = ("via", "servers", "overlap") if job.via in ("servers", "allreduce") else ()
        kept = {key: getattr(job, key) for key in (*KEPT_FOR_WORKERS, *backend)}
        kept |= {"via": "auto"} if job.chooses_backend else {}
        kept |= {"servers": 1} if job.servers.hosts or job.servers.placement == "colocated" else {}
        kept |= {"workers": 2}
        if job.parallel.ranks > 1:  # The reference joins the batches of at most two workers or fsdp ranks.
            fsdp = min(2, job.parallel.fsdp)
            workers = 1 if fsdp > 1 else min(2, job.max_workers)
            kept |= {"parallel": job.parallel.to_table() | {"fsdp": fsdp}, "workers": workers, "accumulate": 1}
        checked = jobs.job(**kept, threads=job.threads or 1, on_failure="stop", save_every=0, log_with="none")
        if unused := [key for key in (*APPROXIMATE, "accumulate") if getattr(job, key) != getattr(checked, key)]:
            listed = ", ".join(f"{key} = {jobs.shown(getattr(job, key))}" for key in unused)
            self._note(f"These settings change the result on purpose, and were not used: {listed}.")
        return checked

    def run(self, steps: int) -> None:
        job = self._job
        findings = self._report.findings
        is_split = job.parallel.ranks > 1
        self._report.way = plural(job.workers, "worker") + f", {job.parallel}" * is_split
        self._fields = {"keeps_dropout": True}
        first = self._start(self._report.way, job, "workers", steps, trace=self._trace("first"))
        if isinstance(first.error, ScriptError) and not first.steps:
            raise first.error
        if first.error is not None:
            findings["two workers"] = self._failure(first)
            return
        self._require_steps(first)
        self._note_length(first, steps)
        name, resume = self._repeat_and_resume(first)
        if name == "resume":  # After a failed repetition, every other comparison would differ for the same reason.
            if not is_split:  # The ranks of a split model record no whole gradients.
                findings["one process"] = self._reference("one process", first.last_step, "first")
            if is_split or findings["one process"].status in ("agrees", "not checked"):
                findings["global batch"] = self._global_batch(first)
            self._explain(first)
        findings[name] = resume

    def _trace(self, name: str) -> str:
        (folder := self._runs.scratch / f"trace-{name}").mkdir(exist_ok=True)
        return str(folder)

    def _repeat_and_resume(self, first: Outcome) -> tuple[str, Finding]:
        compared = Comparison(first.steps, first.steps, comparison.REPEAT_FLOOR)
        job = jobs.job(self._job, save_every=_saved_step(first.last_step) or NEVER)
        with self._runs.same_files():
            second = self._start("the same again", job, "workers", first.last_step, trace=self._trace("second"))
            if second.last_step < first.last_step:
                return "resume", self._failure(second)
            if difference := _earliest(compared.findings(first.steps, second.steps)):
                return "repeat", replace(difference, cause=UNREPEATABLE)
            return "resume", self._resume(job, "workers", compared, second, trace=self._trace("resumed"))

    def _cause_after_resume(self, done: int, step: int) -> str:
        for rank in range(2):
            expected, found = (Trace(Path(self._trace(name)), rank).calls(step) for name in ("second", "resumed"))
            for old, new in zip(expected, found, strict=False):
                if changed := comparison.changed_setting(new.settings, old.settings, "after resuming", "otherwise"):
                    return f"{changed}. The schedule's position, such as an enumerate() index, is not restored. {KEEP}"
                for before, after in zip(old.batches[::-1], new.batches[::-1], strict=False):
                    if digest(before["data"]) != digest(after["data"]):
                        return f"the batches differ: the dataset or loader has state that is not restored. {KEEP}"
                    if digest(before["random"]) != digest(after["random"]):
                        return "the random states differ: the script seeds or draws differently after resuming"
        return super()._cause_after_resume(done, step)

    def _reference(self, role: Role, steps: int, trace: str) -> Finding:
        """Let one process repeat a trace. It sees the workers' job, and so sizes everything as they have."""
        job = self._job
        if job.parallel.ranks > 1:
            job = jobs.job(job, machines=1, parallel={"fsdp": job.parallel.fsdp})
        fields = {"trace": self._trace(trace), "keeps_dropout": role == "one process"}
        outcome = self._start(f"comparing with {role}", job, role, steps, **fields)
        if outcome.error is None and outcome.finding is not None:
            return outcome.finding
        last_line = outcome.output.strip().rpartition("\n")[2]
        if role == "global batch":
            return Finding("not checked", f"the script fails on a batch of twice the size: {last_line}")
        return replace(self._failure(outcome), cause=last_line)

    def _global_batch(self, first: Outcome) -> Finding:
        trace = Trace(Path(self._trace("first")))
        start = trace.read("start")
        if not (start["is_library"] or any(call.batches for call in trace.calls(first.steps[0].step))):
            reason = "it needs the batches of a loader given to worker.prepare(), and none could be recorded"
            return Finding("not checked", reason)
        if not (start["batch_norms"] or first.steps[-1].has_dropout):
            return self._reference("global batch", first.last_step, "first")
        title = "the same without dropout and batch statistics"
        fields = {"trace": self._trace("neutral"), "keeps_dropout": False}
        neutral = self._start(title, self._job, "workers", first.last_step, **fields)
        if neutral.error is not None:
            detail = self._failure(neutral).detail
            return Finding("not checked", f"the script fails without dropout and batch statistics, {detail}")
        return self._reference("global batch", first.last_step, "neutral")

    def _explain(self, first: Outcome) -> None:
        start = Trace(Path(self._trace("first"))).read("start")
        finding = self._report.findings.get("global batch")
        was_compared = finding is not None and finding.status in ("agrees", "differs")
        if finding is not None and finding.status == "not checked":
            self._note(UNCHECKED_LOSS)
        if start["local_norms"] != start["batch_norms"]:
            self._note("Not checked: the statistics that SyncBatchNorm shares among the workers.")
        if norms := start["local_norms"]:
            self._note(
                f"Expected difference: batch norm (layer {norms[0]}) uses the statistics of each worker's batch, as "
                "under DDP." + " The global batch was compared with these layers in eval mode." * was_compared
            )
        if first.steps[-1].has_dropout:
            self._note(
                "Expected difference: each worker draws its own dropout masks."
                + " The global batch was compared without dropout." * was_compared
            )
        if start["tables"]:
            self._note("Sparse tables are compared only through their effect on the other parameters.")


def _saved_step(steps: int) -> int:
    """Return the step just after the middle, so that some follow the checkpoint."""
    return steps // 2 + 1 if steps > 2 else steps - 1


def _earliest(findings: dict[str, Finding]) -> Finding | None:
    """Return the difference at the earliest step, if there is any."""
    different = (each for each in findings.values() if each.status == "differs")
    return min(different, key=lambda each: each.step or 0, default=None)


def _end_of_output(outcome: Outcome) -> str:
    tail = "".join(f"\n  | {line}" for line in outcome.output.strip().splitlines()[-TAIL_LINES:])
    return f"its output is in {outcome.log}{tail}"


def _count_shared(steps: list[StepRecord]) -> int:
    """Count the steps in which several machines have each computed a part of the gradient."""
    return sum(sum(machine.has_own_work for machine in each.machines) > 1 for each in steps)


def _flags(job: Job) -> str:
    table = {key: value for key, value in job.parallel.to_table().items() if value}
    values = {key: [value] if not isinstance(value, list) else value for key, value in table.items()}
    texts = {key: ",".join(f"{v:g}" if isinstance(v, float) else str(v) for v in each) for key, each in values.items()}
    return " ".join(f"--{key.replace('_', '-')} {text}" for key, text in texts.items())
