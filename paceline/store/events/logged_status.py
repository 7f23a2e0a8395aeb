"""Read the status that displays lead with from the events of the launcher and server 0."""

from pathlib import Path
from typing import cast

from paceline.protocol.status import State, Status
from paceline.store.events import event_types as ev
from paceline.store.events.reader import last

RELEVANT: dict[str, tuple[type[ev.TypedEvent], ...]] = {
    "launcher": (ev.Status, ev.Job),
    "server-0": (ev.Status, ev.Resume),
}
"""The events to consider in each log. The second kind begins a new process, which voids the earlier status."""


def logged_status(launcher: ev.TypedEvent | None, server: ev.TypedEvent | None) -> Status:
    """Return the status, given each log's last `RELEVANT` event.

    Server 0 knows about training. The launcher knows why processes end, and outlives them.
    """
    of_launcher = _status(launcher)
    of_server = _status(server)
    if launcher is None or of_launcher.state in ("starting", "training"):
        return of_server
    is_server_newer = isinstance(server, ev.Status) and server.t > launcher.t
    if of_launcher.state == "restarting" and is_server_newer and of_server.state != "starting":
        return of_server
    explains_wait = is_server_newer if of_launcher.state == "restarting" else of_server.state == "paused"
    details = of_launcher.detail, of_server.detail if explains_wait else ""
    return Status(of_launcher.state, "; ".join(filter(None, details)))


def has_ended_early(folder: Path) -> bool:
    """Return whether Ctrl-C on a joined worker has ended the run, which then has no error but may be resumed.

    This searches the whole log of server 0, so a display that refreshes asks its `SampledLog` instead.
    """
    return isinstance(last(folder / "events" / "server-0.jsonl", ev.EndedEarly, ev.Resume), ev.EndedEarly)


def _status(event: ev.TypedEvent | None) -> Status:
    return Status(cast(State, event.state), event.detail) if isinstance(event, ev.Status) else Status("starting")
