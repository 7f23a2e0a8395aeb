"""`paceline check`, for a train function or a command."""

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter
from rich.console import Console

from paceline.cli.shared import Json, Sets
from paceline.cli.training import job_from_arguments
from paceline.errors import JobError

if TYPE_CHECKING:
    from paceline.job import Job
    from paceline.run.launcher.launcher import Launcher


def check(
    target: str = "",
    /,
    *,
    steps: Annotated[int, Parameter(help="The number of updates to compare.")] = 8,
    wait_s: Annotated[float, Parameter(help="Seconds to wait for a run's next update.")] = 1800.0,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Verify that a program trains as in one process, and resumes: `paceline check --machines 2 -- python train.py`.

    The command is as for `run`, and gets two machines unless you give --workers, --fsdp, --tensor or --ddp. TARGET is
    as for `train`, and gets workers unless you give --machines. With --hosts, the machines are this one and
    those. After a difference, the exit code is 1.
    """
    from paceline.check import runner

    job = job_from_arguments(target, set_) if target else _job_of_command(set_ or [])
    report = runner.check(job, steps, wait_s, _showing, _print_join_command)
    print(report.to_json() if json_ else report, flush=True)
    print(f"This report is in {report.file}", file=sys.stderr)
    return report.exit_code


def _job_of_command(sets: list[str]) -> Job:
    """Without a target, the words after `--` are a command, and the default is two machines."""
    from paceline import job as jobs
    from paceline.config import parallel, values
    from paceline.run.launcher import counting

    settings = jobs.with_sets({}, tuple(sets))
    if "argv" in settings and "script" not in settings:
        settings["command"] = settings.pop("argv")
    split = parallel.given_settings(settings.get("parallel"))
    if settings.get("ddp") or "workers" in settings or split.keys() & {"fsdp", "tensor"}:
        return jobs.job(**settings)
    hosts = values.convert("hosts", list[str], settings.get("hosts", []))
    settings.setdefault("machines", max(1 + len(hosts), counting.machines_of_way(settings)) if hosts else 2)
    settings.setdefault("offer_project", bool(hosts))
    job = jobs.job(**settings)
    if job.machines == 1:
        raise JobError("machines = 1 leaves nothing to compare", "give 2 or more machines, or --workers 2")
    return job


class _Progress:
    def __init__(self, describe: Callable[[], str]) -> None:
        self.__rich__ = describe


@contextlib.contextmanager
def _showing(title: str, describe: Callable[[], str]) -> Iterator[None]:
    print(f"checking: {title}", file=sys.stderr, flush=True)
    with Console(stderr=True).status(_Progress(describe)):
        yield


def _print_join_command(launcher: Launcher) -> None:
    from paceline.run.api.serve import join_instructions

    console = Console(stderr=True, markup=False, highlight=False, emoji=False, soft_wrap=True)
    console.print(join_instructions(launcher, shows_invitation=console.is_terminal))
