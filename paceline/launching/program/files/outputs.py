"""Keep the files that a run has written while a copy repeats its setup, and put them back when it trains.

The setup may do to them what it did at the first start, by any means, and so sees the same folders as then. Afterwards,
a deleted file is there again, a file that training wrote has that content, and a log ends where the run continues.
"""

import contextlib
import hashlib
import itertools
import json
import os
import shutil
import struct
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from paceline.launching.program.files.journal import Journal, upwards
from paceline.launching.program.files.place import OWNER, Place

FOLDER = "kept-files"
LISTING = "listing.json"
APPENDS = "appends"

WEIGHTS = (".pt", ".pth", ".ckpt", ".safetensors", ".bin")
MAX_COPIED_BYTES = 32 << 20
"""Larger weights get a hard link, which protects them from all but a native program that overwrites them in place."""

MAX_UNLISTED = 20_000
"""The most files to look for in the run's folders, beside those that the journal lists."""

SPAN = struct.Struct("<qq")
BLOCK_BYTES = 1 << 20


class KeptFile(NamedTuple):
    """A file as it was before the setup. If it is not `of_training`, the setup may rewrite it."""

    name: str
    size: int
    modified_ns: int
    of_training: bool
    own_span: tuple[int, int] | None


class Outputs:
    """The kept files of one copy. The supervisor and the copy's processes each have an instance."""

    def __init__(self, place: Place, journal: Journal) -> None:
        self._place = place
        self._journal = journal
        self._root = Path(place.records, FOLDER)
        self._folder = self._root / place.copy

    def keep(self) -> None:
        """Call this before the copy starts. It changes nothing until the files are put back. Raises OSError."""
        if not self._place.guards_outputs or (self._folder / LISTING).exists():
            return
        self._journal.refresh()
        if self._place.is_owner:
            for listing in self._root.glob(f"*/{LISTING}"):  # Another copy's setup may have deleted files already.
                self._put_back_missing(listing.parent)
        shutil.rmtree(self._folder, ignore_errors=True)
        listed = {}
        for number, path in enumerate(self._paths()):
            self._folder.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):  # A copy that still runs has deleted it.
                if kept := self._keep_file(path, str(number)):
                    listed[self._journal.stored(path)] = kept
        folders = [self._journal.stored(path) for path in self._journal.made if os.path.isdir(path)]
        if listed or folders:
            self._folder.mkdir(parents=True, exist_ok=True)
            draft = self._folder / "draft"
            draft.write_text(json.dumps({"files": listed, "folders": folders}), "ascii")
            draft.replace(self._folder / LISTING)
        if self._place.is_owner:
            self._journal.add("setup", OWNER, value=time.time_ns())

    def _paths(self) -> list[str]:
        """List the files in the journal, and those that other programs may have written to the run's folders."""
        made = self._journal.made
        outermost = [path for path in made if made.keys().isdisjoint(upwards(os.path.dirname(path)))]
        found = (os.path.join(parent, name) for top in outermost for parent, _, names in os.walk(top) for name in names)
        paths = dict.fromkeys([*self._journal.written, *itertools.islice(found, MAX_UNLISTED)])
        return [path for path in paths if os.path.isfile(path) and not os.path.islink(path)]

    def _keep_file(self, path: str, name: str) -> KeptFile | None:
        status = os.stat(path)
        is_own = self._place.is_owner and OWNER in self._journal.written.get(path, ())
        of_training = is_own and self._journal.is_of_training(status.st_mtime_ns)
        is_large = status.st_size > MAX_COPIED_BYTES
        needs_copy = of_training and not (is_large and path.endswith(WEIGHTS))
        if needs_copy or not _try_link(path, self._folder / name):
            if is_large and not self._journal.is_of_training(status.st_mtime_ns):
                return None  # A setup has created it, and can do so again.
            shutil.copy2(path, self._folder / name)
        return KeptFile(name, status.st_size, status.st_mtime_ns, of_training, self._own_span(path))

    def of_training(self) -> dict[str, KeptFile]:
        """Return the kept files whose content training has written."""
        return {path: kept for path, kept in self._listed(self._folder)[0].items() if kept.of_training}

    @property
    def is_owner_in_setup(self) -> bool:
        return (self._root / OWNER / LISTING).exists()

    def put_back_missing(self) -> None:
        """Undo the deletions so far, and go on keeping the files."""
        self._put_back_missing(self._folder)

    def put_back(self, only: Collection[str] | None = None, in_use: Collection[str] = ()) -> None:
        """Undo what the setup has done to the run's files, or to `only` these, and stop keeping them. Raises OSError.

        A binary file that the program has `in_use` cannot be continued, so its earlier content is put beside it.
        """
        self._put_back_missing(self._folder, only)
        for path, kept in self.of_training().items():
            if (only is not None and path not in only) or _is_intact(path, kept, self._folder / kept.name):
                continue
            target = free_name(f"{path}.before-restart") if path in in_use else path
            shutil.copyfile(self._folder / kept.name, target)  # This keeps the file that open streams write to.
            if kept.own_span is not None:
                self._write_span(path, *kept.own_span)
            os.utime(target, ns=(kept.modified_ns, kept.modified_ns))
        (self._folder / LISTING).unlink(missing_ok=True)
        shutil.rmtree(self._folder, ignore_errors=True)
        with contextlib.suppress(OSError):  # Other copies may still need it.
            self._root.rmdir()

    def _put_back_missing(self, folder: Path, only: Collection[str] | None = None) -> None:
        self._journal.refresh()
        files, folders = self._listed(folder)
        removed = self._journal.removed
        # The owner may have gone on training while another copy started, and have deleted its older results.
        is_of_other = folder.name != OWNER
        for path in [*folders, *files] if only is None else files.keys() & set(only):
            if os.path.lexists(path) or (is_of_other and any(removed.get(each) is False for each in upwards(path))):
                continue
            os.makedirs(os.path.dirname(path) if path in files else path, exist_ok=True)
            if path in files and not _try_link(folder / files[path].name, path) and not os.path.lexists(path):
                with contextlib.suppress(FileNotFoundError):  # That copy has just put its files back itself.
                    shutil.copy2(folder / files[path].name, path)

    def _listed(self, folder: Path) -> tuple[dict[str, KeptFile], list[str]]:
        try:
            listing = json.loads((folder / LISTING).read_bytes())
        except FileNotFoundError:
            return {}, []
        files = {self._journal.absolute(stored): KeptFile(*kept) for stored, kept in listing["files"].items()}
        return files, [self._journal.absolute(stored) for stored in listing["folders"]]

    # Logs -------------------------------------------------------------------------------------------------------------

    def on_append(self, path: str, start: int, length: int) -> None:
        """Record that the owner is about to append to a file. Other runs may append to the same one."""
        span = self._own_span(path)
        since = span[0] if span is not None and span[0] <= start <= span[1] else start
        self._write_span(path, since, start + length)

    def _write_span(self, path: str, since: int, end: int) -> None:
        with contextlib.suppress(OSError):
            os.makedirs(self._root / APPENDS, exist_ok=True)
            descriptor = os.open(self._span_file(path), os.O_WRONLY | os.O_CREAT, 0o666)
            try:
                os.write(descriptor, SPAN.pack(since, end))
            finally:
                os.close(descriptor)

    def appended(self) -> Iterator[str]:
        """Yield the files to which the owner has appended, in any of its starts."""
        with contextlib.suppress(FileNotFoundError):
            names = set(os.listdir(self._root / APPENDS))
            yield from (path for path in list(self._journal.written) if names and self._span_file(path).name in names)

    def shorten(self, sizes: Mapping[str, int], kept: Mapping[str, KeptFile]) -> None:
        """Cut the logs back to these `sizes`, because the run will write the rest again. Other runs' lines stay."""
        for path in {*sizes, *self.appended()} & kept.keys():
            size = sizes.get(path)
            span = self._own_span(path)
            length = os.path.getsize(path)
            if span is not None:
                size = span[0] if size is None else size
                if not (span[0] <= size and length <= span[1]):
                    continue
            if size is not None and size < length:
                os.truncate(path, size)
                os.utime(path, ns=(kept[path].modified_ns, kept[path].modified_ns))

    def _own_span(self, path: str) -> tuple[int, int] | None:
        """Return the last range of a file that only the owner has appended, or None if it has never appended."""
        with (
            contextlib.suppress(OSError, struct.error),
            open(os.open(self._span_file(path), os.O_RDONLY), "rb") as file,
        ):
            since, end = SPAN.unpack(file.read())
            return since, end
        return None

    def _span_file(self, path: str) -> Path:
        return self._root / APPENDS / hashlib.sha256(os.fsencode(self._journal.stored(path))).hexdigest()[:32]


def _try_link(source: str | Path, target: str | Path) -> bool:
    try:
        os.link(source, target)
    except OSError:
        return False
    return True


def _is_intact(path: str, kept: KeptFile, copy: Path) -> bool:
    """Return whether a file still begins with its kept content."""
    status = os.stat(path)
    if (status.st_size, status.st_mtime_ns) == (kept.size, kept.modified_ns) or os.path.samefile(path, copy):
        return True
    return begins_with(path, copy)


def begins_with(path: str | Path, copy: Path) -> bool:
    """Return whether a file has all the content of its earlier copy, as after appending to it."""
    with open(path, "rb") as now, copy.open("rb") as before:
        return all(now.read(len(block)) == block for block in iter(lambda: before.read(BLOCK_BYTES), b""))


def free_name(stem: str) -> str:
    """Return the first of the paths STEM-1, STEM-2 and so on that does not exist."""
    names = (f"{stem}-{number}" for number in itertools.count(1))
    return next(name for name in names if not os.path.lexists(name))
