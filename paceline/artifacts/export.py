"""Export a run's weights as a safetensors file, or as a folder for Hugging Face's `from_pretrained`."""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from paceline import atomic_files
from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.artifacts.events import event_log
from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import replay
from paceline.artifacts.resume_undo import undo_killed
from paceline.errors import ModelError
from paceline.model.deferred import deferred
from paceline.model.serialization import state_dicts
from paceline.model.serialization.huggingface import Pretrained
from paceline.model.serialization.model_checkpoint import SavedModel
from paceline.model.serialization.tensor_file import save_tensors
from paceline.model.serialization.weights_file import deferred_weights, warn_if_incomplete
from paceline.model.spec import BufferSpec, TensorSpec
from paceline.model.tensor_bytes import dtype_of

logger = logging.getLogger(__name__)

FILE_SUFFIXES = (".safetensors", ".st", ".pt", ".pth", ".bin")
"""A Hugging Face model is exported as a folder for `from_pretrained`, unless the name ends in one of these."""


PRETRAINED_FIX = "call save_pretrained() in the script, or export the state dict to a file that ends in .safetensors"


def export(run: Path, out: Path) -> str:
    """Write the final weights, or else the newest checkpoint's, and describe which were written. Raises JobError if
    there are none, ModelError for an unsupported dtype, and SaveError."""
    undo_killed(run)
    final = run / "model.safetensors"
    if final.exists():
        weights, which = deferred_weights(final), "the final weights"
        started = replay(run / "events" / "server-0.jsonl", ev.TrainingStage)
        training_phase = max((event.index for event in started), default=0)
    else:
        checkpoint = checkpoint_folder.resumable(run)
        weights, which = _weights(checkpoint), f"the checkpoint of update {sum(checkpoint.manifest.versions)}"
        training_phase = checkpoint.manifest.training_stage
    if out.suffix not in FILE_SUFFIXES and (pretrained := _find_pretrained(run, training_phase)) is not None:
        _write_pretrained(pretrained, weights, out)
        return f"{which}, for from_pretrained()"
    if final.exists():
        warn_if_incomplete(final)
    write_plain(weights, out)
    return which


def write_plain(weights: dict[str, Tensor], out: Path, metadata: dict[str, str] | None = None) -> None:
    """Write a state dict without paceline's header. Raises ModelError for an unsupported dtype, and SaveError."""
    tensors: dict[str, Tensor] = {}
    for name, value in weights.items():
        if not isinstance(value, Tensor):
            logger.warning("%s leaves out %s, which is not a tensor", out.name, name)
        elif value.dtype is torch.complex128:
            raise ModelError(f"{name} is complex128, which safetensors does not support", "use run.weights() in Python")
        else:
            tensors[name] = value
    save_tensors(tensors, out, {"format": "pt"} | (metadata or {}))


def _weights(checkpoint: checkpoint_folder.Checkpoint) -> dict[str, Tensor]:
    saved, spec = SavedModel(checkpoint.model_files), checkpoint.manifest.spec
    specs: list[TensorSpec | BufferSpec] = [*spec.tensors, *spec.buffers]

    def read(each: TensorSpec | BufferSpec) -> Tensor:
        return saved.values(each.name, 0, each.numel).view(each.shape).to(dtype_of(each.dtype))

    tensors = {each.name: deferred(each.shape, dtype_of(each.dtype), functools.partial(read, each)) for each in specs}
    if checkpoint.workers:
        names = state_dicts.read(checkpoint.folder / checkpoint.state_file_for(0))["names"]
    else:
        logger.warning(
            "the checkpoint was saved without workers: names keep wrapper prefixes, and tied ones occur once"
        )
        names = {name: name for name in tensors}
    return {name: tensors[place] for name, place in names.items()}


def _find_pretrained(run: Path, training_phase: int) -> Pretrained | None:
    """Return the description of a phase's Hugging Face model, or None if it trained another model."""
    for path in event_log.paths(run).values():
        for event in replay(path, ev.Pretrained):
            if event.training_stage == training_phase:
                return msgspec.convert(event.model, Pretrained)
    return None


def _write_pretrained(model: Pretrained, weights: Mapping[str, Tensor], out: Path) -> None:
    """Write the folder `out`. Raises ModelError if the weights do not fit the description, and SaveError."""
    if model.problem:
        raise ModelError(f"cannot export for from_pretrained(): {model.problem}", PRETRAINED_FIX)
    if missing := [name for keys in model.weights.values() for name in keys.values() if name not in weights]:
        raise ModelError(
            f"the run's weights lack {missing[0]}: the script removed or merged that layer", PRETRAINED_FIX
        )
    for file in (*model.configs, *model.weights):
        if Path(file).is_absolute() or ".." in Path(file).parts:
            raise ModelError(f"the exported file {file!r} would be outside {out}", PRETRAINED_FIX)
    if model.omitted:
        logger.warning("%s omits trained parameters outside the Hugging Face model: %s", out, ", ".join(model.omitted))
    for file, keys in model.weights.items():
        tensors = {key: weights[name] for key, name in keys.items()}
        save_tensors(tensors, out / file, {"format": "pt"})
    for file, text in model.configs.items():
        with atomic_files.atomic_write(out / file) as path:
            path.write_text(text, encoding="utf-8")
