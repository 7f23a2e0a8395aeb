"""Launch the runs of a check in a scratch folder, and collect their findings."""

import contextlib
import functools
import importlib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch

from paceline import job as jobs
from paceline.check.differences import changed_setting, first_difference
from paceline.check.kept_files import KeptFiles
from paceline.check.reference import GlobalBatchReference, LibraryReference, Reference
from paceline.check.report import Finding, Report
from paceline.check.sandbox import Sandbox, sandbox_folder
from paceline.check.trace import Trace
from paceline.check.worker_recorder import Recorder
from paceline.config import combinations
from paceline.errors import Interrupted, JobError, PacelineError, ScriptError, Suspended
from paceline.job import Job
from paceline.launching.script import pickling
from paceline.launching.script.loading import Script, TrainFunction, load, parse, verify
from paceline.model.float32 import full_precision
from paceline.run.launcher.launcher import Launcher
from paceline.store.checkpoints import checkpoint_folder
from paceline.train.data.epoch_order import digest
from paceline.train.worker import Worker
from paceline.utils.log import PREFIX

Role = Callable[[TrainFunction, Worker], None]

KEPT = (
    "script", "argv", "args", "seed", "accumulate", "batch_size", "patch_torch", "on_nan", "on_mismatch", "start_s",
    "lease_s", "piece_bytes", "recompute", "parallel",
)  # fmt: skip
APPROXIMATE = ("when", "via", "every", "outer", "merge", "codec", "codec_down", "autotune", "precision")
"""Settings that are meant to change the result."""

SANDBOX = "sandbox"
NEVER = 10**9
REFERENCE_TIMEOUT_S = 86_400.0

UNCHECKED_LOSS = (
    "Only the global batch comparison finds a summed loss. Make sure that yours is a mean over independent examples."
)
UNREPEATABLE = (
    "two identical runs already differ before any interruption. The script uses an unseeded generator, the time, a "
    "file that it changes or a nondeterministic kernel. Seed generators with worker.seed"
)

TOLERANCE = 1e-4
KEEP = "Register it with worker.keep(name, object) before the loop"


def check(job: Job, steps: int = 8, train: TrainFunction | None = None) -> Report:
    """Compare the first updates of a job on two synchronous workers with one process, and with a resumed run.

    Args:
        job: The script and its settings. Those that change the result on purpose, such as compression, are not used.
        steps: The number of updates to compare.
        train: A function to check in place of the job's script. It is pickled.

    Returns:
        The findings, which include any failure of the script.

    Raises:
        JobError: `steps` is below 2, or the job splits the model.
        ScriptError: The train function cannot be found, or makes no update.
    """
    if steps < 2:
        raise JobError(f"--steps {steps}", "give 2 or more, so that a step follows the interruption")
    combinations.require("paceline check", job)
    if train is None:
        verify(script := parse(job.script))
    else:
        script = Script(pickled=pickling.dumps(train, {}, ()))
    with tempfile.TemporaryDirectory(prefix="paceline-check-") as scratch, contextlib.closing(KeptFiles()) as kept:
        return _Check(job, script, steps, Path(scratch).resolve(), kept).run()


class _Check:
    def __init__(self, job: Job, script: Script, steps: int, scratch: Path, kept: KeptFiles) -> None:
        self._kept = kept
        self._script, self._steps, self._scratch, self._report = script, steps, scratch, Report()
        backend = ("via", "servers", "overlap") if job.via in ("servers", "allreduce") else ()
        settings = {key: getattr(job, key) for key in (*KEPT, *backend)}
        settings |= {"via": "auto"} if job.chooses_backend else {}
        self._job = jobs.job(**settings, workers=2, threads=job.threads or 1, runs=str(scratch / "runs"))
        if job.servers.hosts:
            self._job = jobs.job(self._job, servers=1)
        if unused := [key for key in APPROXIMATE if getattr(job, key) != getattr(self._job, key)]:
            listed = ", ".join(f"{key} = {jobs.shown(getattr(job, key))}" for key in unused)
            self._report.notes.append(f"These settings change the result on purpose, and were not used: {listed}.")

    def run(self) -> Report:
        report = self._report
        if failure := self._attempt(self._two_workers):
            report.findings["two workers"] = failure
            return report
        if not self._trace.steps:
            what = f"{self._job.script or 'the train function'} made no update"
            raise ScriptError(what, "call worker.prepare(), and step the optimizer that it returns")
        self._start = self._trace.read("start")
        with self._fresh_files():
            resume = self._attempt(self._resume)
        if resume.cause == UNREPEATABLE:
            report.findings["repeat"] = resume  # Every other comparison would differ for the same reason.
            return report
        report.findings["one process"] = plain = self._attempt(lambda: self._reference(Reference, self._trace))
        if plain.status in ("agrees", "not checked"):
            report.findings["global batch"] = self._attempt(self._global_batch)
        report.findings["resume"] = resume
        self._explain()
        return report

    def _explain(self) -> None:
        finding = self._report.findings.get("global batch")
        was_compared = finding is not None and finding.status in ("agrees", "differs")
        if finding is not None and finding.status == "not checked":
            self._report.notes.append(UNCHECKED_LOSS)
        if self._start["local_norms"] != self._start["batch_norms"]:
            self._report.notes.append("Not checked: the statistics that SyncBatchNorm shares among the workers.")
        if norms := self._start["local_norms"]:
            self._report.notes.append(
                f"Expected difference: batch norm (layer {norms[0]}) uses the statistics of each worker's batch, as "
                "under DDP."
                + (" The global batch was compared with these layers in eval mode." if was_compared else "")
            )
        if self._start["dropout"]:
            self._report.notes.append(
                "Expected difference: each worker draws its own dropout masks."
                + (" The global batch was compared without dropout." if was_compared else "")
            )
        if self._start["tables"]:
            self._report.notes.append("Sparse tables are compared only through their effect on the other parameters.")

    def _two_workers(self) -> None:
        self._trace = self._record("workers", with_gradients=True)

    def _reference(self, kind: type[Reference], trace: Trace) -> Finding:
        """Run a reference in a launched process, which loads the script just as the workers did."""
        result = self._scratch / f"{kind.__name__}.json"
        reference = kind(trace.folder, self._job, result)
        self._launch(reference, kind.__name__, workers=1, servers=1, patch_torch=False, start_s=REFERENCE_TIMEOUT_S)
        return msgspec.json.decode(result.read_bytes(), type=Finding)

    def _global_batch(self) -> Finding:
        trace = self._trace
        is_library = self._start["is_library"]
        if not (is_library or any(call.batches for call in trace.calls(trace.steps[0]))):
            reason = "it needs the batches of a loader given to worker.prepare(), and none could be recorded"
            return Finding("not checked", reason)
        if self._start["batch_norms"] or self._start["dropout"]:
            trace = self._attempt(lambda: self._record("neutral", is_neutral=True))
            if isinstance(trace, Finding):
                return Finding("not checked", f"the script fails without dropout and batch statistics: {trace.detail}")
        return self._reference(LibraryReference if is_library else GlobalBatchReference, trace)

    def _resume(self) -> Finding:
        expected, first = self._trace, Trace(self._scratch / "interrupted")
        try:
            self._record("interrupted", {"save_every": NEVER}, suspend_at=max(1, expected.steps[-1] * 5 // 8))
        except Suspended:
            pass
        except PacelineError as error:
            if "save_every" not in error.what:
                raise
            return Finding("not checked", str(error))
        if finding := _compare_runs(expected, first, first.steps):
            return msgspec.structs.replace(finding, cause=UNREPEATABLE)
        folder = self._scratch / "runs" / "interrupted"
        checkpoint = checkpoint_folder.newest(folder)
        if checkpoint is None or (saved := sum(checkpoint.manifest.versions)) >= expected.steps[-1]:
            return Finding("not checked", "no step follows the first point at which the run can be saved")
        found = self._record("resumed", {"save_every": NEVER, "resume": folder})
        steps = sorted(step for step in {*expected.steps, *found.steps} if step > saved)
        agreement = Finding("agrees", f"{len(steps)} steps after an interruption at step {saved}")
        return _compare_runs(expected, found, steps) or agreement

    def _record(self, name: str, settings: dict[str, Any] | None = None, **options: Any) -> Trace:
        folder = self._scratch / name
        folder.mkdir()
        self._launch(Recorder(folder, self._steps, **options), name, **(settings or {}))
        return Trace(folder)

    def _launch(self, role: Role, name: str, resume: Path | None = None, **settings: Any) -> None:
        entry = functools.partial(_enter, role, msgspec.structs.replace(self._script, path=""), str(self._scratch))
        script = Script(path=self._script.path, pickled=pickling.dumps(entry, {}, ()))
        job = jobs.job(self._job, name=resume.name if resume else name, **settings)
        try:
            with self._fresh_files():
                Launcher(job, script, [self._script.file, *job.argv], progress=False, resume=resume).run()
        finally:
            for log in sorted(Path(job.runs, job.name, "log").glob("*")) if name in ("workers", "resumed") else ():
                lines = log.read_text(errors="replace").splitlines()
                warnings = [line.removeprefix(PREFIX) for line in lines if line.startswith(PREFIX)]
                self._report.warnings = list(dict.fromkeys(self._report.warnings + warnings))

    def _fresh_files(self) -> contextlib.AbstractContextManager[object]:
        """Undo on exit what the script has written. Inside such a block, a run finds the files of the one before."""
        folder = self._scratch / SANDBOX
        return contextlib.nullcontext() if folder.exists() else sandbox_folder(folder, self._kept)

    def _attempt(self, compare: Callable[[], Any]) -> Any:
        """Return the result of `compare`, or a finding if one of its runs fails."""
        try:
            return compare()
        except Interrupted, Suspended:
            raise
        except PacelineError as error:
            advice = [part for part in error.fix.split("; ") if part and str(self._scratch) not in part]
            return Finding("failed", "; ".join([error.what, *(advice or ["`paceline train` shows the traceback"])]))


def _enter(role: Role, script: Script, scratch: str, worker: Worker) -> None:
    """Run in a launched process. A few steps of training must not replace the user's trained models."""
    sandbox = Sandbox(os.path.join(scratch, SANDBOX), [scratch])

    def after_import(name: str, patch: Callable[[Any], object]) -> None:
        with contextlib.suppress(ImportError):
            patch(importlib.import_module(name))

    sandbox.install(after_import)
    train = load(script)
    with full_precision(torch.accelerator.current_accelerator() or torch.device("cpu")):
        role(train, worker)


def _compare_runs(expected: Trace, found: Trace, steps: list[int]) -> Finding | None:
    """Return the first difference in these steps, with the cause that it would have after a resume."""
    for step in steps:
        if (step in found.steps) != (step in expected.steps):
            cause = "the loop's step count restarts on resume. Count with worker.steps(n) or worker.epochs(n)"
            return Finding("differs", f"only one of the runs made step {step}", cause, step)
        before = expected.weights(max((each for each in expected.steps if each < step), default=0))
        if finding := first_difference(step, before, expected.weights(step), found.weights(step), TOLERANCE, {}):
            return msgspec.structs.replace(finding, cause=_cause_after_resume(expected, found, step))
    return None


def _cause_after_resume(expected: Trace, found: Trace, step: int) -> str:
    for one, other in ((expected, found), (expected.peer, found.peer)):
        for old, new in zip(one.calls(step), other.calls(step), strict=False):
            if changed := changed_setting(new.settings, old.settings, "after resuming", "without the interruption"):
                return f"{changed}. The schedule's position, such as an enumerate() index, is not restored. {KEEP}"
            for before, after in zip(old.batches[::-1], new.batches[::-1], strict=False):
                if digest(before["data"]) != digest(after["data"]):
                    return f"the batches differ: the dataset or loader has state that is not restored. {KEEP}"
                if digest(before["random"]) != digest(after["random"]):
                    return "the random states differ: the script seeds or draws differently after resuming"
    return (
        "batches, random states and hyperparameters agree, so the step uses other state that is not restored, such as "
        f"an iterator, an enumerate() index or a library's object. {KEEP}"
    )
