"""The folder in which a site keeps the results of one study."""

import hashlib
import re
from pathlib import Path

from paceline.errors import SaveError
from paceline.federated.messages import Task
from paceline.utils.atomic_files import link

STUDIES = "studies"
MODEL = "model.safetensors"
BEST = "best.safetensors"


def name_of(task: Task) -> str:
    """Return the folder's name. The server's text cannot leave `studies/`, or name another study's folder."""
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", task.study)[:48].strip("-") or "study"
    return f"{name}-{hashlib.sha256(task.run.encode()).hexdigest()[:8]}"


def create(site: Path, task: Task) -> Path:
    """Return the study's folder. A model from before there were such folders is first kept as the study "earlier"."""
    try:
        if (site / MODEL).exists() and not any(site.glob(f"{STUDIES}/*/{MODEL}")):
            (site / STUDIES / "earlier").mkdir(parents=True, exist_ok=True)
            link(site / MODEL, site / STUDIES / "earlier" / MODEL)
        (folder := site / STUDIES / name_of(task)).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise SaveError(f"cannot write in {site}: {error.strerror}", "give the site a writable folder") from None
    return folder
