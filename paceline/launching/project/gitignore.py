"""Find the files that git ignores. Where git cannot say, as outside a repository, its rules are applied here."""

import contextlib
import os
import re
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from pathspec import GitIgnoreSpec

from paceline.errors import JobError
from paceline.supervisor.child import run_tool

GIT_S = 60.0


class IgnoreRules(ABC):
    """The rules for the entries of one folder."""

    @abstractmethod
    def inside(self, folder: Path) -> IgnoreRules:
        """Return the rules for one of those entries. Raises JobError if they cannot be read."""

    @abstractmethod
    def ignored(self, entries: Sequence[Path]) -> set[Path]:
        """Return the entries that a rule excludes, even if they are tracked. Raises JobError if that is unknown."""


def rules_above(root: Path) -> IgnoreRules:
    """Return the rules that `root` inherits: up to the top of its repository, or from all parents without one."""
    top = next((folder for folder in (root, *root.parents) if os.path.exists(folder / ".git")), None)
    # git would ignore all of a project that lies in an ignored folder, although the user has started it there.
    if top is not None and _is_repository(top) and (top == root or not _Git((top,)).ignored([root])):
        return _Git((top,))
    base = top or root
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    users_file = _git_output(base, "config", "--path", "core.excludesFile") or os.path.join(config, "git/ignore")
    found = _Imitation(_read(base / users_file, base) + _read(_common_folder(base) / "info/exclude", base))
    for folder in reversed(root.parents):
        if top is None or folder.is_relative_to(top):
            found = found.inside(folder)
    return found


@dataclass(frozen=True)
class _Git(IgnoreRules):
    """Asks git. In a submodule, the rules of the repositories around it count too."""

    repositories: tuple[Path, ...]

    def inside(self, folder: Path) -> _Git:
        is_nested = folder not in self.repositories and os.path.exists(folder / ".git") and _is_repository(folder)
        return _Git((*self.repositories, folder)) if is_nested else self

    def ignored(self, entries: Sequence[Path]) -> set[Path]:
        found: set[Path] = set()
        for top in self.repositories if entries else ():
            # Without "./", git would read a name that begins with a colon as a pattern.
            by_name = {b"./" + os.fsencode(entry.relative_to(top)): entry for entry in entries}
            done = _git(top, "check-ignore", "--no-index", "-z", "--stdin", given=b"\0".join(by_name) + b"\0")
            # git only warns of an ignore file that it cannot read, and what that lists must not travel.
            if done is None or done.returncode not in (0, 1) or b"unable to access" in done.stderr:
                said = "it has not answered" if done is None else done.stderr.decode(errors="replace").strip()
                what = f"git cannot tell which files it ignores in {entries[0].parent}: {said}"
                raise JobError(what, "make `git status` work there without a warning to offer the project")
            found.update(by_name[name] for name in done.stdout.split(b"\0") if name)
        return found


def _git(folder: Path, *words: str, given: bytes = b"") -> subprocess.CompletedProcess[bytes] | None:
    """Return None if git is not installed, or does not answer."""
    # In a hook of git, these name the repository that has called it.
    environment = {name: value for name, value in os.environ.items() if name not in ("GIT_DIR", "GIT_WORK_TREE")}
    environment["LC_ALL"] = "C"
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        return run_tool(["git", "-C", str(folder), *words], GIT_S, environment, given)
    return None


def _git_output(folder: Path, *words: str) -> str:
    done = _git(folder, *words)
    return os.fsdecode(done.stdout).removesuffix("\n") if done is not None and not done.returncode else ""


def _is_repository(folder: Path) -> bool:
    """Return whether git works in this folder as the top of a repository. It refuses one of another user."""
    return _git_output(folder, "rev-parse", "--show-toplevel") == str(folder)


def _common_folder(top: Path) -> Path:
    """Return the repository's own folder. In a submodule or a second working tree, `.git` is a file that names it."""
    folder = top / ".git"
    with contextlib.suppress(OSError):
        folder = top / os.fsdecode(folder.read_bytes()).removeprefix("gitdir:").strip()
        folder /= os.fsdecode((folder / "commondir").read_bytes()).strip()
    return folder


class _Rule:
    """One line of an ignore file in `folder`. Raises ValueError or re.error if it is invalid.

    pathspec also matches everything below a matching folder, so `!data/` would bring back a `data/private.csv` that
    another file ignores. As in git, a rule here matches only the entry itself, which its depth and last name ensure.
    """

    def __init__(self, folder: Path, line: str) -> None:
        self.ignores = not line.startswith("!")
        self._needs_folder = line.endswith("/")
        pattern = line.removeprefix("!").removesuffix("/")
        names = pattern.removeprefix("/").split("/") if "/" in pattern else ["**", pattern]
        self._prefix = os.path.join(folder, "")
        self._depth = None if "**" in names else len(names)
        self._path = GitIgnoreSpec.from_lines(["/" + "/".join(names)])
        self._name = GitIgnoreSpec.from_lines(["/" + names[-1]])

    def matches(self, path: Path, is_folder: bool) -> bool:
        relative = str(path).removeprefix(self._prefix)
        if (self._needs_folder and not is_folder) or self._depth not in (None, relative.count("/") + 1):
            return False
        return self._name.match_file(path.name) and self._path.match_file(relative)


@dataclass(frozen=True)
class _Imitation(IgnoreRules):
    """Applies the lines of the ignore files. The last one that matches decides."""

    rules: tuple[_Rule, ...]

    def inside(self, folder: Path) -> _Imitation:
        return _Imitation(self.rules + _read(folder / ".gitignore", folder))

    def ignored(self, entries: Sequence[Path]) -> set[Path]:
        return set(filter(self._ignores, entries))

    def _ignores(self, path: Path) -> bool:
        is_folder = os.path.isdir(path) and not os.path.islink(path)
        return next((rule.ignores for rule in reversed(self.rules) if rule.matches(path, is_folder)), False)


def _read(file: Path, folder: Path) -> tuple[_Rule, ...]:
    try:
        lines = file.read_text("utf-8-sig", "surrogateescape").split("\n") if os.path.isfile(file) else []
    except OSError as error:
        raise JobError(f"cannot read {file}: {error.strerror}", "make it readable to offer the project") from None
    rules = []
    for line in lines:
        if line.strip("!/ ") and not line.startswith("#"):
            with contextlib.suppress(ValueError, re.error):  # git skips an invalid pattern too.
                rules.append(_Rule(folder, re.sub(r"(?<!\\) +$", "", line)))
    return tuple(rules)
