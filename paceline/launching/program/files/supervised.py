"""What the supervisor of a host's copies does about their files: before each start, and at the end."""

import dataclasses
import hashlib
import logging
import os
import tempfile
from pathlib import Path

from paceline.errors import ACCEPT_FIX, SaveError, ScriptError
from paceline.job import Job
from paceline.launching.program.files import hiding, inputs, outputs
from paceline.launching.program.files.journal import Journal
from paceline.launching.program.files.place import Place
from paceline.launching.project import variables

logger = logging.getLogger(__name__)

MAX_NAMED = 5


class ProgramFiles:
    """The records of the copies that one command starts.

    Args:
        private: A folder that only this user can read, and that lasts as long as the copies.
        run: The run folder, if this host has it. The records are otherwise private too.
        has_owner: Whether the first of these copies is the first in its folder. Otherwise another command's is.
        ignored: Further folders in which paceline writes.
    """

    def __init__(self, job: Job, private: Path, run: Path | None, has_owner: bool, ignored: list[str]) -> None:
        self._job = job
        self._prefix = "" if has_owner else f"joined-{os.getpid()}-"
        self._place = Place(
            copy="",
            project=os.getcwd(),
            records=str(run or private),
            first_versions=str(private / "first-versions"),
            temporary=tempfile.gettempdir(),
            ignored=[os.path.abspath(folder) for folder in (job.runs, str(private), *ignored) if folder],
            variables=_variable_digests(),
            guards_outputs=job.max_workers == 1,
        )
        self._journal = Journal(self._place.records, self._place.project)
        self._started: set[int] = set()
        if has_owner:
            self._check_unchanged()

    def _check_unchanged(self) -> None:
        """Raise ScriptError if a resumed run would read other code or settings than it has begun with."""
        if self._job.accept_changes:
            self._journal.add("accepted", "")
        elif changed := inputs.changed_since(self._journal, self._place.project, self._place.variables):
            more = f" and {len(changed) - MAX_NAMED} more" if len(changed) > MAX_NAMED else ""
            what = f"{', '.join(changed[:MAX_NAMED])}{more} changed since the run began"
            raise ScriptError(what, f"restore what the run began with. {ACCEPT_FIX}")

    def place(self, index: int) -> Place:
        return dataclasses.replace(self._place, copy=f"{self._prefix}{index}")

    def before_start(self, index: int, channel_folder: Path) -> None:
        """Keep the run's files while this copy's setup runs.

        Raises:
            SaveError: They cannot be kept.
            ScriptError: The command's shell script was edited. A shell cannot be given its earlier text.
        """
        place = self.place(index)
        for path in filter(None, (place.own_path(word) for word in self._job.command if word.endswith(".sh"))):
            digest = inputs.digest_of(path)
            if digest is not None and path not in self._journal.inputs:
                self._journal.add("read", place.copy, path, digest)
            if self._journal.inputs.get(path, digest) != digest:
                what = (
                    f"{self._journal.stored(path)} has changed since the run began, so the program cannot start again"
                )
                raise ScriptError(what, f"restore it, and resume. {ACCEPT_FIX}")
        self._started.add(index)
        try:
            outputs.Outputs(place, self._journal).keep()
        except OSError as error:
            raise cannot_keep(error) from None
        hiding.mark_start(place, self._journal, channel_folder)

    def close(self) -> None:
        """Put back the files of the copies that have ended during their setup. Call this once they are gone."""
        for index in sorted(self._started):
            try:
                outputs.Outputs(self.place(index), self._journal).put_back()
            except OSError as error:
                folder = Path(self._place.records, outputs.FOLDER)
                logger.error(
                    "cannot put the program's files back (%s); the next resume takes them from %s", error, folder
                )


def cannot_keep(error: OSError) -> SaveError:
    what = f"the program cannot start again, because its first lines might destroy files that cannot be kept: {error}"
    return SaveError(what, "free some space, and resume")


def _variable_digests() -> dict[str, str]:
    """Leave out secrets, which may be renewed and must not be guessed from a hash, and what describes this machine."""
    return {
        name: hashlib.sha256(os.fsencode(f"{name}={value}")).hexdigest()[:16]
        for name, value in os.environ.items()
        if variables.kind_of(name, value) is variables.Kind.SETTING
    }
