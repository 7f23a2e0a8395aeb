"""Read a `fabric run` command with Lightning's own parser. That launcher sets a few variables, and calls torchrun."""

import dataclasses
import importlib.metadata
import importlib.util
from collections.abc import Sequence
from typing import Any

from paceline.ddp.torchrun_command import RENDEZVOUS_REASON, RankCommand, read_torchrun
from paceline.errors import JobError

_VARIABLES = ("accelerator", "strategy", "devices", "num_nodes", "precision")
"""The options that Fabric reads from the environment, under the prefix `LT_`."""


def read_fabric(arguments: Sequence[str], python: str) -> RankCommand:
    """Read the words after `fabric run`.

    Raises:
        JobError: Lightning is missing, a flag is invalid, or paceline cannot keep its meaning.
    """
    options = _parse(arguments)
    devices = options["devices"]
    if options["node_rank"]:
        raise JobError("--ddp does not support fabric run's --node-rank", f"remove it, {RENDEZVOUS_REASON}")
    if options["strategy"] == "dp" or not (devices == "auto" or devices.replace(",", "").isdigit()):
        what = "--ddp needs a rank for each device, and their number or list in fabric run's --devices"
        raise JobError(what, "write it as in `--strategy ddp --devices 2`")
    # Anything but a number is a list of devices, or "auto", which means one.
    ranks_per_node = int(devices) if devices.isdigit() else len(devices.strip(",").split(","))

    nodes = options["num_nodes"]
    flags = [f"--nproc-per-node={ranks_per_node}", f"--nnodes={nodes}"]
    command = read_torchrun([*flags, options["script"], *options["script_args"]], python, is_legacy=False)
    variables = {f"LT_{name.upper()}": str(options[name]) for name in _VARIABLES if options[name] is not None}
    sources = {"ranks_per_node": f"fabric run's --devices {devices}", "nodes": f"fabric run's --num-nodes {nodes}"}
    sources["ranks"] = f"{sources['ranks_per_node']} with --num-nodes {nodes}"
    environment = command.environment | variables | {"LT_CLI_USED": "1"}
    return dataclasses.replace(command, environment=environment, sources=sources)


def _parse(arguments: Sequence[str]) -> dict[str, Any]:
    scripts = importlib.metadata.entry_points(group="console_scripts", name="fabric")
    if not (scripts and importlib.util.find_spec("click")):
        raise JobError("`fabric run` needs Lightning and click", "pip install lightning click")
    import click

    parser = next(iter(scripts)).load().commands["run"]
    try:
        return dict(parser.make_context("fabric run", list(arguments)).params)
    except click.ClickException as error:
        raise JobError(f"fabric run: {error.format_message()}", "see `fabric run --help`") from None
