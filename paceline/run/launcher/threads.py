"""Run all workers and servers as threads of this process, for debugging and tests."""

import logging
import secrets
import shutil
import socket
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from paceline import job as jobs
from paceline.client.interrupts import Interrupts
from paceline.config import combinations
from paceline.errors import Interrupted, PacelineError, Stopped, TrainError
from paceline.job import Job
from paceline.launching.emulated_hosts import check_throttling
from paceline.launching.processes.spec import ProcessSpec
from paceline.launching.script.loading import check, load, parse
from paceline.links import transport
from paceline.monitor.trackers.process import tracking
from paceline.run.launcher.launcher import check_process_count
from paceline.run.session.server_session import run_server
from paceline.run.session.worker_session import run_worker
from paceline.store.events.event_log import EventLog
from paceline.store.events.summary import write_metrics
from paceline.store.run import Run, make_or_reopen
from paceline.train import rng_state

logger = logging.getLogger(__name__)


def launch_threads(
    train: Callable[[Any], Any], job: Job | None = None, /, *, resume: Path | None = None, **settings: Any
) -> Run:
    """Train like `launch`, with the same protocol but threads in place of processes.

    Workers share the GIL and the global RNG, so runs are slow, and those that use random numbers are not reproducible.

    Args:
        train: A function that takes the worker.
        job, resume, **settings: As for `launch`, but `resume` takes no settings from the saved run.

    Returns:
        The finished run.

    Raises:
        PacelineError: As for `launch`.
    """
    check(train)
    return _Threads(jobs.job(job, **settings), train, resume=resume).run()


def launch_debug(train: Callable[[Any], Any] | str, job: Job, resume: Path | None = None) -> Run:
    """Run one worker in the calling thread, so that breakpoints and exceptions behave as in a plain script."""
    if isinstance(train, str):
        script = parse(train)
        sys.path[:] = script.search_path(sys.path)
        sys.argv[:] = [script.file, *job.argv]
        train = load(script)
    check(train)
    if job.workers > 1:
        logger.info("debug: running one worker instead of %d", job.workers)
    slow = {rank: factor for rank, factor in job.slow.items() if rank == 0}
    return _Threads(jobs.job(job, workers=1, slow=slow), train, debug=True, resume=resume).run()


class _Threads:
    """A run in one process. With `debug`, the only worker is the calling thread."""

    def __init__(self, job: Job, train: Callable[[Any], Any], debug: bool = False, resume: Path | None = None) -> None:
        combinations.require("debug = True" if debug else "launch_threads", job)
        check_process_count(job.workers, job.shards)
        check_throttling(job, "the workers are threads of one process")
        self._job = job
        self._train = train
        self._debug = debug
        self._resume = resume
        self._token = secrets.token_bytes(32)
        self._errors: list[tuple[str, BaseException]] = []
        self._interrupts = Interrupts()
        """Stops the run through server 0."""

    def run(self) -> Run:
        before = rng_state.states()
        try:
            with (
                make_or_reopen(self._job, self._resume) as (self._folder, self._checkpoint),
                tracking(self._job.log_with, self._folder / "job.toml"),
            ):
                return self._run()
        finally:
            rng_state.restore(before)  # As with processes, the caller's RNG is unaffected.

    def _run(self) -> Run:
        place = tempfile.mkdtemp(prefix="paceline-")
        bound = [transport.bind(f"unix:{place}/server-{index}") for index in range(self._job.shards)]
        self._addresses = [address for _, address in bound]
        threads = [self._thread("server", index, sock) for index, (sock, _) in enumerate(bound)]
        threads += [self._thread("worker", rank) for rank in range(0 if self._debug else self._job.workers)]
        try:
            for thread in threads:
                thread.start()
            if self._debug:
                self._body("worker", 0)
            for thread in threads:
                thread.join()
        finally:
            shutil.rmtree(place, ignore_errors=True)
        write_metrics(self._folder)
        if self._errors:
            raise self._error()
        return Run(self._folder)

    def _thread(self, *arguments: Any) -> threading.Thread:
        return threading.Thread(target=self._body, args=arguments, daemon=True)

    def _body(self, role: Any, index: int, listener: socket.socket | None = None) -> None:
        spec = ProcessSpec(
            role=role,
            index=index,
            incarnation=0,
            job=jobs.to_table(self._job),
            addresses=self._addresses,
            token=self._token,
            folder=str(self._folder),
            threads=torch.get_num_threads() if self._debug else 1,
            checkpoint=self._checkpoint,
        )
        log = EventLog(self._folder / "events" / f"{role}-{index}.jsonl")
        is_known = listener is not None

        def find() -> Callable[[Any], Any]:
            nonlocal is_known
            is_known = True
            return self._train_debug if self._debug else self._train

        try:
            if listener is not None:
                run_server(spec, listener, log, None if index else self._interrupts)
            else:
                run_worker(spec, find, log)
        except BaseException as error:
            self._errors.append((f"{role}-{index}", error))
            if not is_known:  # The coordinator cannot detect this failure.
                self._interrupts.was_received = True
                self._interrupts.on_first()
        finally:
            log.close()

    def _train_debug(self, worker: Any) -> None:
        """Wrap the script's exception, so that only the caller prints its traceback."""
        try:
            self._train(worker)
        except PacelineError, Stopped:
            raise
        except BaseException as error:
            if isinstance(error, SystemExit) and not error.code:
                raise
            raise TrainError(f"worker 0: {type(error).__name__}: {error}", "fix the script") from error

    def _error(self) -> BaseException:
        """Return the error that ended the run. In debug mode, prefer the script's own exception."""
        by_name = dict(reversed(self._errors))
        error = by_name.get("server-0")
        if error is None or isinstance(error, Interrupted):
            error = self._errors[0][1]
        if self._debug and (mine := by_name.get("worker-0")) is not None:
            error = mine.__cause__ or mine
        elif not isinstance(error, PacelineError):
            failed = RuntimeError(f"the run failed: {error!r}")
            failed.__cause__ = error
            return failed
        return error
