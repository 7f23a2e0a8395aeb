"""What the first machine and a host say to each other.

A session begins with lines of text: the host's *reports*, and then the first machine's `Attach`. After that it is a
`Tunnel`, which carries the messages of `Control`.
"""

import msgspec

REPORT = "paceline-ssh-report "
"""Precedes the JSON of a report. Any other output comes from the login shell's start-up files."""


class Found(msgspec.Struct, tag=True):
    """A Python on the host that cannot serve the run. `version` is that of its paceline, or empty if it has none."""

    python: str
    version: str = ""
    is_too_old: bool = False
    error: str = ""
    """Why its paceline cannot be imported."""
    difference: str = ""
    """How its packages differ from the first machine's, although it has that version of paceline."""


class Answer(msgspec.Struct, tag=True):
    """What a shell script says with `answer`."""

    text: str


class Progress(msgspec.Struct, tag=True):
    """A sign of life from a long step. `text` says what it is doing, if that has changed."""

    text: str = ""


class Installed(msgspec.Struct, tag=True):
    """How far `setup/installer.py` has come. The environment is complete unless it asks for one of these.

    Attributes:
        wheels: The packages that the first machine must send.
        lacks_index: Whether to confirm that the installer should go on without a package index.
        missing: Why each package that the complete environment lacks could not be had.
    """

    wheels: list[str] = []
    lacks_index: bool = False
    missing: dict[str, str] = {}


class Failed(msgspec.Struct, tag=True):
    """The host cannot take part, for example because its disk is full."""

    error: str
    what: str
    fix: str


class Ready(msgspec.Struct, tag=True):
    """The host waits for `Attach`.

    Attributes:
        name: Its own host name, by which the run's messages call it.
        folder_id: Is equal on hosts that share the folder.
        devices: The number of its GPUs, or 1. Only a run's first login counts them.
        missing: As in `Installed`.
    """

    python: str
    folder: str
    name: str
    folder_id: int = 0
    devices: int = 1
    missing: dict[str, str] = {}


Report = Found | Answer | Progress | Installed | Failed | Ready


class Variables(msgspec.Struct):
    """What a host knows of the first machine's environment before the command starts.

    Attributes:
        named: The variables of `--env`.
        settings: Those that a shell script or native code may read.
        unread: The other settings, each as `host_environ.digests_of` its name.
        secrets: The secrets that stay on the first machine, in the same form.
        in_scripts: The names that a shell script may read, and that are unset on the first machine.
        python_path: The project's folders that are on PYTHONPATH.
    """

    named: dict[str, bytes] = {}
    settings: dict[str, bytes] = {}
    unread: list[list[str]] = []
    secrets: list[list[str]] = []
    in_scripts: list[str] = []
    python_path: list[str] = []

    def __repr__(self) -> str:
        return "Variables(...)"


class Attach(msgspec.Struct):
    """Starts the agent, or gives the running one a new session.

    Attributes:
        agent: The `leftovers.AgentName`, as text.
        host_number: The host's position in `--hosts`, from 1.
        invitation: Has the addresses at which the run may be reached directly, and the token.
        command: What the host runs.
        devices: The number of copies of the program that it starts. One leaves that to the command's own launcher.
        fetches: Whether the project is sent. Otherwise it is in the host's folder already.
        silence_s: A session that is silent for so long has dropped.
        output_bytes: How much of the join's output the first machine has.
    """

    agent: str
    host_number: int
    invitation: str
    command: list[str]
    devices: int
    fetches: bool
    reconnect_s: float
    silence_s: float
    variables: Variables
    output_bytes: int = 0


class Join(msgspec.Struct, tag=True):
    """Tells the agent to start `paceline join`, unless it is running."""


class End(msgspec.Struct, tag=True):
    """Tells the agent to end its join and to exit."""


class Output(msgspec.Struct, tag=True):
    """More of what the join has printed, from `position` on."""

    position: int
    data: bytes


class JoinState(msgspec.Struct, tag=True, frozen=True):
    """The agent sends this to each new session, and whenever it changes. All earlier output precedes it.

    Attributes:
        starts: How often this agent has started a join.
        has_joined: Whether the latest join's program has reached paceline.
        exit_code: How that join has ended. It is negative for a signal.
    """

    starts: int = 0
    has_joined: bool = False
    exit_code: int | None = None

    @property
    def is_running(self) -> bool:
        return self.starts > 0 and self.exit_code is None


Control = Join | End | Output | JoinState
