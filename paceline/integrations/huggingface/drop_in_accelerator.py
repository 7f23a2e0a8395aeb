"""The class that a program gets in place of Accelerator under `paceline run`. It does not need Transformers."""

import contextlib
import contextvars
import inspect
import os
from typing import Any

import accelerate

from paceline.integrations import workers
from paceline.integrations.huggingface import accelerator
from paceline.integrations.huggingface.collectives import WorkerAccelerator

is_for_trainer = contextvars.ContextVar("is_for_trainer", default=False)


class Accelerator(accelerator.Accelerator):
    """Takes exactly the arguments of `accelerate.Accelerator`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        names = inspect.signature(accelerate.Accelerator).parameters
        super().__init__(workers.adopted_worker("accelerate"), **dict(zip(names, args, strict=False)), **kwargs)
        workers.report_output(self.project_dir)

    def start_training(self, *args: Any, **kwargs: Any) -> None:
        super().start_training(*args, **kwargs)
        if self._lockstep.world > 1 or self.worker.job.is_pooled:
            self._create_project_folder()

    def _create_project_folder(self) -> None:
        """Create `project_dir` if the main process has it. Programs for a shared disk write there in every process."""
        folder = self.project_dir
        exists = self._lockstep.broadcast("the project's folder", bool(folder) and os.path.isdir(folder))
        if exists and folder:
            with contextlib.suppress(OSError):  # Only a program that writes there needs it, and that gets an error.
                os.makedirs(folder, exist_ok=True)


def accelerator_class(given: type) -> type:
    """Return the class to instantiate for an Accelerator class."""
    if issubclass(given, WorkerAccelerator) or is_for_trainer.get():
        return given
    return Accelerator if given is accelerate.Accelerator else type(given.__name__, (given, Accelerator), {})
