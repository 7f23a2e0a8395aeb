"""On a host, end what a crashed `paceline run` has left, so that the next one gets its GPUs and its folder.

An agent cannot tell a crash of the first machine from a dropped link, so it waits for `reconnect_s`. The first machine
can: each `paceline run` there holds a lock while it lives, and a new one names those locks at its first login.
"""

import contextlib
import signal
import socket
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import psutil

from paceline.launching.project.host_environ import FIRST_MACHINE
from paceline.supervisor.descendants import is_running, signal_all

END_S = 20.0
"""How long the agents of crashed runs may take to end."""

KILL_S = 3.0
"""How long killed processes may take to exit, and to free their GPUs."""

POLL_S = 0.02


class AgentName(NamedTuple):
    """Identifies an agent, and names its sockets. The parts are short, because the path of a Unix socket must be.

    Attributes:
        project: A hash of the project's path on the first machine.
        run: The start of the run's id, which a resume keeps.
        launch: Identifies the `paceline run` that has started the agent.
        host: The host's position in `--hosts`. Two entries may lead to one machine.
    """

    project: str
    run: str
    launch: str
    host: str

    def __str__(self) -> str:
        return "-".join(self)


def questions_path(agent: Path) -> Path:
    """Return the socket at which the agent with the socket `agent` takes questions to the first machine."""
    return agent.with_name(f"q-{agent.name}")


def end_agents(sockets: Path, project: str, run: str, live_launches: Collection[str]) -> None:
    """End the agents of this project or run whose launch is over, and all that they have started."""
    deadline_s = time.monotonic() + END_S
    with contextlib.ExitStack() as stack:
        visits = []
        for path in sockets.glob("*-*-*-*"):
            parts = path.name.split("-")
            if len(parts) != len(AgentName._fields):  # It is a socket for questions.
                continue
            name = AgentName(*parts)
            if (name.project == project or name.run == run) and name.launch not in live_launches:
                visit = stack.enter_context(socket.socket(socket.AF_UNIX))
                if _ask_to_end(visit, path):
                    visits.append(visit)
        for visit in visits:  # An agent closes the connection once it has ended, or has heard from its run.
            visit.settimeout(max(POLL_S, deadline_s - time.monotonic()))
            with contextlib.suppress(OSError):
                visit.recv(1)


def _ask_to_end(visit: socket.socket, agent: Path) -> bool:
    """Return whether the agent has got the request. Clean up after one that was killed."""
    visit.settimeout(KILL_S)
    try:
        visit.connect(str(agent))
        visit.shutdown(socket.SHUT_WR)  # A visit without a session is that request.
    except ConnectionRefusedError:
        clean_up_after(agent)
        return False
    except OSError:
        return False
    return True


def clean_up_after(agent: Path) -> None:
    """Kill the processes of an agent that was killed itself, and remove its sockets."""
    if agent.exists():
        kill(processes_of(agent))
    remove_sockets(agent)


def remove_sockets(agent: Path) -> None:
    questions_path(agent).unlink(missing_ok=True)
    agent.unlink(missing_ok=True)


def processes_of(agent: Path) -> set[psutil.Process]:
    """Return what the agent with this socket has started, including processes whose parents have exited.

    Their environment names the agent's socket for questions. One that has dropped it is found through its parent.
    """
    mark = f" {questions_path(agent)}"
    found = set()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process not in found and process.environ().get(FIRST_MACHINE, "").endswith(mark):
                found.add(process)
                found.update(process.children(recursive=True))
    return found


def kill(processes: Collection[psutil.Process]) -> None:
    """Kill the processes, and wait for them."""
    signal_all(processes, signal.SIGKILL)
    deadline_s = time.monotonic() + KILL_S
    while any(map(is_running, processes)) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
