"""The messages with which a machine fetches the project and compares libraries, before it joins."""

from msgspec import field

from paceline.protocol.messages.base import Message
from paceline.utils.records import Record

PROJECT_PREFIX = "project/"
"""`ReadFile` names a project's file as `project/PATH/SHA256`. The server only looks that up in its list."""


class RequestProject(Message, tag="RequestProject"):
    """Ask server 0, without `Hello`, for its `ProjectOffer`."""


class ProjectFile(Record):
    """An offered file. `path` is relative to the project's folder, and `mode` has its permission bits."""

    path: str
    nbytes: int
    crc32: int
    sha256: str
    mode: int = 0o644


class ProjectOffer(Message, tag="ProjectOffer"):
    """The project in the folder called `name`. It has no `name` and no `files` if the run offers nothing.

    `command` is the job's. If that is empty, `script` has the train function and its arguments. `withheld` has lines of
    text that say what stays on the serving machine. `folder_modes` has the permission bits of the files' folders.
    `sent` has the paths of `--send`, which the hosts of `--hosts` have received already.
    """

    name: str = ""
    files: tuple[ProjectFile, ...] = ()
    command: tuple[str, ...] = ()
    script: tuple[str, ...] = ()
    withheld: tuple[str, ...] = ()
    run: str = ""
    folder_modes: dict[str, int] = field(default_factory=dict)
    sent: tuple[str, ...] = ()


class ProjectFileChanged(Message, tag="ProjectFileChanged"):
    """The reply to `ReadFile` if the server no longer has a file as it was offered."""


class RequestLibraries(Message, tag="RequestLibraries"):
    """Ask server 0, without `Hello`, for its `Libraries`."""


class Libraries(Message, tag="Libraries"):
    """The serving machine's versions by distribution name. Those `from_source` did not come from a package index."""

    versions: dict[str, str]
    from_source: tuple[str, ...] = ()
