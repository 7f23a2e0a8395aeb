"""The options of `join` and `run` that describe this machine."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from paceline.costs.units import Bytes, UnitError
from paceline.errors import JobError
from paceline.launching.project.rules import STARTED_IN
from paceline.utils.phrases import plural

STAGE_FOLDER = "runs/.stages"

MIN_MEMORY_BYTES = 10_000
"""A smaller number has probably lost its unit."""


@dataclass(frozen=True)
class MachineOptions:
    """What a machine decides for itself: its devices, the model's memory on each, and where its stages are saved."""

    memory_bytes: int | None = None
    stage_folder: str = ""
    devices: int | None = None
    is_writer: bool = False
    """Whether it writes the files of a `paceline run`, and so must be machine 0 of worker 0."""

    @property
    def stages(self) -> Path:
        """The folder that has this machine's stage files of all runs."""
        return Path(self.stage_folder or Path(os.environ.get(STARTED_IN, ""), STAGE_FOLDER)).absolute()

    @classmethod
    def parse(cls, memory: int | str | None, stage_folder: str, devices: int | str | None = None) -> MachineOptions:
        """Read the values as a user gives them. Raises JobError."""
        count = None if devices is None else _parse_devices(devices)
        if memory is None:
            return cls(None, stage_folder, count)
        try:
            memory_bytes = int(Bytes(memory))
        except UnitError as error:
            raise JobError(f"memory: {error.what}", error.fix) from None
        if memory_bytes < MIN_MEMORY_BYTES:
            raise JobError(
                f"memory = {memory!r} is only {memory_bytes} bytes", "give a size with its unit, such as 8GB"
            )
        return cls(memory_bytes, stage_folder, count)


def count_gpus() -> int:
    """Count the accelerators that a program can use here. A machine without any counts as one.

    Importing PyTorch takes seconds, so it is asked only where the system shows that there may be several.
    """
    files = [list(Path("/dev").glob(pattern)) for pattern in ("nvidia[0-9]*", "dri/renderD*")]
    may_have_several = any(len(each) > 1 for each in files) or os.path.exists("/dev/dxg")  # WSL has one for all.
    return _parse_devices("all") if may_have_several or "torch" in sys.modules else 1


def _parse_devices(devices: int | str) -> int:
    from paceline.train.device import count_devices  # This imports PyTorch.

    text = str(devices).strip().lower()
    visible = count_devices()
    if text == "all":
        return max(1, visible)
    if not text.isdecimal() or not int(text):
        fix = 'give "all" or a count, such as 2, and choose among GPUs with CUDA_VISIBLE_DEVICES'
        raise JobError(f"devices = {devices!r} is not a number of devices", fix)
    if int(text) > max(1, visible):
        what = f"devices = {text}, but this process sees {plural(visible, 'GPU')}"
        raise JobError(what, 'give "all", or check CUDA_VISIBLE_DEVICES and PACELINE_DEVICE')
    return int(text)
