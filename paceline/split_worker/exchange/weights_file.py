"""Write a split model's `model.safetensors` on the leader, one tensor at a time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from torch import Tensor

from paceline.errors import SaveError
from paceline.model import scratch
from paceline.model.serialization import tensor_writer
from paceline.model.serialization.weights_file import bare_names, encode_header, save_weights
from paceline.model.tensor_bytes import as_bytes
from paceline.split_worker.exchange.commands import Commands
from paceline.split_worker.exchange.whole_model import WholeModel


class WeightsFile:
    """All ranks construct it, and the leader calls `write` inside `lead`."""

    def __init__(self, whole: WholeModel, commands: Commands) -> None:
        self._whole, self._split = whole, whole.shards.split
        self._save_state_dict = commands.register("save state dict", self._on_save_state_dict)

    def write(self, path: Path, version: int, archived: Mapping[str, str], upload: bool) -> None:
        """See `save_weights`, which takes over on a file-backed state dict whenever streaming is not enough."""
        split = self._split
        names = {id(shard.parameter): shard.name for shard in split.shards}
        names |= {id(split.model.get_buffer(buffer.name)): buffer.name for buffer in split.buffers}
        bare, state = bare_names(split.model), split.model.state_dict(keep_vars=True)
        if not (archived or upload) and all(id(value) in names for value in state.values()):
            with contextlib.suppress(SaveError):  # `save_weights` also tries another folder
                self._stream(path, version, {bare[key]: names[id(value)] for key, value in state.items()})
                return
        self._save_state_dict(str(path), version, archived, upload)

    def _stream(self, path: Path, version: int, sources: Mapping[str, str]) -> None:
        specs, first = self._whole.specs, dict[str, str]()
        aliases = {key: first[name] for key, name in sources.items() if first.setdefault(name, key) != key}
        distant = {}
        if self._split.mesh.spans_hosts:  # A request for each tensor would leave the link idle for a round trip.
            distant = self._whole.empty(name for name in first if self._whole.shard(name).holders != [0])
            self._whole.read_into(distant)
        items = [
            tensor_writer.Item(key, specs[name].dtype, specs[name].shape, self._bytes(name, distant.get(name)))
            for key, name in sources.items()
        ]
        pairs = [item.key for item in items if item.dtype == "complex128"]
        header = encode_header({"version": version, "aliases": aliases, "plain": {}, "complex128": pairs})
        tensor_writer.write(path, items, header, synced=True, checksum=False)

    def _bytes(self, name: str, values: Tensor | None) -> Iterator[memoryview]:
        yield as_bytes(self._whole.read(name) if values is None else values)
        if values is not None:
            scratch.evict(values)

    def _on_save_state_dict(self, path: str, version: int, archived: Mapping[str, str], upload: bool) -> None:
        if self._split.mesh.is_leader:
            save_weights(self._split.model, Path(path), version, archived, upload)
        else:
            self._split.model.state_dict()
