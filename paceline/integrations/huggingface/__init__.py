"""Distributed training for transformers' Trainer, its subclasses, and accelerate loops. See docs/huggingface.md."""

from importlib.util import find_spec

if not (find_spec("accelerate") and find_spec("transformers")):
    raise ModuleNotFoundError("This integration needs transformers and accelerate: pip install 'paceline[huggingface]'")

from paceline.integrations.huggingface.accelerator import Accelerator
from paceline.integrations.huggingface.trainer import distributed

__all__ = ["Accelerator", "distributed"]
