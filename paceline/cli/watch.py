"""The command `paceline watch`."""

import contextlib
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.console import Console

from paceline.errors import JobError
from paceline.monitor.watch import terminal
from paceline.monitor.watch.monitor import Monitor
from paceline.monitor.watch.web import WebServer
from paceline.store.events.best_effort_file import to_json
from paceline.utils.log import notice

Switch = Annotated[bool, Parameter(negative=())]


def watch(
    folder: str,
    /,
    *,
    web: Switch = False,
    host: str = "127.0.0.1",
    port: int = 8642,
    once: Switch = False,
    json_: Annotated[bool, Parameter(name="--json", negative=())] = False,
) -> None:
    """Show a live or finished run's progress, metrics and memory, and name its bottleneck.

    Args:
        folder: The run folder, runs/NAME.
        web: Serve a read-only page, and Prometheus metrics at /metrics, until Ctrl-C.
        host: The address that --web listens on. The page has no authentication.
        port: The port that --web listens on; 0 picks a free one.
        once: Print the current state and exit. This is the default if the output is not a terminal.
        json_: Print the current state as JSON and exit.
    """
    if web and (once or json_):
        raise JobError("--web cannot be combined with --once or --json", "give only one of them")
    monitor = Monitor(Path(folder))
    console = Console()
    with contextlib.suppress(KeyboardInterrupt):
        if web:
            with WebServer(monitor, host, port) as server:
                if not server.is_local:
                    notice(f"anyone who can reach {server.url} can read this run's metrics and error messages")
                print(f"Watching at {server.url} (Ctrl-C stops watching, not the run)", flush=True)
                server.serve_forever()
        elif json_:
            print(to_json(monitor.complete()))
        else:
            if console.is_terminal and not once:
                terminal.follow(monitor, console)
            console.print(terminal.render(monitor.complete()))
