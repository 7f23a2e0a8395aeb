"""The `bench` command: profile this host, or serve a peer that measures the link to it."""

import contextlib
import json
import os
import platform
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.console import Console

from paceline.costs import profile_file
from paceline.costs.units import Seconds
from paceline.errors import JobError
from paceline.plan.cli_support import Json, option, plain_console

OUT = "hardware.toml"
SERVE_S = 600.0

SERVE_HELP = "Wait for one peer to measure the link to this host, at HOST:PORT or else on loopback."
Serve = Annotated[list[str] | None, Parameter(consume_multiple=True, negative=(), help=SERVE_HELP)]


def bench(
    *,
    out: Annotated[str, Parameter(help="The profile to write; an older profile there is replaced.")] = OUT,
    name: Annotated[str, Parameter(help="The profile's name; default: this host's.")] = "",
    script: Annotated[str, Parameter(help="A function that builds your model, as path.py:build.")] = "",
    peer: Annotated[str, Parameter(help="HOST:PORT of a `bench --serve` host to measure the link to.")] = "",
    token: Annotated[str, Parameter(help="The file with the token that the peer printed.")] = "",
    serve: Serve = None,
    for_s: Annotated[float, option("Maximum time to serve, such as 600 or 10min.", Seconds, "--for")] = SERVE_S,
    quick: Annotated[bool, Parameter(negative=(), help="A few seconds instead of half a minute; coarser.")] = False,
    json_: Json = False,
) -> int:
    """Measure this host's memory bandwidth, matmul throughput, links and model step, and write a hardware profile."""
    if serve is not None:
        return _serve(serve, for_s, {"--peer": peer, "--token": token, "--script": script})
    if for_s != SERVE_S:
        raise JobError("--for without --serve", "leave it out: measurements have their own limits")
    if token and not peer:
        raise JobError("--token without --peer", "give --peer HOST:PORT as well")
    check_out(out)
    from paceline.plan.measure.host_profile import measure

    with _progress() as report:
        profile = measure(
            name or platform.node() or "host",
            peer_address=peer,
            token_file=token,
            script=script,
            quick=quick,
            report=report,
        )
    profile_file.dump(profile, out)
    if json_:
        print(json.dumps(profile_file.to_table(profile), indent=2, default=str))
        return 0
    from paceline.plan.measure.profile_tables import show

    console = plain_console()
    show(profile, console)
    console.print(f"profile: {out}", soft_wrap=True)
    return 0


def check_out(out: str) -> None:
    """Raise JobError if `out` is not writable, or is an existing file other than a profile."""
    path = Path(out)
    if not path.parent.is_dir() or not os.access(path.parent, os.W_OK):
        raise JobError(f"cannot write --out {out!r}: no folder {str(path.parent)!r} to write to", "give another path")
    if not os.path.lexists(path):
        return
    try:
        profile_file.load(path)
    except JobError as error:
        raise JobError(
            f"--out {out!r} exists and is not a hardware profile ({error.what})", "give another --out"
        ) from None


def _serve(address: list[str], limit_s: float, others: dict[str, str]) -> int:
    if len(address) > 1:
        raise JobError(f"--serve {' '.join(address)}", "give one HOST:PORT, or none for this host alone")
    for flag, value in others.items():
        if value:
            raise JobError(f"--serve with {flag} {value}", f"leave {flag} out: it is for the host that measures")
    from paceline.plan.measure.remote_link import serve

    serve("".join(address), limit_s)
    return 0


@contextlib.contextmanager
def _progress() -> Iterator[Callable[[str, float], None]]:
    """Show a progress bar on a terminal. It redraws only between measurements, so as not to disturb them."""
    from rich.progress import BarColumn, Progress, TextColumn

    console = Console(stderr=True)
    columns = (TextColumn("measuring"), BarColumn(20), TextColumn("{task.description}", markup=False))
    with Progress(
        *columns, console=console, transient=True, auto_refresh=False, disable=not console.is_terminal,
        redirect_stdout=False, redirect_stderr=False,
    ) as progress:  # fmt: skip
        task = progress.add_task("", total=1.0)

        def report(what: str, share: float) -> None:
            progress.update(task, description=what, completed=share)
            progress.refresh()

        yield report
