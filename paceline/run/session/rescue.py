"""Keep the weights of a joined worker that has lost its run for good."""

import itertools
import logging
import tempfile
from collections.abc import Callable
from pathlib import Path

from paceline.client.reconnection import RestartRequired
from paceline.errors import CheckpointUnusable, LeftOffline, PacelineError, SaveError, ServerLost

logger = logging.getLogger(__name__)

FOLDER = "runs"


def has_lost_server(error: PacelineError) -> bool:
    """Return whether a worker that ends with `error` may hold the only copy of the latest weights."""
    return isinstance(error, ServerLost | LeftOffline) and not isinstance(error, RestartRequired | CheckpointUnusable)


def rescue_weights(save: Callable[[Path], str], stem: str, version: int, error: PacelineError) -> None:
    """Let `save` write a new file, which it describes, and add that to the fix of `error`."""
    for folder in Path(FOLDER).absolute(), Path(tempfile.gettempdir()):
        try:
            folder.mkdir(exist_ok=True)
            what = save(path := _unused(folder, stem))
        except (OSError, SaveError) as problem:
            logger.warning("cannot write this worker's weights to %s: %s", folder, problem)
            continue
        if what:
            logger.warning(kept := f"{what} of update {version} are in {path}")
            error.fix = f"{kept}; {error.fix}" if error.fix else kept
        return


def _unused(folder: Path, stem: str) -> Path:
    paths = (folder / f"{stem}{f'-{n}' if n > 1 else ''}.safetensors" for n in itertools.count(1))
    return next(path for path in paths if not path.exists())
