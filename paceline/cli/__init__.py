"""The command line. Every job setting is a flag: `--workers 4` is short for `--set workers=4`.

Read `entry_point.py`, which runs a command, and then `commands.py`, which lists the commands and their modules.
"""

from paceline.cli.checking import check
from paceline.cli.commands import app
from paceline.cli.entry_point import main, run
from paceline.cli.policy_commands import policies, policies_markdown, simulate
from paceline.cli.run_folders import export, show
from paceline.cli.training import compare, invite, join, serve, train

__all__ = [
    "app",
    "check",
    "compare",
    "export",
    "invite",
    "join",
    "main",
    "policies",
    "policies_markdown",
    "run",
    "serve",
    "show",
    "simulate",
    "train",
]
