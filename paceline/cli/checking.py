"""`paceline check`, for a train function or a command."""

from __future__ import annotations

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
    wait_s: Annotated[float, Parameter(help="With machines: seconds to wait for a run's next update.")] = 1800.0,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Verify that a program trains as in one process, and resumes: `paceline check --machines 2 -- python train.py`.

    The command is as for `run`, and other machines join as they do there. TARGET is as for `train`, and is checked on
    two workers unless you give --machines. A difference is shown with its step and tensor, and the exit code is 1.
    """
    job = job_from_arguments(target, set_) if target else _job_of_command(set_ or [])
    if job.hosts:
        fix = "check on this machine without --hosts, or add --listen and use `paceline join` on the others"
        raise JobError(f"hosts = {','.join(job.hosts)}, but `paceline check` starts no machines over ssh", fix)
    if target and job.machines == 1 and not job.command:
        from paceline.check import function_runner as runner

        with Console(stderr=True).status("checking"):
            report = runner.check(job, steps)
        print(report.to_json() if json_ else report)
        return report.exit_code

    from paceline.check.runner import check_command

    report, path = check_command(_with_command(job), steps, wait_s, _showing, _print_join_command)
    print(report.to_json() if json_ else report, flush=True)
    print(f"This report is in {path}", file=sys.stderr)
    return report.exit_code


def _job_of_command(sets: list[str]) -> Job:
    """Without a target, the words after `--` are a command, and the default is two machines."""
    from paceline import job as jobs

    settings = jobs.with_sets({}, tuple(sets))
    if "argv" in settings and "script" not in settings:
        settings["command"] = settings.pop("argv")
    if settings.get("ddp"):
        what = "`paceline check` compares with one process, and a run with --ddp has the result of torchrun instead"
        raise JobError(what, "start it with `paceline run --ddp`, and compare its output with torchrun's")
    settings.setdefault("machines", 2)
    return jobs.job(**settings)


def _with_command(job: Job) -> Job:
    """Turn a train function into the command that calls it."""
    from paceline import job as jobs
    from paceline.launching.program import command
    from paceline.launching.script.loading import parse, verify

    if not job.script:
        return job
    verify(parse(job.script))
    caller = [] if command.TRAIN_FUNCTION.fullmatch(job.script) else ["-m", command.CALL_TRAIN_FUNCTION]
    return jobs.job(job, script="", argv=[], command=[*caller, job.script, *job.argv])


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
