"""Export a run's weights as a folder that Hugging Face's `from_pretrained` loads."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from paceline import atomic_files
from paceline.artifacts.events import event_log
from paceline.errors import ModelError
from paceline.model.serialization.huggingface import Pretrained
from paceline.model.serialization.tensor_file import save_tensors

logger = logging.getLogger(__name__)

FIX = "call save_pretrained() in the script, or export the state dict to a file that ends in .safetensors"


def find_pretrained(run: Path) -> Pretrained | None:
    """Return the description of the run's Hugging Face model, or None if it trained another model."""
    for path in event_log.paths(run).values():
        for event in event_log.stream(path, "pretrained"):
            return msgspec.convert(event["model"], Pretrained)
    return None


def write_pretrained(model: Pretrained, weights: Mapping[str, Tensor], out: Path) -> None:
    """Write the folder `out`. Raises ModelError if the weights do not fit the description, and SaveError."""
    if model.problem:
        raise ModelError(f"cannot export for from_pretrained(): {model.problem}", FIX)
    if missing := [name for keys in model.weights.values() for name in keys.values() if name not in weights]:
        raise ModelError(f"the run's weights lack {missing[0]}: the script removed or merged that layer", FIX)
    for file in (*model.configs, *model.weights):
        if Path(file).is_absolute() or ".." in Path(file).parts:
            raise ModelError(f"the exported file {file!r} would be outside {out}", FIX)
    if model.omitted:
        logger.warning("%s omits trained parameters outside the Hugging Face model: %s", out, ", ".join(model.omitted))
    for file, keys in model.weights.items():
        tensors = {key: weights[name].clone(memory_format=torch.contiguous_format) for key, name in keys.items()}
        save_tensors(tensors, out / file, {"format": "pt"})
    for file, text in model.configs.items():
        with atomic_files.atomic_write(out / file) as path:
            path.write_text(text, encoding="utf-8")
