"""`paceline.federated.run_site()`: wait for studies, and take part in each from a fresh process.

This process never imports a script. It asks the server which study is running, which does not count as a connection.
"""

import contextlib
import logging
import math
import multiprocessing
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from paceline.errors import AuthError, JobError, PacelineError, ServerLost, SiteStopped
from paceline.federated.deployment import approved_code, joining, keys, site_file, study_process, wire
from paceline.federated.deployment.connection import OtherEnrolment, current_study
from paceline.federated.deployment.study_process import Assignment, Report
from paceline.federated.report.text import printable
from paceline.launching.processes import interpreter
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.script.loading import stop_loading
from paceline.store import folder_lock
from paceline.supervisor.child import Subprocess
from paceline.utils import signals

logger = logging.getLogger(__name__)

FIRST_RETRY_S = 1.0
MAX_RETRY_S = 60.0
MAX_CRASHES_AT_IMPORT = 2
"""After so many, the site tells the server, which would otherwise wait for it without knowing why."""

WATCH_S = 10.0
"""During a study, the time between two questions whether the server has moved on to another."""

STALE_S = 20.0
SAVING_S = 3600.0
"""How long a study's process may then go on: in general, and while it saves the final model."""

EXIT_S = 10.0
MAX_WARNINGS = 100


def run_site(file: str | os.PathLike[str], *, stop: threading.Event | None = None) -> None:
    """Run a lasting site, which takes part in one study after another until it is stopped. It opens no port.

    The server can only select one of the listed scripts, and cannot relax the file's limits or rules.

    Args:
        file: The site's TOML file. A change to it takes effect when a study starts or resumes.
        stop: Setting this event ends the site, as SIGTERM and Ctrl-C do.

    Raises:
        JobError: At the start, the file is invalid, a hash is missing or wrong, or another process uses the folder.
        AuthError: The key is revoked or used elsewhere, or the server has another protocol version.
        Interrupted: The process received SIGTERM.
    """
    stop_loading()
    for script in site_file.read(file := Path(file).expanduser().absolute()).scripts.values():
        approved_code.verify(script)
    use_exit_codes()
    with signals.raising(lambda: SiteStopped("the site was stopped by SIGTERM", "run the same command to continue")):
        LastingSite(file, stop or threading.Event()).run()


class LastingSite:
    """Joins each start of the server once, and again after a crash or a lost link."""

    def __init__(self, file: Path, stop: threading.Event) -> None:
        self._file = file
        self._stop = stop
        self._key, self._folder = self._read()
        self._session = ""
        self._join_at_s = 0.0
        self._retry_s = FIRST_RETRY_S
        self._crashes_at_import = 0
        self._warned: set[str] = set()
        self._has_asked = False

    def run(self) -> None:
        while not self._stop.is_set():
            with self._locked():
                logger.info("site %s waits for a study at %s", self._key.name, self._key.address)
                study = self._next_study()
            if study:
                with self._locked():  # The folder may have been replaced in the meantime.
                    self._take_part(study)

    def _read(self) -> tuple[keys.SiteKey, Path]:
        config = site_file.read(self._file)
        key = keys.read(config.key, keys.SiteKey, "a site's key").at(config.address)
        return key, joining.site_folder(config.key, key, config.folder)

    def _warn_once(self, error: PacelineError) -> None:
        if error.what not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add(error.what)
            logger.warning("%s", error)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with contextlib.suppress(OSError):  # The lock reports the error.
            self._folder.mkdir(0o700, parents=True)
        with folder_lock.locked(self._folder):
            yield

    def _next_study(self) -> wire.Study | None:
        """Wait for a study to join. Return None if the site is stopped first."""
        while True:
            try:
                self._key, self._folder = self._read()
            except JobError as error:  # The last valid key is enough to tell the server that the file is invalid.
                self._warn_once(error)
            if (study := self._ask()) and study.is_open:
                if study.session != self._session:
                    self._session = study.session
                    self._join_at_s = 0.0
                    self._retry_s = FIRST_RETRY_S
                    self._crashes_at_import = 0
                if time.monotonic() >= self._join_at_s:
                    return study
            if self._stop.wait(joining.POLL_S):
                return None

    def _ask(self) -> wire.Study | None:
        is_first = not self._has_asked
        self._has_asked = True
        try:
            return current_study(self._key)
        except ServerLost as lost:
            if is_first:
                logger.info("%s; that is normal between studies", lost.what)
        except OtherEnrolment as error:  # Whoever answers has not proved to be the server, and may not end the site.
            self._warn_once(error)
        return None

    def _take_part(self, study: wire.Study) -> None:
        logger.info("starting the study %s", printable(study.name))
        self._warned.clear()
        refusal = "the script's process crashes at import" if self._crashes_at_import >= MAX_CRASHES_AT_IMPORT else ""
        assignment = Assignment(str(self._file), str(self._folder), self._key, study, refusal)
        with contextlib.closing(_Child(assignment)) as child:
            self._watch(child)
        report = child.report()
        if report.status == "refused":
            raise AuthError(report.what, report.fix)
        if report.status == "ended":
            self._join_at_s = math.inf
        elif report.status != "lost" and not self._stop.is_set():
            logger.error("the study's process ended with code %s; retrying in %g s", child.poll(), self._retry_s)
            self._crashes_at_import += report.status == "started"
            self._join_at_s = time.monotonic() + self._retry_s
            self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)

    def _watch(self, child: _Child) -> None:
        """Wait for the child. A script that hangs must not keep the site out of later studies."""
        asked_s = time.monotonic()
        stale_since_s = math.inf
        while child.poll() is None and not self._stop.wait(0.1):
            now_s = time.monotonic()
            if now_s - stale_since_s > (SAVING_S if child.report().status == "saving" else STALE_S):
                logger.warning("the server has started anew, so the earlier study's process is being stopped")
                return
            if stale_since_s == math.inf and now_s - asked_s >= WATCH_S:
                if (study := self._ask()) and study.session != self._session:
                    stale_since_s = now_s
                asked_s = time.monotonic()


class _Child(Subprocess):
    """A running `study_process`, with the processes that its script starts."""

    def __init__(self, assignment: Assignment) -> None:
        self._pipe, theirs = multiprocessing.Pipe()
        self._report = Report("started")
        with theirs:
            self._pipe.send_bytes(msgspec.json.encode(assignment))  # The key stays off the command line.
            super().__init__(
                interpreter.command(study_process.__name__, str(theirs.fileno())),
                os.environ | interpreter.path_variables() | interpreter.hash_seed_variables(),
                files=[theirs.fileno()],
                signals_group=True,
            )

    def report(self) -> Report:
        """Return the last report."""
        with contextlib.suppress(EOFError, OSError):
            while self._pipe.poll():
                self._report = msgspec.json.decode(self._pipe.recv_bytes(), type=Report)
        return self._report

    def close(self) -> None:
        self.stop(EXIT_S)
        self.report()
        self._pipe.close()
