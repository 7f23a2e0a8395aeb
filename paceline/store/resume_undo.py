"""Leave a run folder as it was if a resume fails before it has got further than the run had been.

A resume first rolls the folder back to a checkpoint, and only then finds out whether the script works. So the folder's
earlier contents wait in `BEFORE`, with hard links for weights and checkpoints, until the resume has overtaken them.
"""

import contextlib
import json
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import JobError, PacelineError, SaveError
from paceline.store import folder_lock
from paceline.store.checkpoints import checkpoint_folder
from paceline.utils.atomic_files import link

BEFORE = "before-resume"
UNFINISHED = "before-resume.part"

WEIGHTS = "model.safetensors"
CHECKPOINTS = "cuts"
CREDENTIALS = "credentials"

LEFT_ALONE = (BEFORE, UNFINISHED, folder_lock.FILE, "log", "kept-files", "trackers", "tensorboard", "wandb")
"""The logs say why the resume has failed, trackers have seen it, and the program puts its own files back."""

POLL_S = 2.0


@contextlib.contextmanager
def undone_on_failure(folder: Path) -> Iterator[None]:
    """Restore a locked run folder if the block raises. Raises JobError if its contents cannot be kept."""
    _settle(folder)
    _keep(folder)
    has_ended = threading.Event()
    releaser = threading.Thread(target=_release_when_overtaken, args=(folder, has_ended), daemon=True)
    releaser.start()
    try:
        try:
            yield
        finally:
            has_ended.set()
            releaser.join()
    except BaseException:
        _settle(folder)
        raise
    _release(folder)


def undo_killed(folder: Path) -> None:
    """Restore a run folder whose resume was killed. Call this before reading the folder's settings or weights."""
    if (folder / BEFORE).is_dir() and not folder_lock.holder(folder):
        with contextlib.suppress(JobError), folder_lock.locked(folder):  # It may be read-only, or be resumed again.
            _settle(folder)


def _keep(folder: Path) -> None:
    shutil.rmtree(folder / UNFINISHED, ignore_errors=True)
    try:
        shutil.copytree(
            folder,
            folder / UNFINISHED,
            symlinks=True,
            ignore=lambda parent, _: LEFT_ALONE if Path(parent) == folder else (),
            copy_function=_link_or_copy,
        )
        (folder / UNFINISHED).rename(folder / BEFORE)
    except (OSError, SaveError) as error:
        shutil.rmtree(folder / UNFINISHED, ignore_errors=True)
        fix = "free some space, or resume a copy of the folder on another disk"
        raise JobError(f"cannot keep the state of {folder} from before the resume: {error}", fix) from None


def _link_or_copy(source: str, target: str) -> None:
    if source.endswith(".safetensors"):  # These files are large, and are only ever replaced as a whole.
        link(Path(source), Path(target))
    else:
        shutil.copy2(source, target)


def _release_when_overtaken(folder: Path, has_ended: threading.Event) -> None:
    """Free the space of the earlier checkpoints as soon as a new one has made them unnecessary."""
    earlier = _updates(folder / BEFORE)
    while not has_ended.wait(POLL_S):
        if _updates(folder) > earlier:
            _release(folder)
            return


def _release(folder: Path) -> None:
    with contextlib.suppress(OSError):  # It is renamed first, so that nobody restores a part of it.
        (folder / BEFORE).rename(folder / UNFINISHED)
    shutil.rmtree(folder / UNFINISHED, ignore_errors=True)


def _settle(folder: Path) -> None:
    """Keep the state that has more updates: the present one, or that from before the resume."""
    before = folder / BEFORE
    if not before.is_dir():
        return
    if _updates(folder) <= _updates(before):
        _restore(before, folder)
    _release(folder)


def _restore(before: Path, folder: Path) -> None:
    """Make `folder` equal to `before`, which stays whole, so that an interrupted call can be repeated."""
    earlier = {path.relative_to(before) for path in before.rglob("*")}
    for parent, folders, files in os.walk(folder):
        place = Path(parent).relative_to(folder)
        if place.parent.name == CHECKPOINTS:  # Machines may have handed their stage files over meanwhile.
            continue
        for name in [*folders, *files]:
            if place / name in earlier:
                continue
            if name in folders:
                folders.remove(name)
            if place.parts or name not in LEFT_ALONE:
                _remove(Path(parent, name))
    for path in sorted(earlier):
        if (before / path).is_symlink():
            _remove(folder / path)
            (folder / path).symlink_to((before / path).readlink())
        elif (before / path).is_dir():
            (folder / path).mkdir(exist_ok=True)
        elif not _must_stay(folder / path):
            (folder / path).unlink(missing_ok=True)
            link(before / path, folder / path)


def _remove(path: Path) -> None:
    """Remove a folder, a file or a symbolic link, but never what a link points to."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _must_stay(path: Path) -> bool:
    """Return whether restoring this file would make a revoked invitation valid, or a complete checkpoint pending."""
    if path.name == CREDENTIALS:
        return path.exists()
    return path.name == checkpoint_folder.PENDING and path.with_name(checkpoint_folder.MANIFEST).exists()


def _updates(folder: Path) -> tuple[int, int]:
    """Return the training phase of the newest checkpoint, and the most updates that it or the final weights have."""
    phase = updates = 0
    with contextlib.suppress(PacelineError):  # The checkpoint is damaged, or has just been pruned.
        numbers = [each.manifest.number for each in checkpoint_folder.pending(folder)]
        for number in [*numbers, *checkpoint_folder.committed(folder)][:1]:
            manifest = checkpoint_folder.load(checkpoint_folder.folder_of(folder, number)).manifest
            phase = manifest.training_stage
            updates = sum(manifest.versions)
    return phase, max(updates, _updates_in_weights(folder / WEIGHTS))


def _updates_in_weights(path: Path) -> int:
    """Read the header without the reader of tensors, because a launcher does not import PyTorch."""
    with contextlib.suppress(OSError, ValueError, LookupError), path.open("rb") as file:
        length = min(int.from_bytes(file.read(8), "little"), path.stat().st_size)
        return int(json.loads(file.read(length))["__metadata__"]["version"])
    return 0
