"""The weights of a run as one plain file, which needs no paceline:
`load_state_dict(safetensors.torch.load_file(path))`."""

from __future__ import annotations

import sys
from math import prod
from pathlib import Path

import torch
from torch import Tensor

from paceline import cuts
from paceline.engines.export_pretrained import find_pretrained, write_pretrained
from paceline.errors import ModelError
from paceline.state import plain
from paceline.state.saved import Saved
from paceline.state.tensor_file import save_tensors
from paceline.state.weights_file import load_weights

FILE_SUFFIXES = (".safetensors", ".st", ".pt", ".pth", ".bin")
"""A Hugging Face model is exported as a folder for `from_pretrained`, unless the name ends in one of these."""


def export(run: Path, out: Path) -> str:
    """Write the final weights of the run in this folder, or, where it has none, those of its newest cut; says which.
    Raises JobError where there are none, ModelError for what the format cannot have, and SaveError."""
    final = run / "model.safetensors"
    if final.exists():
        weights, which = load_weights(final), "the final weights"
    else:
        cut = cuts.resumable(run)
        weights, which = _weights(cut), f"those of update {sum(cut.manifest.versions)}"
    if out.suffix not in FILE_SUFFIXES and (pretrained := find_pretrained(run)) is not None:
        write_pretrained(pretrained, weights, out)
        return f"{which}, for from_pretrained()"
    tensors: dict[str, Tensor] = {}
    for name, value in weights.items():
        if not isinstance(value, Tensor):
            print(f"warning: {out.name} leaves out {name}, which is no tensor", file=sys.stderr)
        elif value.dtype is torch.complex128:
            raise ModelError(f"{name} is complex128, which safetensors has not", "use run.weights() in Python")
        else:
            tensors[name] = value.clone(memory_format=torch.contiguous_format)
    save_tensors(tensors, out, {"format": "pt"})
    return which


def _weights(cut: cuts.Cut) -> dict[str, Tensor]:
    """The model's state dict as a cut has it."""
    saved, spec = Saved(cut.model), cut.manifest.spec
    shapes = {tensor.name: tensor.shape for tensor in spec.tensors} | {b.name: b.shape for b in spec.buffers}
    return {
        name: saved.values(place, 0, prod(shapes[place])).view(shapes[place])
        for name, place in plain.read(cut.folder / cut.own_of(0))["names"].items()
    }
