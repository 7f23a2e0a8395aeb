"""Prepare a process of a command that has imported PyTorch, and may or may not turn out to train."""

import contextlib
import functools
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paceline.costs.units import Bytes
from paceline.errors import PacelineError, TrainError
from paceline.launching.program.channel import ONE_PROCESS_FIX, PLAIN_LOOP_FIX, Channel
from paceline.model.file_backed import file_backed_beyond
from paceline.model.free_memory import free_bytes
from paceline.model.out_of_memory import BEFORE_SPLIT_FIX
from paceline.model.waiting_blocks import expecting_split, is_split_expected
from paceline.train.patches import missing_folders
from paceline.utils.file_patches import OPEN, FilePatches, Function

until_joined = contextlib.ExitStack()
"""Close it when the process joins. The worker then takes over."""

origin: tuple[dict[str, str], str] | None = None
"""The environment and the working folder with which this process started, and which a restart repeats."""


def prepare_process(environment: dict[str, str], working_folder: str) -> None:
    """Do what cannot wait until the process joins, which is usually after it has loaded its model."""
    global origin
    origin = (environment, working_folder)
    channel = Channel.of_this_process()
    assert channel is not None
    sys.excepthook = functools.partial(_print_unless_reported, channel, sys.excepthook)
    assignment = channel.assignment
    if "LOCAL_RANK" in environment and (count := environment.get("WORLD_SIZE", "1")) != "1":
        fix = f"use `{assignment.ddp_command}`. Or {ONE_PROCESS_FIX}"
        raise channel.refuse(f"the command starts {count} training processes itself", fix)

    def refuse_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if _has_fabric_optimizer():
            what = "the program trains with Lightning Fabric, which needs --ddp"
            fix = f"use `{assignment.ddp_command}` with Fabric's strategy ddp. Or remove Fabric, and {PLAIN_LOOP_FIX}"
            raise channel.refuse(what, fix)
        what = f"the program steps {type(optimizer).__name__} without Trainer, accelerate or Lightning"
        raise channel.refuse(f"{what}, so each machine would train alone", assignment.not_joined_fix)

    until_joined.enter_context(register_optimizer_step_pre_hook(refuse_step))
    if assignment.is_further_machine:
        missing_folders.create_from_now_on()
    if assignment.job["machines"] > 1:
        room = min(Bytes(assignment.options.get("memory") or sys.maxsize), free_bytes(torch.device("cpu")))
        until_joined.enter_context(file_backed_beyond(room / 2))
        until_joined.enter_context(expecting_split())
        if assignment.is_local and not assignment.is_writer and assignment.job["patch_torch"]:
            # Before it joins, a program may be building its data file by appending.
            until_joined.callback(_leave_appending_to_writer, channel, Path(working_folder))


def _has_fabric_optimizer() -> bool:
    """Fabric derives a class for each optimizer that it sets up. Any use of Lightning imports its modules."""
    modules = (sys.modules.get(f"{package}.wrappers") for package in ("lightning.fabric", "lightning_fabric"))
    wrappers = (getattr(module, "_FabricOptimizer", None) for module in modules)
    return any(wrapper is not None and wrapper.__subclasses__() for wrapper in wrappers)


def _print_unless_reported(channel: Channel, previous: Any, kind: type, error: BaseException, trace: Any) -> None:
    """Leave paceline's errors to the supervisor, and drop a launcher's complaint about its training process."""
    is_about_child = isinstance(error, subprocess.CalledProcessError) or kind.__name__ == "ChildFailedError"  # torchrun
    is_echo = is_about_child and channel.trainer != os.getpid() and channel.error
    if isinstance(error, PacelineError):
        channel.report_end(error)
    elif not (is_echo or channel.refusal or isinstance(error, KeyboardInterrupt)):
        previous(kind, error, trace)
        if isinstance(error, torch.OutOfMemoryError) and is_split_expected() and channel.trainer is None:
            channel.report_end(TrainError("the program ran out of memory before its model was split", BEFORE_SPLIT_FIX))
        elif _misses_torchrun(error) and channel.trainer is None:
            what = "the program expects torchrun's environment variables"
            channel.report_end(TrainError(what, f"use `{channel.assignment.ddp_command}`"))


def _misses_torchrun(error: BaseException) -> bool:
    if isinstance(error, KeyError):
        return error.args in [("RANK",), ("LOCAL_RANK",), ("WORLD_SIZE",)]
    return isinstance(error, ValueError) and "env:// rendezvous" in str(error)


def _leave_appending_to_writer(channel: Channel, project: Path) -> None:
    """Every machine takes itself for the only process, so those that share a disk would repeat each line of a log."""
    runs = project / channel.assignment.job["runs"]

    def is_shared(path: Path) -> bool:
        is_output = channel.output and path.is_relative_to(channel.output)
        is_own = path.is_relative_to(runs) or path.suffix == ".lock" or any(part[0] == "." for part in path.parts)
        return bool(is_output or (path.is_relative_to(project) and not is_own))

    def open_file(plain: Function, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        is_log = mode in ("a", "at") and isinstance(file, str | os.PathLike)
        if is_log and is_shared(Path(os.path.abspath(file))):
            plain(file, mode).close()  # The program may expect it to exist.
            file = channel.folder / "appended"
        return plain(file, mode, *args, **kwargs)

    FilePatches().add(open_file, *OPEN)
