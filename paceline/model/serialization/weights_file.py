"""Save and load `model.safetensors`: the model's state dict, without wrapper prefixes in its names."""

import contextlib
import functools
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, SaveError
from paceline.model.deferred import address_of, deferred
from paceline.model.serialization import state_dicts, tensor_writer
from paceline.model.serialization.base_weights import References, ReferringReader
from paceline.model.serialization.frozen_archive import extend_archive
from paceline.model.serialization.tensor_file import FORMAT_KEY, check_format, save_tensors, write_tensors
from paceline.model.serialization.tensor_reader import TensorReader
from paceline.model.serialization.tensor_writer import Destination
from paceline.model.sparse.embedding import IDS, ROWS, Embedding, find_embeddings, without_rows
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of
from paceline.model.tensor_hashes import digest_of
from paceline.utils.torch_private import own_modules

FORMAT_VERSION = 1

REFERRING_VERSION = 2
"""The version of a file that leaves frozen tensors to the pretrained model's files."""

TABLE_PLACE = "tables/"


def save_weights(
    model: nn.Module, path: Destination, version: int, archived: Mapping[str, str] | None = None, upload: bool = False
) -> None:
    """Write the model's state dict atomically, including extra state. Raises SaveError.

    `archived` has the digests of the run's frozen-weight archive, which becomes the file if possible. A file for
    `upload` leaves out archived and tied tensors instead, and `complete_weights` adds them at the other end.
    `archived` is None for a file of the script's own. Only that has the rows of sparse tables, because the servers
    write those into the run folder themselves.
    """
    names = bare_names(model)
    tables = {} if archived is None else table_prefixes(model)
    with without_rows() if tables else contextlib.nullcontext():
        values = {names[name]: value for name, value in model.state_dict().items()}
    for prefix in tables:
        del values[prefix + IDS], values[prefix + ROWS]
    write_weights(
        values, path, version, archived or {}, upload, lambda name: digest_of(values[name]), References(), tables
    )


def write_weights(
    values: Mapping[str, Any],
    path: Destination,
    version: int,
    archived: Mapping[str, str],
    upload: bool,
    digest: Callable[[str], str],
    references: References,
    tables: Mapping[str, str] | None = None,
) -> None:
    """Like `save_weights`, for a state dict with bare names. It reads a tensor only while it writes it.

    Args:
        digest: Hashes the tensor of this name. It may return "" for one that is not in the archive.
        references: The tensors to leave out.
        tables: The `table_prefixes` of the tables whose rows are in files of their own.
    """
    tensors = {name: value for name, value in values.items() if isinstance(value, Tensor)}
    aliases = _aliases(tensors)
    plain = {name: value for name, value in values.items() if not isinstance(value, Tensor)}
    encoded = []
    unsaved = {}
    for name in [name for name, value in plain.items() if not is_plain(value)]:
        try:
            data = state_dicts.EncodedState(plain.pop(name), name).to_bytes()
        except SaveError as error:  # Failing here would lose all other weights, so the reader fails instead.
            unsaved[name] = error.what
        else:
            tensors[name] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            encoded.append(name)
    pairs = [name for name, tensor in tensors.items() if tensor.dtype == torch.complex128]  # the format has none
    metadata = {"version": version, "aliases": aliases, "plain": plain, "complex128": pairs}
    metadata |= {key: each for key, each in (("encoded", encoded), ("unsaved", unsaved), ("tables", tables)) if each}
    tensors = {name: tensor for name, tensor in tensors.items() if name not in references.tensors}
    if upload:
        by_digest = {each: name for name, each in archived.items()}
        sources = {
            name: None if name in encoded else by_digest.get(digest(name)) for name in tensors if name not in aliases
        }
        metadata["contents"] = {
            name: (dtype_name(tensor.dtype), tuple(tensor.shape), sources[aliases.get(name, name)])
            for name, tensor in tensors.items()
        }
        tensors = {name: tensors[name] for name, source in sources.items() if source is None}
    header = encode_header(metadata)
    if references.tensors:
        header |= references.metadata | {FORMAT_KEY: str(REFERRING_VERSION)}
    if callable(path):
        write_tensors(tensors, path, header)
    elif upload or not archived or not extend_archive(tensors, path, header, archived):
        save_tensors(tensors, path, header)


def encode_header(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the metadata as JSON strings, together with the format's name and version."""
    header = {"format": "pt", FORMAT_KEY: str(FORMAT_VERSION)}
    return header | {key: json.dumps(value) for key, value in metadata.items()}


def complete_weights(upload: Path, archive: Path, path: Path) -> None:
    """Write the full weights to `path` from a worker's `upload` and the frozen-weight archive. Raises SaveError."""
    sent = TensorReader(upload)
    check_format(upload, sent.metadata, REFERRING_VERSION)
    contents = json.loads(sent.metadata.pop("contents"))
    aliases = json.loads(sent.metadata["aliases"])
    frozen = functools.cache(lambda: ReferringReader(archive))
    items = []
    for name, (dtype, shape, source) in contents.items():
        data = sent.chunks(aliases.get(name, name)) if source is None else frozen().chunks(source)
        items.append(tensor_writer.Item(name, dtype, tuple(shape), data))
    tensor_writer.write(path, items, sent.metadata, synced=True, checksum=False)


def load_weights(path: Path) -> dict[str, Any]:
    """Read a state dict that this or an earlier release wrote. Raises SaveError for a newer format."""
    from safetensors import safe_open

    def read(file: ReferringReader, name: str) -> Tensor:
        # Complex kernels crash on memory that is not aligned to 16 bytes, which older files do not guarantee.
        needs_copy = name in file.references.tensors or file.dtype(name) == "complex128"
        return file.tensor(name) if needs_copy else mapped.get_tensor(name)

    with safe_open(path, framework="pt") as mapped:
        return _state_dict(path, read)


def deferred_weights(path: Path) -> dict[str, Any]:
    """Like `load_weights`, but read each tensor only while it is used."""

    def defer(file: ReferringReader, name: str) -> Tensor:
        return deferred(file.shape(name), dtype_of(file.dtype(name)), lambda: file.tensor(name))

    return _state_dict(path, defer)


def omitted_digests(path: Path) -> dict[str, str]:
    """Return by name the hashes of the quantized tensors that are neither in this file nor in the pretrained ones."""
    return {name: each.digest for name, each in ReferringReader(path).references.tensors.items() if not each.key}


def check_complete(path: Path) -> None:
    """Raise ModelError if the model had extra state that the file could not store."""
    for name, reason in json.loads(TensorReader(path).metadata.get("unsaved", "{}")).items():
        fix = "let get_extra_state() return tensors, numbers, strings, lists and dicts. run.weights() has all the rest"
        raise ModelError(f"the saved weights lack {name}: {reason}", fix)


def stored_table_prefixes(path: Path) -> dict[str, str]:
    """Return the `table_prefixes` that a run's final weights record. Up to 0.4.0, they recorded none."""
    prefixes: dict[str, str] = json.loads(TensorReader(path).metadata.get("tables", "{}"))
    return prefixes


def _state_dict(path: Path, read: Callable[[ReferringReader, str], Tensor]) -> dict[str, Any]:
    check_format(path, TensorReader(path).metadata, REFERRING_VERSION)
    file = ReferringReader(path)
    if "complex128" in (metadata := file.metadata):
        aliases = json.loads(metadata["aliases"])
        plain = json.loads(metadata["plain"])
    else:  # The first release stored each tied name as a metadata key of its own.
        aliases = {key: value for key, value in metadata.items() if key != "version" and value in file.names}
        plain = {}
    weights = {name: read(file, name) for name in sorted(file.names - {*aliases, *omitted_digests(path)})}
    for name in json.loads(metadata.get("encoded", "[]")):
        weights[name] = state_dicts.from_bytes(bytes(as_bytes(file.tensor(name))))
    return weights | {name: weights[same] for name, same in aliases.items() if same in weights} | dict(plain)


def bare_names(model: nn.Module) -> dict[str, str]:
    """Map each state dict key to its name without the prefixes of `torch.compile` and `DataParallel`.

    >>> list(bare_names(nn.Sequential(nn.DataParallel(nn.PReLU()))).items())
    [('0.module.weight', '0.weight')]
    """
    wrappers = []
    for prefix, module in model.named_modules(remove_duplicate=False):
        if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            wrappers.append((f"{prefix}." if prefix else "", "module."))
        elif list(own_modules(module)) == ["_orig_mod"]:
            wrappers.append((f"{prefix}." if prefix else "", "_orig_mod."))
    names = {name: name for name in _keys(model)}
    for prefix, wrapper in reversed(wrappers):  # innermost first
        for name, bare in names.items():
            if bare.startswith(prefix + wrapper):
                names[name] = prefix + bare.removeprefix(prefix + wrapper)
    return names


def table_prefixes(model: nn.Module) -> dict[str, str]:
    """Map the bare prefix of each sparse table's keys in the state dict to the table's name."""
    tables = {module: name for name, module in find_embeddings(model).items()}
    bare = bare_names(model) if tables else {}
    modules = model.named_modules(remove_duplicate=False)
    keys = {f"{path}.{IDS}".removeprefix("."): each for path, each in modules if isinstance(each, Embedding)}
    return {bare[key].removesuffix(IDS): tables[module] for key, module in keys.items() if key in bare}


def spec_names(model: nn.Module) -> dict[str, str]:
    """Map each tensor's bare name to its name in the spec, which lists tied tensors once.

    The key of a sparse table's rows maps to `TABLE_PLACE` and the table's name.

    >>> tied = nn.Linear(2, 2)
    >>> spec_names(nn.Sequential(tied, tied))["1.weight"]
    '0.weight'
    """
    tensors = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    first: dict[int, str] = {}
    for name, tensor in tensors:
        first.setdefault(id(tensor), name)
    bare = bare_names(model)
    tables = {prefix + ROWS: TABLE_PLACE + name for prefix, name in table_prefixes(model).items()}
    return {bare[name]: first[id(tensor)] for name, tensor in tensors if name in bare} | tables


def _keys(model: nn.Module) -> list[str]:
    """Return the state dict's keys. With `keep_vars`, a split model gathers nothing, but some overrides lack it."""
    with without_rows():
        try:
            return list(model.state_dict(keep_vars=True))
        except TypeError:
            return list(model.state_dict())


def _aliases(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Map each further name of a tied tensor to its first name.

    >>> whole = torch.arange(6.0)
    >>> _aliases({"a": whole[:2], "b": whole[2:], "c": whole[:2]})
    {'c': 'a'}
    """
    aliases: dict[str, str] = {}
    first: dict[Any, str] = {}
    for name, t in tensors.items():
        view = (t.device, address_of(t), t.dtype, t.shape, t.stride(), t.is_conj(), t.is_neg())
        if address_of(t) and first.setdefault(view, name) != name:
            aliases[name] = first[view]
    return aliases


def is_plain(value: Any) -> bool:
    """Return whether the value survives a JSON round trip."""
    try:
        return bool(json.loads(json.dumps(value)) == value)
    except TypeError, ValueError:
        return False
