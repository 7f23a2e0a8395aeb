"""Write a split model's `model.safetensors`, one tensor at a time."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from paceline.errors import ServerLost, Stopped
from paceline.job import Job
from paceline.model.deferred import name_of
from paceline.model.serialization.base_weights import Reference, References
from paceline.model.serialization.tensor_file import write_tensors
from paceline.model.serialization.tensor_writer import Destination
from paceline.model.serialization.weights_file import bare_names, encode_header, write_weights
from paceline.model.tensor_bytes import dtype_name
from paceline.model.tensor_hashes import digest_of
from paceline.protocol.worker.requests import LeaseExpired
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.frozen_weights import FrozenWeights
from paceline.split.exchange.whole_model import WholeModel


class WeightsFile:
    """All ranks construct it, and the leader calls `write` inside `lead`."""

    def __init__(self, job: Job, whole: WholeModel, commands: Commands) -> None:
        self._whole = whole
        self._split = whole.shards.split
        self._frozen = FrozenWeights(job, whole, commands, is_final=True)
        self._write_state: Callable[[dict[str, Any]], None] = lambda _: None
        self._stream = commands.register(
            "save state dict", lambda: self._split.state_dicts.write(self._split.model, self._write_state)
        )

    def write(self, path: Destination, version: int, archived: Mapping[str, str] | None, upload: bool) -> None:
        """See `save_weights`. `archived` is None for a file of the script's own, which always has all weights."""
        refers = archived is not None and self._frozen.copy_base == "never"
        digests = self._frozen.digests(archived) if upload and archived else {}
        references = self._frozen.references() if refers else References()
        interruptions: list[BaseException] = []

        def write(state: dict[str, Any]) -> None:
            bare = bare_names(self._split.model)
            values = {bare[key]: value for key, value in state.items()}
            names = {key: name_of(value) for key, value in values.items()}
            left_out = _by_key(references, names, values)
            try:
                write_weights(
                    values, path, version, archived or {}, upload, lambda key: digests.get(names[key], ""), left_out
                )
            except (LeaseExpired, ServerLost, Stopped) as error:  # These end an upload, and leave the ranks in step.
                interruptions.append(error)

        self._write_state = write
        self._stream()
        if interruptions:
            raise interruptions[0]

    def write_own(self, path: Path, version: int) -> tuple[int, int]:
        """Write the tensors that this rank holds, without the other ranks. Return their number and the model's.

        Slices of tensors make no state dict, so an FSDP or tensor-parallel rank writes nothing.
        """
        model = self._split.model
        names = self._names()
        bare = bare_names(model)
        state = model.state_dict(keep_vars=True)
        shards = {bare[key]: self._whole.shard(names[id(value)]) for key, value in state.items() if id(value) in names}
        if any(shard.is_split for shard in shards.values()):
            return 0, len(shards)
        held = {key: shard.value.detach().view(shard.shape) for key, shard in shards.items() if shard.is_held}
        write_tensors(held, path, encode_header({"version": version, "aliases": {}, "plain": {}, "complex128": []}))
        return len(held), len(shards)

    def _names(self) -> dict[int, str]:
        """Return the names in the model's spec, by the ids of the script's parameters and buffers."""
        split = self._split
        names = {id(shard.handle): shard.name for shard in split.shards}
        return names | {id(buffer.tensor): buffer.name for buffer in split.buffers}


def _by_key(references: References, names: Mapping[str, str], values: Mapping[str, Any]) -> References:
    """Return the references under the state dict's keys. The scales of a quantized weight are left out with it."""
    found = {key: references.tensors[name] for key, name in names.items() if name in references.tensors}
    for key, value in values.items():
        weight = found.get(key.rpartition(".weight.")[0] + ".weight")
        if weight is not None and not weight.key and isinstance(value, Tensor):
            found[key] = Reference(dtype_name(value.dtype), tuple(value.shape), digest_of(value), weight.base)
    return replace(references, tensors=found)
