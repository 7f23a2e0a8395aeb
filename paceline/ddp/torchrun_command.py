"""Read a torchrun command with torchrun's own parser, and describe what its ranks run.

`accelerate launch` is a front end of torchrun, so `accelerate_command.py` builds on the definitions here.
"""

import os
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from dataclasses import dataclass, field
from string import Template
from typing import NoReturn

from paceline.errors import JobError

TORCHRUN = "torchrun"
LOCAL_RANK_MACRO = "${local_rank}"

RENDEZVOUS_REASON = "since `paceline run --listen HOST:PORT` and `paceline join` connect the machines and number them"
OUTPUT_REASON = "since paceline shows the output of the ranks; to keep it in a file, redirect paceline's output"
SUPERVISION_REASON = "since paceline starts, watches and stops the ranks itself"

_VARIABLES = {
    "role": "ROLE_NAME",
    "rdzv_id": "TORCHELASTIC_RUN_ID",
    "master_addr": "MASTER_ADDR",
    "master_port": "MASTER_PORT",
}
_KEPT = {"nnodes", "nproc_per_node", "standalone", "max_restarts", "module", "no_python", "use_env", *_VARIABLES}


@dataclass(frozen=True)
class RankCommand:
    """What each rank runs, and what the command's launcher says about the ranks. None means that it does not say.

    Attributes:
        words: The command without its launcher, in the form that `program.command.resolve` takes.
        launcher: "torchrun", "accelerate launch", or "" if the command has none.
        environment: The variables that the launcher would add or change. They apply after torchrun's usual ones.
        ranks: The number of ranks on all machines together.
        ranks_per_node: The number of ranks on each machine.
        nodes: The number of machines.
        max_restarts: How often the ranks may be restarted after a failure.
        sources: The flags that set the four numbers, by attribute name. Error messages quote them.
    """

    words: list[str]
    launcher: str = ""
    environment: dict[str, str] = field(default_factory=dict)
    ranks: int | None = None
    ranks_per_node: int | None = None
    nodes: int | None = None
    max_restarts: int | None = None
    sources: dict[str, str] = field(default_factory=dict, compare=False)

    def words_of(self, local_rank: int) -> list[str]:
        """Return the words of one rank.

        >>> RankCommand(["python", "a.py", "--log=${local_rank}.txt"]).words_of(1)
        ['python', 'a.py', '--log=1.txt']
        """
        program, *arguments = self.words
        if self.launcher == TORCHRUN:
            # torchrun treats each argument as a template, so it also replaces `$local_rank` and `$$`.
            return [program, *(Template(word).safe_substitute(local_rank=local_rank) for word in arguments)]
        return [program, *(word.replace(LOCAL_RANK_MACRO, str(local_rank)) for word in arguments)]

    def source(self, attribute: str) -> str:
        """Return the flag, with its value, that set one of the four numbers."""
        return self.sources.get(attribute, f"the command's {attribute.replace('_', ' ')} of {getattr(self, attribute)}")


def read_torchrun(arguments: Sequence[str], python: str, *, is_legacy: bool) -> RankCommand:
    """Read the words after `torchrun`.

    Args:
        arguments: torchrun's flags, the script and the script's arguments.
        python: The interpreter that the command names.
        is_legacy: Whether the launcher is `torch.distributed.launch`.

    Raises:
        JobError: A flag is invalid, or paceline cannot keep its meaning.
    """
    args, given = _parse_torchrun(arguments, is_legacy)
    for option, name in given.items():
        if option not in _KEPT:
            verb = "remove" if name.startswith("-") else "unset"
            raise JobError(f"--ddp does not support torchrun's {name}", f"{verb} it, {refusal_reason(option)}")

    def quoted(option: str) -> str:
        separator = " " if given[option].startswith("-") else "="
        return f"{given[option]}{separator}{getattr(args, option)}"

    ranks = ranks_per_node = nodes = max_restarts = None
    sources = {}
    if "nproc_per_node" in given:
        sources["ranks_per_node"] = quoted("nproc_per_node")
        ranks_per_node = _ranks_per_node(args.nproc_per_node, sources["ranks_per_node"])
    if "nnodes" in given:
        sources["nodes"] = quoted("nnodes")
        nodes = _nodes(args.nnodes, sources["nodes"])
    if args.standalone:
        if nodes not in (None, 1):
            raise JobError(f"{given['standalone']} means one machine, unlike {sources['nodes']}", "remove one of them")
        sources["nodes"] = given["standalone"]
        nodes = 1
    if ranks_per_node and nodes:
        sources["ranks"] = f"{sources['ranks_per_node']} with {sources['nodes']}"
        ranks = ranks_per_node * nodes
    if "max_restarts" in given:
        sources["max_restarts"] = quoted("max_restarts")
        max_restarts = at_least(0, args.max_restarts, sources["max_restarts"])

    words = program_words(args, os.environ.get("PYTHON_EXEC", python))
    if is_legacy and not args.use_env:
        if args.no_python:
            raise JobError("torch.distributed.launch takes --no-python only with --use-env", "add --use-env")
        words.append(f"--local-rank={LOCAL_RANK_MACRO}")
    return RankCommand(
        words=[*words, *args.training_script_args],
        launcher=TORCHRUN,
        environment={name: str(getattr(args, option)) for option, name in _VARIABLES.items() if option in given},
        ranks=ranks,
        ranks_per_node=ranks_per_node,
        nodes=nodes,
        max_restarts=max_restarts,
        sources=sources,
    )


def parse(parser: ArgumentParser, arguments: Sequence[str], launcher: str) -> tuple[Namespace, list[str]]:
    """Parse a launcher's arguments without printing or exiting.

    Returns:
        The values, and the names of the options that the arguments set, even if they set them to their defaults.

    Raises:
        JobError: The parser rejects the arguments, or they ask for its help.
    """

    def reject(message: str) -> NoReturn:
        raise JobError(f"the {launcher} command is invalid: {message}", f"see `{launcher} --help`")

    def reject_help(file: object = None) -> NoReturn:
        raise JobError(f"{launcher} --help starts no ranks", f"run `{launcher} --help` without paceline")

    parser.error = reject  # type: ignore[method-assign]
    parser.print_help = reject_help  # type: ignore[method-assign]
    args = parser.parse_args(arguments)

    # argparse gives no default to an option that already has a value, so only the given options lose this marker.
    marker = object()
    options = [action.dest for action in parser._actions if action.option_strings]
    marked = parser.parse_args(arguments, Namespace(**dict.fromkeys(options, marker)))
    return args, [option for option in dict.fromkeys(options) if getattr(marked, option) is not marker]


def program_words(args: Namespace, python: str) -> list[str]:
    """Return the words that start the script, without the script's arguments."""
    if args.no_python and args.module:
        raise JobError("--module needs Python, so it contradicts --no-python", "remove one of them")
    if args.no_python:
        return [args.training_script]
    return [python, "-u", *(["-m"] if args.module else []), args.training_script]


def refusal_reason(option: str) -> str:
    """Return why one of torchrun's options can be left out."""
    if option.startswith("rdzv_") or option in ("node_rank", "local_addr"):
        return RENDEZVOUS_REASON
    if option.startswith(("log", "duplicate_")) or option in ("redirects", "tee", "local_ranks_filter"):
        return OUTPUT_REASON
    return SUPERVISION_REASON


def at_least(minimum: int, number: object, source: str) -> int:
    """Return `number`, or raise a JobError that quotes `source` if it is too small or no integer."""
    if not isinstance(number, int) or number < minimum:
        raise JobError(f"{source} is out of range", f"give a whole number of at least {minimum}")
    return number


def _parse_torchrun(arguments: Sequence[str], is_legacy: bool) -> tuple[Namespace, dict[str, str]]:
    """Return the values, and for each option that the user set, the flag or the PET_ variable that set it."""
    from torch.distributed.argparse_util import check_env, env
    from torch.distributed.run import get_args_parser

    try:
        parser = get_args_parser()
    except ValueError as error:
        fix = "set the variables of switches, such as PET_STANDALONE, to 0 or 1"
        raise JobError(f"torchrun cannot read one of its PET_ environment variables: {error}", fix) from error
    if is_legacy:
        parser.add_argument("--use-env", "--use_env", action="store_true")
    args, flags = parse(parser, arguments, TORCHRUN)

    given = {}
    for action in parser._actions:
        variable = f"PET_{action.dest.upper()}"
        is_switched_on = isinstance(action, check_env) and action.default
        if action.dest in flags:
            given[action.dest] = next(flag for flag in action.option_strings if flag.startswith("--"))
        elif variable in os.environ and (isinstance(action, env) or is_switched_on):
            given[action.dest] = variable
    return args, given


def _ranks_per_node(value: str, source: str) -> int:
    from torch.distributed.run import determine_local_world_size

    try:
        count = determine_local_world_size(value)
    except ValueError as error:
        fix = "give a number, `cpu`, `auto`, or `gpu` on a machine that has GPUs"
        raise JobError(f"{source} does not work on this machine: {str(error).rstrip('.')}", fix) from error
    return at_least(1, count, source)


def _nodes(value: str, source: str) -> int:
    from torch.distributed.run import parse_min_max_nnodes

    try:
        fewest, most = parse_min_max_nnodes(value)
    except (ValueError, RuntimeError) as error:
        raise JobError(f"{source} is not a number of machines", "give one number, such as --nnodes 2") from error
    if fewest != most:
        what = f"{source} is a range, but --ddp runs a fixed number of ranks"
        raise JobError(what, f"give one number, such as --nnodes {most}")
    return at_least(1, most, source)
