"""The child process in which a lasting site takes part in one study. It reads the site file anew."""

import logging
import os
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any, Literal, NoReturn

import msgspec
from msgspec import Struct

from paceline.errors import AuthError, Interrupted, JobError, PacelineError, ServerLost, TrainError
from paceline.federated.boundary import LimitError
from paceline.federated.deployment import approved_code, keys, site_file, wire
from paceline.federated.deployment.connection import OtherEnrolment, SessionOver
from paceline.federated.deployment.joining import SiteDriver, own_device
from paceline.federated.site import Site, seeds
from paceline.federated.site.known_folders import KnownFolders
from paceline.launching.processes.setup import fast_exit
from paceline.supervisor.lifeline import die_with_parent, exit_when_closed
from paceline.utils import signals
from paceline.utils.torch_private import check_torch

logger = logging.getLogger("paceline.federated.site")

RECONNECT_S = 30.0
"""After this long without the server, the process ends, and its parent goes on looking for it."""


class Assignment(Struct, frozen=True):
    """What the process is to do. With a `refusal`, it runs no script, and gives the server that reason."""

    file: str
    folder: str
    key: keys.SiteKey
    study: wire.Study
    refusal: str = ""


class Report(Struct, frozen=True):
    """How far the process has come. It has crashed if it exits before "ended", "lost" or "refused"."""

    status: Literal["started", "loaded", "saving", "ended", "lost", "refused"] = msgspec.field(name="stage")
    what: str = ""
    fix: str = ""


def take_part(assignment: Assignment, report: Callable[[Report], object]) -> Report:
    """Take part until the study ends or pauses, or the server is gone. This takes over the process."""
    with own_device(assignment.key) as index:
        common = {"folder": assignment.folder, "local_rank": index, "server": assignment.key.label}
        try:
            site = _approved_site(assignment, common)
            report(Report("loaded"))
        except LimitError as refusal:
            site = _RefusingSite(refusal, assignment.key.name, **common)
        driver = SiteDriver(site, assignment.key, RECONNECT_S, assignment.study.session)
        try:
            with signals.raising(driver.terminate):
                finish = driver.work()
                report(Report("saving"))
                logger.info("model: %s", driver.conclude(finish))
        except ServerLost, SessionOver, OtherEnrolment:
            return Report("lost")
        except AuthError as error:
            return Report("refused", error.what, error.fix)
        except TrainError as error:
            logger.error("%s\n  %s", error.what, error.fix)
    return Report("ended")


def _approved_site(assignment: Assignment, common: dict[str, Any]) -> Site:
    """Load the selected script. Raises LimitError, whose text goes to the server and so has no path or traceback."""
    see_log = "the site's log has the details"
    if assignment.refusal:
        raise LimitError(assignment.refusal, see_log)
    try:
        config = site_file.read(file := Path(assignment.file))
    except JobError as error:
        logger.error("%s", error)
        raise LimitError("this site's TOML file is invalid", see_log) from None
    script = config.select(assignment.study.script)
    try:
        sources = approved_code.verify(script)
    except JobError as error:
        logger.error("%s", error)
        what = f"a file of the script {script.name!r} is missing or does not have its approved hash"
        raise LimitError(what, see_log) from None
    os.chdir(file.parent)
    if config.seed is not None:
        seeds.apply(config.seed)  # The script may draw its data when it is imported.
    try:
        train = approved_code.load(script, sources)
    except (Exception, SystemExit) as error:
        logger.exception("cannot load %s", script.file)
        raise LimitError(f"the script {script.name!r} failed at import with {type(error).__name__}", see_log) from None
    given = {"data": script.data, "args": script.args, "limits": script.limits, "seed": config.seed}
    given["known_folders"] = KnownFolders(assignment.key.name, Path(assignment.folder), is_chosen=bool(config.folder))
    check_torch()
    return Site(train, assignment.key.name, script_file=script.file, **given, **common)


class _RefusingSite(Site):
    """Answers every request with the reason why this site cannot take part."""

    def __init__(self, refusal: LimitError, name: str, **common: Any) -> None:
        super().__init__(self._answer, name, **common)
        self._reason = refusal

    def _answer(self, task: Any) -> NoReturn:
        raise self._reason.with_traceback(None)


def main() -> None:
    die_with_parent()
    pipe = Pipe(int(sys.argv[1]))
    os.set_inheritable(pipe.fileno(), False)
    assignment = msgspec.json.decode(pipe.recv_bytes(), type=Assignment)
    exit_when_closed(pipe.fileno())

    def report(progress: Report) -> None:
        pipe.send_bytes(msgspec.json.encode(progress))

    try:
        report(take_part(assignment, report))
    except PacelineError as error:
        if not isinstance(error, Interrupted):
            logger.error("%s", error)
        fast_exit(error.exit_code)
    fast_exit(0)  # A thread that the script has left behind must not keep the site from the next study.


if __name__ == "__main__":
    main()
