"""The limits of a project, and the names and contents that never travel."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from pathlib import PurePosixPath

from paceline.costs.units import Bytes
from paceline.errors import JobError
from paceline.protocol import messages as m
from paceline.utils.phrases import plural

MAX_FILE_BYTES = 200_000_000
MAX_TOTAL_BYTES = 1_000_000_000
MAX_FILES = 5000
MAX_NAME_BYTES = 255
MAX_PATH_BYTES = 768

FETCHED_MARK = ".paceline-project"
"""The file in a fetched folder that holds the hash of the accepted offer."""

ROOT_MARKER = ".project-root"
"""The only dotfile that travels. Programs that use rootutils find their folder by it, and no tool executes it."""

SENT = ".paceline-sent"
"""The folder on a host that has the files of `--send`. It is beside the copies of the project, which link to them."""

REPLACED = ".paceline-replaced"
"""Holds the last version of each file that a host has written, and the first machine has replaced or deleted."""

STARTED_IN = "PACELINE_STARTED_IN"
"""Holds the folder in which `join --fetch` was typed. Stage files stay there, so they outlast a changed project."""

OVER_SSH = "PACELINE_OVER_SSH"
"""Holds the host's position in `--hosts`, from 1, for a `paceline join` that the run has started.

Such a join keeps one copy of the project, and ends with stdin.
"""


class Reason(StrEnum):
    """Why a file or folder stays on the serving machine, in the order in which reasons are shown."""

    SECRET = "keys or credentials"
    OUTSIDE = "leading outside the folder"
    TOO_LARGE = f"above {Bytes(MAX_FILE_BYTES)}"
    DOTFILE = "dotfiles"
    IGNORED = "ignored by git"
    DEAD_LINK = "links to nothing that is offered"
    SPECIAL = "special or unreadable files"
    BAD_NAME = "unusable names"
    NEW = "new since the run began"
    SENT = "sent separately"
    GENERATED = "runs, logs, caches or environments"


SECRET_NAME = re.compile(
    r".*\.(pem|key|p8|p12|pfx|ppk|jks|keystore|keytab|kdbx|gpg|ovpn|env|token|secret|tfvars|tfstate)"
    r"|id_(rsa|dsa|ecdsa|ed25519).*|kaggle\.json|kubeconfig|_?netrc|(client[-_]secret|service[-_]account).*\.json"
    r"|((.*[-_.])?(credentials?|secrets?|passwords?|invitation|(api|wandb)[-_]?keys?)"
    r"|((hf|hub|api|auth|access|github|wandb)[-_])?token)(\.(txt|json|ya?ml|toml|ini|cfg|conf|csv|sh))?"
    r"|(secrets?|credentials)\.py",
    re.IGNORECASE,
)

SECRET_CONTENTS = [
    re.compile(pattern)
    for pattern in (
        rb"PRIVATE KEY(?: BLOCK)?-----(?:\s|\\[rn]|[\w-]{1,20}: [^\n]{1,80}\n){1,80}([A-Za-z0-9+/]{40})",
        rb"hf_(?<![\w-]...)([A-Za-z0-9]{34})\b",
        rb"gh[pousr]_(?<![\w-]....)([A-Za-z0-9]{36})\b",
        rb"github_pat_(\w{82})",
        rb"AKIA(?<![\w+/]....)([A-Z2-7]{16})(?<!EXAMPLE)\b",
        rb"sk-(?<![\w-]...)((?:proj|ant|svcacct)-[\w-]{60}|[A-Za-z0-9]{48}\b)",
        rb"WANDB_API_KEY\W{1,8}(\w{40})",
        rb":(?<=tls:|tcp:)[^\s/]{1,1000}/([\w-]{43})(?![\w-])",  # An invitation.
    )
]
"""Each pattern starts with literal text, which keeps the search of a large file fast. Group 1 is the random part."""

MAX_SECRET_BYTES = 2048
MIN_DISTINCT_CHARACTERS = 7
"""A placeholder such as `hf_xxxx` has fewer."""


def holds_secret(data: bytes) -> bool:
    """Return whether these bytes contain a private key, an invitation or a well-known kind of access token."""
    matches = (match for pattern in SECRET_CONTENTS for match in pattern.finditer(data))
    return any(len(set(match[1])) >= MIN_DISTINCT_CHARACTERS for match in matches)


def path_problem(path: str) -> Reason | None:
    """Return why a path may not travel, whatever its file holds.

    >>> [path_problem(path).name for path in ("../a", "a/.git/config", "a//b", "ssh/id_rsa")]
    ['OUTSIDE', 'DOTFILE', 'BAD_NAME', 'SECRET']
    """
    names = path.split("/")
    if path.startswith("/") or ".." in names:
        return Reason.OUTSIDE
    if not path.isprintable() or "\\" in path or len(path.encode()) > MAX_PATH_BYTES:
        return Reason.BAD_NAME
    if not all(0 < len(name.encode()) <= MAX_NAME_BYTES for name in names):
        return Reason.BAD_NAME
    if any(SECRET_NAME.fullmatch(name) or name.startswith(".env") for name in names):
        return Reason.SECRET
    if path != ROOT_MARKER and any(name.startswith(".") for name in names):
        return Reason.DOTFILE
    return Reason.GENERATED if "__pycache__" in names else None


def check_offer(offer: m.ProjectOffer) -> None:
    """Raise JobError, with the names of the offending files, unless a server's offer follows the rules."""
    if len(offer.files) > MAX_FILES:
        problems = [f"{len(offer.files)} files (the limit is {MAX_FILES})"]
    else:
        problems = _file_problems(offer.files)
    if not problems and sum(file.nbytes for file in offer.files) > MAX_TOTAL_BYTES:
        problems.append(f"{count_and_size(offer.files)} (the limit is {Bytes(MAX_TOTAL_BYTES)})")
    if offer.script and not offer.script[0].partition(":")[2].replace(".", "_").isidentifier():
        problems.append(f"{offer.script[0]} (not a train function)")
    if problems:
        what = f"nothing was fetched, because the run offers {shortened(problems, 20)}"
        raise JobError(what, "paceline makes no such offer, so check who gave you the invitation")


def _file_problems(files: Sequence[m.ProjectFile]) -> list[str]:
    paths = [file.path for file in files if not path_problem(file.path)]
    uses = Counter(paths) + Counter({str(folder) for path in paths for folder in PurePosixPath(path).parents})
    problems: dict[str, str] = {}
    for file in files:
        if reason := path_problem(file.path):
            problems[file.path] = reason
        elif uses[file.path] > 1:
            problems[file.path] = "listed twice"
        elif file.nbytes > MAX_FILE_BYTES:
            problems[file.path] = Reason.TOO_LARGE
        elif file.nbytes < 0 or not re.fullmatch("[0-9a-f]{64}", file.sha256):
            problems[file.path] = "invalid size or hash"
    return [f"{path[:MAX_PATH_BYTES]} ({problem})" for path, problem in problems.items()]


def is_below(path: str, folders: Iterable[str]) -> bool:
    """Return whether a normalized path is one of the `folders`, or lies in one."""
    return any(f"{path}/".startswith(f"{folder}/") for folder in folders)


def outermost(paths: Collection[str]) -> list[str]:
    """Return the paths that lie in no other one.

    >>> outermost(["data/a", "data", "database"])
    ['data', 'database']
    """
    return sorted({path for path in paths if not is_below(path, set(paths) - {path})})


def printable(text: str) -> str:
    r"""Escape the characters with which text could control a terminal.

    >>> print(printable("größe\x1b[2J\n"))
    größe\x1b[2J\n
    """
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def shortened(names: Sequence[str], limit: int) -> str:
    """Return the first names as printable text, and count the others."""
    return printable(", ".join(names[:limit])) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def count_and_size(files: Sequence[m.ProjectFile]) -> str:
    """Return text such as "3 files, 50 MB"."""
    return f"{plural(len(files), 'file')}, {Bytes(sum(file.nbytes for file in files))}"
