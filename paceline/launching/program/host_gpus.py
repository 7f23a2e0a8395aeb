"""Count the GPUs that `paceline run` hides from a program, because Trainer's batch depends on them."""

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from paceline.utils.log import notice

VISIBLE = "CUDA_VISIBLE_DEVICES"

PLAIN_COUNT = "PACELINE_PLAIN_GPUS"
"""Tells the first copy of the program how many GPUs it would see without paceline."""

IS_PRESET = "PACELINE_PLAIN_GPUS_PRESET"
"""Is "1" if the plain command would have found `VISIBLE` set."""

DEVICE_TYPE = "cuda"
DEVICE_FILES = Path("/dev")


def count_visible() -> int:
    """Count the NVIDIA GPUs that a command would see here, without the slow import of PyTorch."""
    if VISIBLE in os.environ:
        return _count_in(os.environ[VISIBLE])
    return len(list(DEVICE_FILES.glob("nvidia[0-9]*")))


def plain_variables(is_first_copy: bool) -> dict[str, str]:
    """Return the variables that tell a copy of the program about the GPUs of the plain command."""
    return {PLAIN_COUNT: str(count_visible() if is_first_copy else 0), IS_PRESET: str(int(VISIBLE in os.environ))}


def _count_in(visible: str) -> int:
    return sum(name.strip() not in ("", "-1") for name in visible.split(","))


def plain_count() -> int:
    """Return how many GPUs this process would use without paceline. Only the first copy of the program knows."""
    is_started_by_launcher = "LOCAL_RANK" in os.environ  # torchrun gives each process one GPU.
    return 1 if is_started_by_launcher else int(os.environ.get(PLAIN_COUNT, 1))


def follow_programs_choice(os_module: Any) -> None:
    """Count again if the program selects its GPUs itself. It may select the very one that paceline has left visible."""
    if plain_count() <= 1:
        return
    putenv = os_module.putenv  # Each assignment to `os.environ` calls it.
    set_default: Callable[[str, str], str] = os_module.environ.setdefault

    def put_and_count(name: Any, value: Any) -> None:
        putenv(name, value)
        # accelerate clears the environment for a moment, and then puts each variable back.
        if os.fsdecode(name) == VISIBLE and VISIBLE in os.environ:
            os.environ.update({PLAIN_COUNT: str(_count_in(os.fsdecode(value))), IS_PRESET: "1"})

    def set_default_and_count(name: str, value: str) -> str:
        if name == VISIBLE and os.environ.get(IS_PRESET) == "0":
            os.environ.update({PLAIN_COUNT: str(_count_in(value)), IS_PRESET: "1"})
        return set_default(name, value)

    os_module.putenv = put_and_count
    os_module.environ.setdefault = set_default_and_count


class DefaultCount(int):
    """The `n_gpu` that `TrainingArguments` has found. A program that replaces it has turned DataParallel off."""

    def __deepcopy__(self, _memo: Any) -> DefaultCount:
        return self

    def __reduce__(self) -> Any:
        return int, (int(self),)


def mark_default_count(arguments_class: Any) -> None:
    """Give each new `TrainingArguments` a `DefaultCount`, because the visible GPU alone makes that number 1."""
    if plain_count() <= 1:
        return
    complete = arguments_class.__post_init__

    @functools.wraps(complete)
    def complete_and_mark(args: Any) -> None:
        complete(args)
        args._n_gpu = DefaultCount(args.n_gpu)  # noqa: SLF001

    arguments_class.__post_init__ = complete_and_mark


def warn_of_smaller_batch(device_batch: int, count: int, workers: int) -> None:
    """Warn if a plain Trainer, which gives `device_batch` rows to each of `count` GPUs, has more than the workers."""
    if count > workers:
        notice(
            f"without paceline, Trainer would use this host's {count} GPUs for batches of {count * device_batch} rows, "
            f"and this run's have {workers * device_batch}. To keep that result, multiply per_device_train_batch_size "
            f"by {count / workers:g}"
        )
