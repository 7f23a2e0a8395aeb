"""Choose the files of a project that may travel, and note why each of the others stays home."""

import contextlib
import hashlib
import os
import stat
import zlib
from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path, PurePosixPath
from typing import BinaryIO

import msgspec

from paceline.costs.units import Bytes
from paceline.errors import JobError
from paceline.launching.project import gitignore, rules
from paceline.launching.project.rules import Reason
from paceline.protocol import messages as m

READ_BYTES = 4 << 20

GENERATED_FOLDER_MARKS = (("pyvenv.cfg",), ("conda-meta",), ("job.toml", "environment.json"), (rules.FETCHED_MARK,))
"""A folder with all entries of one of these groups is an environment, a run, or a fetched project."""


class Listing(msgspec.Struct, frozen=True):
    """The project in the folder `root`.

    Attributes:
        links: For each file that is reached through a link, the offered file of which it is a copy.
        withheld: The paths that stay home, by the text of their `Reason`. A folder ends with a slash.
        folder_modes: The permission bits of the folders that hold the files.
    """

    root: str
    files: list[m.ProjectFile]
    links: dict[str, str]
    withheld: dict[str, list[str]]
    folder_modes: dict[str, int] = {}


def list_project(root: Path, runs: Path, earlier: Collection[str] | None = None, sent: Collection[str] = ()) -> Listing:
    """List and hash a project.

    Args:
        root: The project's folder, as an absolute path without links.
        runs: The folder that holds run folders, in the same form.
        earlier: The paths that a resumed run has offered before. Only Python files beside them are added, because other
            new files are probably the program's output.
        sent: The paths of `--send`, which travel in another way.

    Raises:
        JobError: The folder is a home folder, or exceeds a limit.
    """
    if Path(os.path.expanduser("~")).resolve().is_relative_to(root):
        what = f"--offer-project would offer {root}, which is or contains your home folder"
        raise JobError(what, "put the project in a folder of its own, and start the run there")
    return _Lister(root, runs, earlier, sent).run()


@contextlib.contextmanager
def open_inside(root: Path, path: str) -> Iterator[BinaryIO]:
    """Open a regular file without following any link below `root`, or waiting for a pipe. Raises OSError."""
    with contextlib.ExitStack() as opened:
        descriptor = None
        for name in (str(root), *path.split("/")):
            descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=descriptor)
            opened.callback(os.close, descriptor)
        if descriptor is None or not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(f"{path} is not a regular file")
        yield opened.enter_context(open(descriptor, "rb", closefd=False))


class _Lister:
    def __init__(self, root: Path, runs: Path, earlier: Collection[str] | None, sent: Collection[str]) -> None:
        self._sent = sent
        self._root = root
        self._runs = {runs, root / "runs"}
        self._earlier = {*(earlier or ()), *(str(up) for path in earlier or () for up in PurePosixPath(path).parents)}
        self._sizes: dict[str, int] = {}
        self._total_bytes = 0
        self._link_targets: dict[str, str] = {}
        self._withheld: dict[Reason, list[str]] = {reason: [] for reason in Reason}

    def run(self) -> Listing:
        self._walk(self._root, gitignore.rules_above(self._root))
        files = {path: file for path in self._sizes if (file := self._hash(path))}
        links = self._expand_links(files)
        files |= {path: msgspec.structs.replace(files[source], path=path) for path, source in links.items()}
        withheld = {
            reason.value: sorted(map(rules.printable, paths), key=lambda path: (path.rstrip("/").count("/"), path))
            for reason, paths in self._withheld.items()
            if paths
        }
        folders = sorted({str(folder) for path in files for folder in PurePosixPath(path).parents[:-1]})
        modes = {folder: (self._root / folder).stat().st_mode & 0o777 for folder in folders}
        return Listing(str(self._root), [files[path] for path in sorted(files)], links, withheld, modes)

    def _walk(self, folder: Path, inherited: gitignore.IgnoreRules) -> None:
        own_rules = inherited.inside(folder)
        entries = sorted(folder.iterdir())
        ignored = own_rules.ignored(entries)
        for entry in entries:
            path = str(entry.relative_to(self._root))
            try:
                status = entry.lstat()
                reason = Reason.SENT if path in self._sent else rules.path_problem(path)
                if reason := reason or self._reason(entry, path, status, entry in ignored):
                    self._withheld[reason].append(path + "/" * stat.S_ISDIR(status.st_mode))
                elif stat.S_ISLNK(status.st_mode):
                    self._link_targets[path] = os.path.relpath(os.path.realpath(entry), self._root)
                elif stat.S_ISDIR(status.st_mode):
                    self._walk(entry, own_rules)
                else:
                    self._count(path, status.st_size)
            except OSError:
                self._withheld[Reason.SPECIAL].append(path)

    def _reason(self, entry: Path, path: str, status: os.stat_result, is_ignored: bool) -> Reason | None:
        is_folder = stat.S_ISDIR(status.st_mode)
        is_link = stat.S_ISLNK(status.st_mode)
        if is_link and not Path(os.path.realpath(entry)).is_relative_to(self._root):
            return Reason.OUTSIDE
        if not (is_folder or is_link or stat.S_ISREG(status.st_mode)):
            return Reason.SPECIAL
        if status.st_size > rules.MAX_FILE_BYTES and not is_folder:
            return Reason.TOO_LARGE
        if self._is_generated(entry) if is_folder else _is_log(entry, status):
            return Reason.GENERATED
        if is_ignored:
            return Reason.IGNORED
        return Reason.NEW if self._earlier and path not in self._earlier and entry.suffix != ".py" else None

    def _is_generated(self, folder: Path) -> bool:
        is_marked = any(all((folder / name).exists() for name in names) for names in GENERATED_FOLDER_MARKS)
        return is_marked or folder in self._runs

    def _count(self, path: str, nbytes: int) -> None:
        """Add a file. Raises JobError as soon as a limit is exceeded, so that a huge folder is not read to its end."""
        self._sizes[path] = nbytes
        self._total_bytes += nbytes
        if (is_too_many := len(self._sizes) > rules.MAX_FILES) or self._total_bytes > rules.MAX_TOTAL_BYTES:
            shares = Counter[str]()
            for each, size in self._sizes.items():
                shares["".join(each.partition("/")[:2])] += 1 if is_too_many else size
            limit = f"{rules.MAX_FILES} files" if is_too_many else Bytes(rules.MAX_TOTAL_BYTES)
            what = f"{self._root} has more than {limit}, which is the limit of --offer-project"
            largest = shares.most_common(1)[0][0]
            fix = f"list what need not travel in .gitignore, such as {largest}. With --hosts, add --send for data"
            raise JobError(what, fix)

    def _hash(self, path: str) -> m.ProjectFile | None:
        """Describe a file, or withhold it. The hash covers exactly the bytes that were searched for secrets."""
        nbytes = 0
        crc32 = 0
        sha256 = hashlib.sha256()
        tail = b""
        try:
            with open_inside(self._root, path) as file:
                while data := file.read(min(READ_BYTES, self._sizes[path] - nbytes)):
                    if rules.holds_secret(tail + data):
                        self._withheld[Reason.SECRET].append(path)
                        return None
                    nbytes += len(data)
                    crc32 = zlib.crc32(data, crc32)
                    tail = data[-rules.MAX_SECRET_BYTES :]
                    sha256.update(data)
                mode = os.fstat(file.fileno()).st_mode & 0o777
        except OSError:
            self._withheld[Reason.SPECIAL].append(path)
            return None
        return m.ProjectFile(path, nbytes, crc32, sha256.hexdigest(), mode)

    def _expand_links(self, offered: Collection[str]) -> dict[str, str]:
        """Turn each link into copies of offered files, so that it cannot reveal one that stays home."""
        links = {}
        for link, target in self._link_targets.items():
            below = {link + path[len(target) :]: path for path in offered if f"{path}/".startswith(f"{target}/")}
            if not below:
                self._withheld[Reason.DEAD_LINK].append(link)
            for path, source in below.items():
                if reason := rules.path_problem(path):
                    self._withheld[reason].append(path)
                else:
                    self._count(path, self._sizes[source])
                    links[path] = source
        return links


def _is_log(file: Path, status: os.stat_result) -> bool:
    """Recognize logs, including this command's redirected output. They would change before anyone could fetch them."""
    for descriptor in (1, 2):
        with contextlib.suppress(OSError):
            if os.path.samestat(status, os.fstat(descriptor)):
                return True
    return file.suffix == ".log" or file.name in ("nohup.out", "log.txt")
