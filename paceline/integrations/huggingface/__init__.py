"""Distributed training for transformers' Trainer classes and accelerate loops. See docs/guides/libraries.md."""

from importlib.util import find_spec

from paceline.utils import libraries

if not (find_spec("accelerate") and find_spec("transformers")):
    raise ModuleNotFoundError(
        "transformers and accelerate are needed: pip install '.[huggingface]' in paceline's clone"
    )

with libraries.checked(libraries.ACCELERATE, libraries.TRANSFORMERS):
    from paceline.integrations.huggingface.accelerator import Accelerator
    from paceline.integrations.huggingface.devices import keep_arguments_on_device, watch_device_maps
    from paceline.integrations.huggingface.trainer import distributed
    from paceline.train.lockstep import on_assignment

libraries.PEFT.check_if_imported()
libraries.TRL.check_if_imported()
on_assignment(keep_arguments_on_device)
on_assignment(watch_device_maps)

__all__ = ["Accelerator", "distributed"]
