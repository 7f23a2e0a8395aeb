"""Let a run's files refer to frozen tensors in the files of a pretrained model, instead of repeating them.

Tensors are matched by their hashes, so renamed and cast ones are found, and edited ones are not.
"""

import contextlib
import functools
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from math import prod
from pathlib import Path

import msgspec
import xxhash
from msgspec import Struct
from msgspec.structs import replace
from torch import nn

from paceline.errors import SaveError
from paceline.model.serialization.tensor_reader import TensorReader
from paceline.model.tensor_bytes import as_bytes, dtype_of, from_bytes
from paceline.utils.atomic_files import BASE_KEY


class Base(Struct, frozen=True):
    """The `name` that `from_pretrained` was given, its commit if it is from the Hub, and its folder at that time."""

    name: str
    revision: str
    folder: str

    def __str__(self) -> str:
        return f"{self.name} at revision {self.revision}" if self.revision else self.folder

    def open(self) -> dict[str, TensorReader]:
        """Return the file of each tensor on this machine, which may keep the model in another place."""
        here = [each for each in _folders(self.name) if each.name == self.revision or not self.revision]
        return next(filter(None, map(_open_folder, [Path(self.folder), *here])), {})


class Reference(Struct, frozen=True):
    """A tensor that equals `key` in base number `base`, once that is cast. One without a key was quantized."""

    dtype: str
    shape: tuple[int, ...]
    digest: str
    base: int = 0
    key: str = ""


class References(Struct, frozen=True):
    """The tensors that a file leaves out. With `needs_files`, a server that lacks the bases refuses the file."""

    bases: tuple[Base, ...] = ()
    tensors: dict[str, Reference] = {}
    needs_files: bool = False

    @property
    def metadata(self) -> dict[str, str]:
        return {BASE_KEY: msgspec.json.encode(self).decode()} if self.tensors else {}


def find_references(model: nn.Module, wanted: Mapping[str, Reference], quantized: Collection[str]) -> References:
    """Look for the `wanted` tensors in the files from which the Hugging Face models inside `model` were loaded.

    The `quantized` ones are in no file. They are included if they belong to such a model.
    """
    bases: list[Base] = []
    found: dict[str, Reference] = {}
    for prefix, name in named_models(model):
        own = {key: each for key, each in wanted.items() if key.startswith(prefix) and key not in found}
        for folder in _folders(name) if own else ():
            if keys := _match(_open_folder(folder), own):
                keys = {key: "" for key in quantized if key in own} | keys
                found |= {key: replace(own[key], base=len(bases), key=stored) for key, stored in keys.items()}
                bases.append(Base(name, "" if Path(name).is_dir() else folder.name, str(folder.absolute())))
                break
    return References(tuple(bases), found)


class ReferringReader(TensorReader):
    """Also reads the tensors that the file refers to. Using a missing or changed one raises SaveError."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.references = msgspec.json.decode(self.metadata.get(BASE_KEY, "{}"), type=References)
        self._referred = self.references.tensors
        self.names = dict.fromkeys([*self.names, *self._referred]).keys()
        self._open = functools.cache(Base.open)
        self._verified: set[str] = set()

    def dtype(self, name: str) -> str:
        return self._referred[name].dtype if name in self._referred else super().dtype(name)

    def shape(self, name: str) -> tuple[int, ...]:
        return self._referred[name].shape if name in self._referred else super().shape(name)

    def view(self, name: str, start: int, stop: int) -> memoryview:
        if (reference := self._referred.get(name)) is None:
            return super().view(name, start, stop)
        file = self._verified_file(name)
        return _cast(file.view(reference.key, start, stop), file.dtype(reference.key), reference.dtype)

    def chunks(self, name: str) -> Iterator[memoryview]:
        if (reference := self._referred.get(name)) is None:
            yield from super().chunks(name)
        else:
            yield from _chunks(self._verified_file(name), reference.key, reference.dtype)

    def check_files(self) -> None:
        """Raise SaveError if the references need files that this machine lacks. This reads only their headers."""
        for name in self._referred if self.references.needs_files else ():
            self._file(name)

    def _file(self, name: str) -> TensorReader:
        reference = self._referred[name]
        base = self.references.bases[reference.base]
        if not reference.key:
            what = f'{name} was quantized from {base}, and the run has no copy because of copy_base = "never"'
            raise SaveError(what, "resume with `machines`, the same quantization and the same kind of device")
        if (file := self._open(base).get(reference.key)) is None:
            what = f"the run takes its frozen weights from {base}, which is not on this machine"
            fetch = f"run `hf download {base.name} --revision {base.revision}`"
            raise SaveError(what, fetch if base.revision else "copy the pretrained model to that folder")
        return file

    def _verified_file(self, name: str) -> TensorReader:
        file = self._file(name)
        reference = self._referred[name]
        if name not in self._verified and _digest(file, reference.key, reference.dtype) != reference.digest:
            what = f"{reference.key} in {self.references.bases[reference.base]} has changed since the run started"
            raise SaveError(what, "put the original pretrained files back")
        self._verified.add(name)
        return file


def named_models(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the prefix and the name of each outermost model that `from_pretrained` may have loaded."""
    if (library := sys.modules.get("transformers.modeling_utils")) is None:
        return
    if isinstance(module, library.PreTrainedModel) and module.name_or_path:
        yield prefix, str(module.name_or_path)
        return
    for name, child in module.named_children():
        yield from named_models(child, f"{prefix}{name}.")


def _folders(name: str) -> list[Path]:
    """Return the folder called `name`, or else the revisions of that model in the Hub's cache, the newest first."""
    with contextlib.suppress(ImportError, OSError):
        if Path(name).is_dir():
            return [Path(name)]
        from huggingface_hub.constants import HF_HUB_CACHE

        snapshots = Path(HF_HUB_CACHE, "models--" + name.replace("/", "--"), "snapshots")
        return sorted(snapshots.iterdir(), key=lambda each: -each.stat().st_mtime)
    return []


def _open_folder(folder: Path) -> dict[str, TensorReader]:
    files: dict[str, TensorReader] = {}
    for path in sorted([*folder.glob("model-*.safetensors"), folder / "model.safetensors"]):
        with contextlib.suppress(SaveError):
            file = TensorReader(path)
            files |= dict.fromkeys(file.names, file)
    return files


def _match(files: Mapping[str, TensorReader], wanted: Mapping[str, Reference]) -> dict[str, str]:
    """Return the key in the files of each wanted tensor that they have."""
    dtypes = defaultdict[int, set[str]](set)
    for each in wanted.values():
        dtypes[prod(each.shape)].add(each.dtype)
    keys = {}
    for key, file in files.items():
        with contextlib.suppress(KeyError):  # paceline does not know the stored dtype.
            for dtype in dtypes[prod(file.shape(key))]:
                if dtype == file.dtype(key) or dtype_of(dtype).is_floating_point:
                    keys[dtype, _digest(file, key, dtype)] = key
    return {name: keys[each.dtype, each.digest] for name, each in wanted.items() if (each.dtype, each.digest) in keys}


def _digest(file: TensorReader, key: str, dtype: str) -> str:
    """Return what `digest_of` would for the cast tensor."""
    digest = xxhash.xxh3_128()
    for chunk in _chunks(file, key, dtype):
        digest.update(chunk)
    return digest.hexdigest()


def _chunks(file: TensorReader, key: str, dtype: str) -> Iterator[memoryview]:
    return (_cast(chunk, file.dtype(key), dtype) for chunk in file.chunks(key))


def _cast(data: memoryview, old: str, new: str) -> memoryview:
    if old == new:
        return data
    return as_bytes(from_bytes(data, dtype_of(old), (data.nbytes // dtype_of(old).itemsize,)).to(dtype_of(new)))
