"""`--offer-project`: the launcher lists the project once, and server 0 sends only what that list describes."""

import hashlib
import os
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from paceline.errors import FrameError, JobError
from paceline.job import Job
from paceline.launching.project.listing import Listing, list_project, open_inside
from paceline.launching.project.rules import Reason, count_and_size, is_below, outermost, printable, shortened
from paceline.protocol import messages as m
from paceline.store.checkpoints import transfer
from paceline.store.run import run_id
from paceline.utils.atomic_files import atomic_write
from paceline.utils.log import notice

FILE = "project.json"
"""Holds the `Listing` in the run folder."""

SHOWN_NAMES = 4
SHOWN_NOTABLE_NAMES = 20
NOTABLE = (Reason.SECRET, Reason.OUTSIDE, Reason.TOO_LARGE)


def prepare(job: Job, resume: Path | None) -> Listing | None:
    """List the working directory if the job offers it. Raises JobError."""
    if not job.offer_project or (resume and not job.is_open):
        return None
    if not job.is_open:
        raise JobError("--offer-project was given for a run that no machine can join", "add --listen 0.0.0.0:7000")
    root = Path.cwd()
    earlier = load(resume) if resume else None
    if not str(root).isprintable():
        raise JobError(f"the project's path {printable(str(root))} has unprintable characters", "rename the folder")
    paths = [file.path for file in earlier.files] if earlier else []
    if earlier and earlier.root != str(root) and not all(os.path.exists(root / path) for path in paths):
        what = f"the run offers the project in {earlier.root}, but was resumed in {root}"
        raise JobError(what, "resume it in the project's folder, or add --no-offer-project")
    listing = list_project(root, Path(job.runs).resolve(), paths or None, job.send)
    if not listing.files and _needs_files(listing, job):
        what = "; ".join([f"{root} has no file to offer", *_withheld_lines(listing)])
        raise JobError(what, "start the run in the project's folder, and check .gitignore there and above")
    return listing


def _needs_files(listing: Listing, job: Job) -> bool:
    """Return False for an installed command that names nothing in this folder, as with data from the Hub."""
    names = {word.rpartition("=")[2].partition(":")[0] for word in job.command}
    modules = {name.replace(".", "/") + suffix for name in names if name for suffix in (".py", "/__main__.py")}
    paths = (Path(listing.root, name) for name in names | modules if name and not os.path.isabs(name))
    return not job.command or any(os.path.isfile(path) for path in paths)


def publish(listing: Listing | None, job: Job, folder: Path, say: Callable[[str], object]) -> None:
    """Record the result of `prepare` in the run folder for server 0, and tell the user. Raises SaveError."""
    if listing is None:
        return
    with atomic_write(folder / FILE) as temporary:
        temporary.write_bytes(msgspec.json.format(msgspec.json.encode(listing)))
    full_list = os.path.relpath(folder / FILE) if folder.is_relative_to(listing.root) else folder / FILE
    offer = (
        f"Sending this folder to {', '.join(job.hosts)}"
        if job.hosts
        else "Offering this folder to `paceline join --fetch`"
    )
    say(f"{offer}: {count_and_size(listing.files)} (listed in {full_list}).")
    if lines := _withheld_lines(listing, shows_sent=False):
        say(f"Staying here: {'; '.join(lines)}.")
    if needed := list(_arguments_left_behind(listing, job)):
        say(f"The command names {shortened(needed, SHOWN_NAMES)}, which a fetched project will not provide.")
        if job.hosts and (inside := [path for path in needed if not path.startswith(("/", "../"))]):
            say(f"To send that too, add {printable(shlex.join(f'--send={path}' for path in inside))}")


def load(folder: Path) -> Listing | None:
    """Return what the run in `folder` offers. Raises JobError."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=Listing)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise JobError(f"cannot read {folder / FILE}: {error}", "remove it to list the project anew") from None


def _withheld_lines(listing: Listing, shows_sent: bool = True) -> list[str]:
    return [
        f"{shortened(paths, SHOWN_NOTABLE_NAMES if reason in NOTABLE else SHOWN_NAMES)} ({reason})"
        for reason, paths in listing.withheld.items()
        if shows_sent or reason != Reason.SENT
    ]


def _script_words(job: Job, root: str) -> tuple[str, ...]:
    """Return the train function and its arguments. A job file makes the script's path absolute, which is undone."""
    if job.command or not job.script:
        return ()
    place, _, function = job.script.partition(":")
    if os.path.isabs(place) and (resolved := Path(place).resolve()).is_relative_to(root):
        place = str(resolved.relative_to(root))
    return f"{place}:{function or 'train'}", *job.argv


def _arguments_left_behind(listing: Listing, job: Job) -> Iterator[str]:
    """Yield the files on the command line that stay home, or that it names by an absolute path."""
    offered = {file.path for file in listing.files}
    for word in job.command[1:] or _script_words(job, listing.root):
        path = word.rpartition("=")[2].partition(":")[0]
        if (
            os.path.isfile(path)
            and os.path.normpath(path) not in offered
            and not is_below(os.path.normpath(path), job.send)
        ):
            yield path


class OfferedProject:
    """Reads the files that the launcher has listed in the run `folder`.

    Attributes:
        offer: What a joining machine is told.
    """

    def __init__(self, job: Job, folder: Path) -> None:
        self._listing = listing = (load(folder) if job.offer_project else None) or Listing("", [], {}, {})
        self._files = {f"{m.PROJECT_PREFIX}{file.path}/{file.sha256}": file for file in listing.files}
        self._verified: dict[str, tuple[int, ...]] = {}
        self.offer = m.ProjectOffer(
            os.path.basename(listing.root),
            tuple(listing.files),
            tuple(job.command),
            _script_words(job, listing.root),
            tuple(_withheld_lines(listing)),
            run_id(folder),
            listing.folder_modes,
            tuple(outermost(job.send)),
        )

    def read(self, request: m.ReadFile) -> m.FileData | m.ProjectFileChanged:
        """Return a chunk, unless its file differs from the listed one. Raises FrameError for an invalid range."""
        if (listed := self._files.get(request.file)) is None:  # The offer may be from before a resume.
            return m.ProjectFileChanged()
        if not 0 <= request.start <= request.start + request.nbytes <= listed.nbytes:
            raise FrameError(f"{listed.path} has no {request.nbytes} bytes from byte {request.start}")
        try:
            with open_inside(Path(self._listing.root), self._listing.links.get(listed.path, listed.path)) as file:
                before = _identity(file)
                chunk = transfer.read_chunk(file, request)
                is_known = self._verified.get(listed.path) == before
                if (is_known or has_contents(file, listed)) and _identity(file) == before:
                    self._verified[listed.path] = before
                    return chunk
        except OSError:
            pass
        notice(f"{listed.path} was not sent, because it has changed since it was offered; restore it, or start again")
        return m.ProjectFileChanged()


def has_contents(file: BinaryIO, listed: m.ProjectFile) -> bool:
    """Return whether a newly opened file has the listed size and hash."""
    if os.fstat(file.fileno()).st_size != listed.nbytes:
        return False
    return hashlib.file_digest(file, "sha256").hexdigest() == listed.sha256  # type: ignore[call-overload]


def _identity(file: BinaryIO) -> tuple[int, ...]:
    """Return numbers that change when the file is written or replaced."""
    status = os.fstat(file.fileno())
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
