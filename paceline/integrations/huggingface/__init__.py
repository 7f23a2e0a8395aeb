"""Distributed training for transformers' Trainer classes and accelerate loops. See docs/guides/libraries.md."""

import dataclasses
from importlib.util import find_spec
from typing import TYPE_CHECKING

from paceline.utils import libraries

if not (find_spec("accelerate") and find_spec("transformers")):
    raise ModuleNotFoundError(
        "transformers and accelerate are needed: pip install '.[huggingface]' in paceline's clone"
    )

with libraries.checked(libraries.ACCELERATE):
    from paceline.integrations.huggingface.accelerator import Accelerator
    from paceline.integrations.huggingface.devices import keep_arguments_on_device, watch_device_maps
    from paceline.train.lockstep import on_assignment

# The required names are Trainer's, which a loop with accelerate does not need.
dataclasses.replace(libraries.TRANSFORMERS, required={}).check_if_imported()
libraries.PEFT.check_if_imported()
libraries.TRL.check_if_imported()
on_assignment(keep_arguments_on_device)
on_assignment(watch_device_maps)

__all__ = ["Accelerator", "distributed"]

if TYPE_CHECKING:
    from paceline.integrations.huggingface.trainer import distributed
else:

    def __getattr__(name):
        """Import Trainer only for a program that uses it, because that takes seconds."""
        if name != "distributed":
            raise AttributeError(name)
        with libraries.checked(libraries.TRANSFORMERS):
            from paceline.integrations.huggingface.trainer import distributed
        return distributed
