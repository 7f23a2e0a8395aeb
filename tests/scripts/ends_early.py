"""Exit on import, at most as often as the file `ends` in the working directory allows."""

import os
from pathlib import Path
from typing import Any

from tests.scripts import trains

if os.environ.get("PACELINE_LAUNCHED") and os.path.exists("ends"):
    for number in range(int(Path("ends").read_text())):
        try:
            os.mkdir(f"ended-{number}")
        except FileExistsError:
            continue
        os._exit(3)


def fit(worker: Any) -> None:
    trains.fit(worker)
