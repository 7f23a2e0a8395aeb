"""Take the launcher off a command, and reconcile its flags with paceline's.

paceline starts the ranks itself, so it never runs `torchrun`, `accelerate launch` or `fabric run`. Each of their flags
either keeps its meaning or raises an error that names it. A library is imported only for its own launcher.
"""

import os
import sys
from collections.abc import Sequence
from typing import NamedTuple

from paceline.ddp.accelerate_command import read_accelerate
from paceline.ddp.fabric_command import read_fabric
from paceline.ddp.torchrun_command import RankCommand, read_torchrun
from paceline.errors import JobError
from paceline.launching.program.command import PYTHON

__all__ = ["Arrangement", "RankCommand", "arrange", "local_ranks", "read_command"]


class Arrangement(NamedTuple):
    """The number of ranks in the job, the number on the first machine, and the limit on restarts."""

    workers: int
    local_ranks: int
    max_restarts: int


def read_command(command: Sequence[str], workers: int | None) -> RankCommand:
    """Return what each rank of `command` runs.

    Args:
        command: The words after `--`, with or without a launcher.
        workers: paceline's --workers, if the user gave it. It overrides `num_processes` in accelerate's config file.

    Raises:
        JobError: A flag of the launcher is invalid, or paceline cannot keep its meaning.

    >>> read_command(["python", "train.py"], None).words
    ['python', 'train.py']
    """
    python, words = _without_interpreter(command)
    match words:
        case ["torchrun", *arguments] | ["-m", "torch.distributed.run", *arguments]:
            return read_torchrun(arguments, python, is_legacy=False)
        case ["torch.distributed.launch", *arguments] | ["-m", "torch.distributed.launch", *arguments]:
            return read_torchrun(arguments, python, is_legacy=True)
        case (
            ["accelerate", "launch", *arguments]
            | ["accelerate-launch", *arguments]
            | ["-m", "accelerate.commands.launch", *arguments]
            | ["-m", "accelerate.commands.accelerate_cli", "launch", *arguments]
        ):
            return read_accelerate(arguments, python, workers)
        case ["fabric", "run", *arguments]:
            return read_fabric(arguments, python)
    return RankCommand(list(command))


def arrange(
    command: RankCommand, *, workers: int | None, devices: int | None, has_listen: bool, max_restarts: int | None
) -> Arrangement:
    """Decide how many ranks the job has, and how many of them the first machine runs.

    Args:
        command: The result of `read_command`.
        workers: paceline's --workers, or None.
        devices: paceline's --devices, or None.
        has_listen: Whether other machines can join.
        max_restarts: paceline's --max-restarts, or None. If the command has none either, the limit is 0.

    Raises:
        JobError: Two flags contradict each other.

    >>> arrange(RankCommand(["train.py"]), workers=None, devices=4, has_listen=True, max_restarts=None)
    Arrangement(workers=8, local_ranks=4, max_restarts=0)
    """
    if max_restarts is None:
        max_restarts = command.max_restarts or 0
    elif command.max_restarts not in (None, max_restarts):
        what = f"paceline's --max-restarts {max_restarts} contradicts the command's {command.source('max_restarts')}"
        raise JobError(what, "remove one of them")

    total = _requested_total(command, workers)
    local = _requested_local(command, devices)
    if has_listen:
        return Arrangement(*_on_several_machines(command, total, local), max_restarts)
    ranks = _on_one_machine(command, total, local)
    return Arrangement(ranks, ranks, max_restarts)


def local_ranks(command: RankCommand, devices: int | None) -> int:
    """Return how many ranks a machine that joins runs.

    Raises:
        JobError: --devices differs from the command's number of ranks on each machine.
    """
    local = _requested_local(command, devices)
    return local.number if local else 1


class _Count(NamedTuple):
    """A number of ranks, and the flags that ask for it."""

    number: int
    source: str


def _requested_total(command: RankCommand, workers: int | None) -> _Count | None:
    total = _Count(command.ranks, command.source("ranks")) if command.ranks else None
    if workers is None:
        return total
    if total and total.number != workers:
        what = f"--workers {workers} contradicts {total.source}, which makes a total of {total.number}"
        raise JobError(what, "remove --workers, or make them agree")
    return _Count(workers, f"--workers {workers}")


def _requested_local(command: RankCommand, devices: int | None) -> _Count | None:
    if command.ranks_per_node is None:
        return None if devices is None else _Count(devices, f"--devices ({devices} here)")
    source = command.source("ranks_per_node")
    if devices not in (None, command.ranks_per_node):
        what = f"--devices {devices} contradicts {source}, which makes {command.ranks_per_node} on each machine"
        raise JobError(what, "remove --devices, or make them agree")
    return _Count(command.ranks_per_node, source)


def _on_one_machine(command: RankCommand, total: _Count | None, local: _Count | None) -> int:
    if command.nodes not in (None, 1):
        what = f"{command.source('nodes')} needs other machines, but they cannot join without --listen"
        raise JobError(what, "add --listen HOST:PORT, and run `paceline join` on the others")
    if total and local and total.number != local.number:
        what = f"{total.source} contradicts {local.source}, since all ranks run on this machine without --listen"
        hint = ", or add --listen HOST:PORT so that other machines run the rest" if total.number > local.number else ""
        raise JobError(what, f"make them agree{hint}")
    requested = total or local
    return requested.number if requested else 2


def _on_several_machines(command: RankCommand, total: _Count | None, local: _Count | None) -> tuple[int, int]:
    """Return the number of all ranks, and the number on the first machine."""
    here = local or _Count(1, "one rank on this machine")
    workers = total.number if total else here.number * max(command.nodes or 2, 2)
    if command.nodes == 1 and workers > 1:
        source = command.source("nodes")
        raise JobError(f"{source} means one machine, so nobody could join at --listen", f"remove --listen or {source}")
    if total is None:
        return workers, here.number

    if here.number > workers:
        raise JobError(f"{here.source} asks for more ranks than {total.source}", "raise the total, or run fewer here")
    if here.number == workers > 1:
        what = f"{here.source} takes all ranks of {total.source}, so nobody could join at --listen"
        raise JobError(what, "remove --listen, raise the total, or run fewer ranks here")
    if command.ranks_per_node and workers % here.number:
        what = f"{total.source} is not a multiple of {here.source}, which applies to every machine"
        raise JobError(what, f"use a multiple of {here.number} ranks, or give each machine its own --devices instead")
    if command.nodes and workers - here.number < command.nodes - 1:
        what = f"{total.source} with {here.source} leaves no rank for some machines of {command.source('nodes')}"
        raise JobError(what, "raise the total, or use fewer machines")
    return workers, here.number


def _without_interpreter(command: Sequence[str]) -> tuple[str, list[str]]:
    """Return the interpreter for the ranks, and the words from the program's file name or from `-m` on.

    The interpreter's options are dropped, since they would apply to the launcher and not to its ranks.

    >>> _without_interpreter(["python3", "-u", "-W", "ignore", "-m", "package", "-u"])
    ('python3', ['-m', 'package', '-u'])
    """
    python = "python"
    words = list(command)
    if words and (words[0] == sys.executable or PYTHON.fullmatch(os.path.basename(words[0]))):
        python = words.pop(0)
        while words and words[0].startswith("-") and not words[0].startswith(("-m", "-c")):
            del words[: 2 if words[0] in ("-W", "-X") else 1]
        if words and words[0].startswith("-m") and words[0] != "-m":
            words[:1] = ["-m", words[0].removeprefix("-m")]
    return python, [*map(os.path.basename, words[:1]), *words[1:]]
