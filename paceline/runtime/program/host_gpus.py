"""Count the GPUs that `paceline run` hides from a program, and warn if that changes its batch."""

from __future__ import annotations

import os
from pathlib import Path

from paceline.log import notice

VISIBLE = "CUDA_VISIBLE_DEVICES"

PLAIN_COUNT = "PACELINE_PLAIN_GPUS"
"""Tells the first copy of the program how many GPUs it would see without paceline."""

DEVICE_FILES = Path("/dev")


def count_visible() -> int:
    """Count the NVIDIA GPUs that a command would see here, without the slow import of PyTorch."""
    if VISIBLE in os.environ:
        return sum(name.strip() not in ("", "-1") for name in os.environ[VISIBLE].split(","))
    return len(list(DEVICE_FILES.glob("nvidia[0-9]*")))


def warn_of_smaller_batch(device_batch: int, replicas: int) -> None:
    """Warn if a plain Trainer, which gives `device_batch` rows to each GPU, would use more GPUs than `replicas`."""
    count = int(os.environ.get(PLAIN_COUNT, 0))
    if count > replicas:
        notice(
            f"without paceline, Trainer would use this host's {count} GPUs for batches of {count * device_batch} rows, "
            f"and this run's have {replicas * device_batch}. To keep that result, multiply per_device_train_batch_size "
            f"by {count / replicas:g}"
        )
