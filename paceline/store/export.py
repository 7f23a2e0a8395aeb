"""Export a run's weights as a safetensors file, or as a folder for Hugging Face's `from_pretrained`."""

import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.errors import ModelError, SaveError
from paceline.model.deferred import deferred
from paceline.model.serialization import state_dicts, table_files, weights_file
from paceline.model.serialization.huggingface import Pretrained
from paceline.model.serialization.model_checkpoint import SavedModel
from paceline.model.serialization.tensor_file import save_tensors
from paceline.model.sparse.embedding import IDS, ROWS
from paceline.model.spec import BufferSpec, TensorSpec
from paceline.model.tensor_bytes import dtype_of
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events import event_log
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.store.resume_undo import undo_killed
from paceline.store.run import Run
from paceline.utils.atomic_files import write_file

FILE_SUFFIXES = (".safetensors", ".st", ".pt", ".pth", ".bin")
"""A Hugging Face model is exported as a folder for `from_pretrained`, unless the name ends in one of these."""

EXTRA_FILE = "extra_weights.safetensors"
"""In such a folder, it holds the trained values that `from_pretrained` has no place for, such as a custom head."""

PRETRAINED_FIX = "call save_pretrained() in the script, or export the state dict to a file that ends in .safetensors"


def export(run: Path, out: Path) -> str:
    """Write the final weights, or else the newest checkpoint's, and describe which were written. Raises JobError if
    there are none, ModelError for a value that it cannot hold, and SaveError."""
    undo_killed(run)
    final = run / "model.safetensors"
    if final.exists():
        weights = _final_weights(run)
        which = "the final weights"
        started = replay(run / "events" / "server-0.jsonl", ev.TrainingStage)
        training_phase = max((event.index for event in started), default=0)
    else:
        checkpoint = checkpoint_folder.resumable(run)
        weights = _weights(checkpoint)
        which = f"the checkpoint of update {sum(checkpoint.manifest.versions)}"
        if not checkpoint.workers:
            which += ", with the prefixes of wrappers and one name for tied tensors, because it has no worker's state"
        training_phase = checkpoint.manifest.training_stage
    if out.suffix not in FILE_SUFFIXES and (pretrained := _find_pretrained(run, training_phase)) is not None:
        extra = _write_pretrained(pretrained, weights, out)
        note = f". It does not load {extra[0]} and the rest of {out / EXTRA_FILE}" if extra else ""
        return f"{which}, for from_pretrained(){note}"
    write_plain(weights, out)
    if final.exists() and (frozen := weights_file.omitted_digests(final)):
        which += f", without the pretrained model's {len(frozen)} quantized tensors: load it with strict=False"
    return which


def write_plain(weights: Mapping[str, Any], out: Path, metadata: dict[str, str] | None = None) -> None:
    """Write a state dict without paceline's header. Extra state becomes JSON in the metadata, under its name.

    Raises:
        ModelError: safetensors cannot hold one of the values.
        SaveError: The file cannot be written.
    """
    tensors: dict[str, Tensor] = {}
    header = {"format": "pt"}
    for name, value in weights.items():
        if isinstance(value, Tensor) and value.dtype is not torch.complex128:
            tensors[name] = value
        elif not isinstance(value, Tensor) and weights_file.is_plain(value):
            header[name] = json.dumps(value)
        else:
            kind = "complex128" if isinstance(value, Tensor) else f"a {type(value).__name__} beyond JSON"
            raise ModelError(f"{name} is {kind}, which safetensors does not support", "use run.weights() in Python")
    save_tensors(tensors, out, header | (metadata or {}))


def _final_weights(run: Path) -> dict[str, Any]:
    final = run / "model.safetensors"
    weights_file.check_complete(final)
    weights = weights_file.deferred_weights(final)
    tables = run / "tables"
    by_name = {f"{name}.": name for name in table_files.table_names(tables)}
    if prefixes := weights_file.stored_table_prefixes(final) or by_name:
        weights |= table_files.table_weights(tables, prefixes, Run(run).job.shards)
    return weights


def _weights(checkpoint: checkpoint_folder.Checkpoint) -> dict[str, Any]:
    saved = SavedModel(checkpoint.model_files)
    spec = checkpoint.manifest.spec
    specs: list[TensorSpec | BufferSpec] = [*spec.tensors, *spec.buffers]

    def read(each: TensorSpec | BufferSpec) -> Tensor:
        return saved.values(each.name, 0, each.numel).view(each.shape).to(dtype_of(each.dtype))

    tensors = {each.name: deferred(each.shape, dtype_of(each.dtype), functools.partial(read, each)) for each in specs}
    names = {name: name for name in tensors}
    if checkpoint.workers:
        names = state_dicts.read(checkpoint.folder / checkpoint.state_file_for(0))["names"]
    weights = {name: tensors[place] for name, place in names.items() if not place.startswith(weights_file.TABLE_PLACE)}
    for table in spec.tables:
        shards = list(saved.rows(table.name))
        if not shards:
            raise SaveError(f"the checkpoint lacks table {table.name}", "remove it to export an earlier one")
        keys = [name for name, place in names.items() if place == weights_file.TABLE_PLACE + table.name]
        for prefix in [key.removesuffix(ROWS) for key in keys] or [f"{table.name}."]:
            weights[prefix + IDS] = torch.cat([each["ids"] for each in shards])
            weights[prefix + ROWS] = torch.cat([each["rows"] for each in shards])
    return weights


def _find_pretrained(run: Path, training_phase: int) -> Pretrained | None:
    """Return the description of a phase's Hugging Face model, or None if it trained another model."""
    for path in event_log.paths(run).values():
        for event in replay(path, ev.Pretrained):
            if event.training_stage == training_phase:
                return msgspec.convert(event.model, Pretrained)
    return None


def _write_pretrained(model: Pretrained, weights: Mapping[str, Tensor], out: Path) -> list[str]:
    """Write the folder `out`, and return the names in its `EXTRA_FILE`.

    Raises:
        ModelError: The weights do not fit the description.
        SaveError: A file cannot be written.
    """
    if model.problem:
        raise ModelError(f"cannot export for from_pretrained(): {model.problem}", PRETRAINED_FIX)
    trained = [*(name for keys in model.weights.values() for name in keys.values()), *model.omitted]
    if missing := [name for name in trained if name not in weights]:
        raise ModelError(
            f"the run's weights lack {missing[0]}: the script removed or merged that layer", PRETRAINED_FIX
        )
    for file in (*model.configs, *model.weights):
        if Path(file).is_absolute() or ".." in Path(file).parts:
            raise ModelError(f"the exported file {file!r} would be outside {out}", PRETRAINED_FIX)
    extra = [*model.omitted, *(name for name in model.others if name in weights)]
    if extra:
        write_plain({name: weights[name] for name in extra}, out / EXTRA_FILE)
    for file, keys in model.weights.items():
        tensors = {key: weights[name] for key, name in keys.items()}
        save_tensors(tensors, out / file, {"format": "pt"})
    for file, text in model.configs.items():
        write_file(out / file, text.encode())
    if not extra:
        (out / EXTRA_FILE).unlink(missing_ok=True)  # It would belong to another model.
    return extra
