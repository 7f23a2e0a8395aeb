"""Apply the `.gitignore` files in and above a folder, whether or not git is installed."""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import dataclass
from pathlib import Path

from pathspec import GitIgnoreSpec

from paceline.errors import JobError


class _Rule:
    """One line of an ignore file in `folder`. Raises ValueError or re.error if it is invalid.

    pathspec also matches everything below a matching folder, so `!data/` would bring back a `data/private.csv` that
    another file ignores. As in git, a rule here matches only the entry itself, which its depth and last name ensure.
    """

    def __init__(self, folder: Path, line: str) -> None:
        self.ignores, self._needs_folder = not line.startswith("!"), line.endswith("/")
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
class IgnoreRules:
    """The rules for the entries of one folder. The last one that matches decides."""

    rules: tuple[_Rule, ...] = ()

    @classmethod
    def above(cls, root: Path) -> IgnoreRules:
        """Read the rules that `root` inherits: up to the top of its repository, or from all parents without one."""
        top = next((folder for folder in (root, *root.parents) if os.path.exists(folder / ".git")), None)
        config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
        base = top or root
        found = cls(_read(Path(config, "git/ignore"), base) + _read(base / ".git/info/exclude", base))
        for folder in reversed(root.parents):
            if top is None or folder.is_relative_to(top):
                found = found.inside(folder)
        return found

    def inside(self, folder: Path) -> IgnoreRules:
        """Add the rules of a folder's own `.gitignore`. Raises JobError if it cannot be read."""
        return IgnoreRules(self.rules + _read(folder / ".gitignore", folder))

    def ignores(self, path: Path, is_folder: bool) -> bool:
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
