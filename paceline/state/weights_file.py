"""A model's values on disk: all that its state dict holds, under the names that the model has without wrappers."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from paceline.state import streamed
from paceline.state.archive_reuse import extend_archive
from paceline.state.digests import digest_of
from paceline.state.tensor_file import save_tensors
from paceline.state.tensor_reader import TensorReader
from paceline.state.tensors import dtype_name


def save_weights(
    model: nn.Module, path: Path, version: int, archived: Mapping[str, str] | None = None, upload: bool = False
) -> None:
    """Write the model's state dict atomically, including extra state that JSON can hold. Raises SaveError.

    `archived` has the digests of the run's frozen-weight archive, which becomes the file if possible. A file for
    `upload` leaves out archived and tied tensors instead, and `complete_weights` adds them at the other end.
    """
    names = bare_names(model)
    values = {names[name]: value for name, value in model.state_dict().items()}
    tensors = {name: value for name, value in values.items() if isinstance(value, Tensor)}
    aliases = _aliases(tensors)
    plain = {name: value for name, value in values.items() if not isinstance(value, Tensor)}
    for name in [name for name, value in plain.items() if not _is_plain(value)]:
        kind = type(plain.pop(name)).__name__
        text = f"warning: {path.name} leaves out {name}: a {kind} is neither a tensor nor a plain value"
        print(text, file=sys.stderr, flush=True)
    pairs = [name for name, tensor in tensors.items() if tensor.dtype == torch.complex128]  # the format has none
    metadata = {"version": version, "aliases": aliases, "plain": plain, "complex128": pairs}
    if upload:
        by_digest = {digest: name for name, digest in (archived or {}).items()}
        sources = {name: by_digest.get(digest_of(tensor)) for name, tensor in tensors.items() if name not in aliases}
        metadata["contents"] = {
            name: (dtype_name(tensor.dtype), tuple(tensor.shape), sources[aliases.get(name, name)])
            for name, tensor in tensors.items()
        }
        tensors = {name: tensors[name] for name, source in sources.items() if source is None}
    header = {"format": "pt"} | {key: json.dumps(value) for key, value in metadata.items()}
    if upload or not archived or not extend_archive(tensors, path, header, archived):
        save_tensors(tensors, path, header)


def complete_weights(upload: Path, archive: Path, path: Path) -> None:
    """Write the full weights to `path` from a worker's `upload` and the frozen-weight archive. Raises SaveError."""
    sent = TensorReader(upload)
    contents, aliases = json.loads(sent.metadata.pop("contents")), json.loads(sent.metadata["aliases"])
    frozen = functools.cache(lambda: TensorReader(archive))
    items = []
    for name, (dtype, shape, source) in contents.items():
        data = sent.chunks(aliases.get(name, name)) if source is None else frozen().chunks(source)
        items.append(streamed.Item(name, dtype, tuple(shape), data))
    streamed.write(path, items, sent.metadata, synced=True, checksum=False)


def load_weights(path: Path) -> dict[str, Any]:
    """Read the weights that this or an earlier release wrote, for `load_state_dict`."""
    from safetensors import safe_open

    with safe_open(path, framework="pt") as file:
        metadata, names = file.metadata() or {}, file.keys()
        if "complex128" in metadata:
            aliases, plain, pairs = (json.loads(metadata[key]) for key in ("aliases", "plain", "complex128"))
        else:  # The first release stored each tied name as a metadata key of its own.
            aliases = {key: value for key, value in metadata.items() if key != "version" and value in names}
            plain, pairs = {}, []
        weights: dict[str, Any] = {name: file.get_tensor(name) for name in names if name not in aliases}
    # Complex kernels crash on memory that is not aligned to 16 bytes, which older files do not guarantee.
    weights |= {name: torch.view_as_complex(weights[name].clone()) for name in pairs if name in weights}
    return weights | {name: weights[same] for name, same in aliases.items()} | dict(plain)


def bare_names(model: nn.Module) -> dict[str, str]:
    """For each name in the model's state dict, the one it has where `torch.compile` and `DataParallel` wrap nothing.

    >>> list(bare_names(nn.Sequential(nn.DataParallel(nn.PReLU()))).items())
    [('0.module.weight', '0.weight')]
    """
    wrappers = []
    for place, module in model.named_modules(remove_duplicate=False):
        if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            wrappers.append((f"{place}." if place else "", "module."))
        elif list(module._modules) == ["_orig_mod"]:
            wrappers.append((f"{place}." if place else "", "_orig_mod."))
    names = {name: name for name in model.state_dict()}
    for place, wrapper in reversed(wrappers):  # from the inside
        for name, bare in names.items():
            if bare.startswith(place + wrapper):
                names[name] = place + bare.removeprefix(place + wrapper)
    return names


def places(model: nn.Module) -> dict[str, str]:
    """For each tensor of the model's state dict, by its bare name, under which name the model's spec has it: tied ones
    are there once.

    >>> tied = nn.Linear(2, 2)
    >>> places(nn.Sequential(tied, tied))["1.weight"]
    '0.weight'
    """
    tensors = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    first: dict[int, str] = {}
    for name, tensor in tensors:
        first.setdefault(id(tensor), name)
    bare = bare_names(model)
    return {bare[name]: first[id(tensor)] for name, tensor in tensors if name in bare}


def _aliases(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Map each further name of a tied tensor to its first name.

    >>> whole = torch.arange(6.0)
    >>> _aliases({"a": whole[:2], "b": whole[2:], "c": whole[:2]})
    {'c': 'a'}
    """
    aliases: dict[str, str] = {}
    first: dict[Any, str] = {}
    for name, t in tensors.items():
        view = (t.device, t.data_ptr(), t.dtype, t.shape, t.stride(), t.is_conj(), t.is_neg())
        if t.data_ptr() and first.setdefault(view, name) != name:
            aliases[name] = first[view]
    return aliases


def _is_plain(value: Any) -> bool:
    """Whether JSON gives the value back as it was."""
    try:
        return bool(json.loads(json.dumps(value)) == value)
    except (TypeError, ValueError):
        return False
