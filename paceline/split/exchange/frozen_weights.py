"""Hash and read the frozen weights of a split model, and find them in the pretrained model's files."""

import functools
from collections.abc import Collection

from msgspec.structs import replace
from torch import Tensor

from paceline.costs.units import Bytes
from paceline.job import Job
from paceline.model.deferred import deferred
from paceline.model.layout import lay_out
from paceline.model.passes import quantized
from paceline.model.serialization.base_weights import Reference, References, find_references, named_models
from paceline.model.tensor_hashes import digest_of
from paceline.protocol.backends.initial_weights import archivable
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.whole_model import WholeModel
from paceline.utils.log import notice

LARGE_BASE_BYTES = 10**9


class FrozenWeights:
    """The `Archivable` view of a split model's frozen parameters and buffers. All ranks construct it.

    If it `is_final`, it hashes every tensor again, because a write through NumPy leaves no other trace.
    """

    def __init__(self, job: Job, whole: WholeModel, commands: Commands, is_final: bool = False) -> None:
        self.spec = whole.spec
        self.layout = lay_out(whole.spec, 1)
        self._whole = whole
        self.copy_base = job.copy_base if job.backend.saves_stages else "always"
        self._names = archivable(whole.spec) if is_final or any(job.saves) else []
        self._known: dict[str, tuple[list[str], str]] = {}
        """The digests of each tensor's shards, and that of the whole tensor."""
        self._is_final = is_final
        self._may_refer = job.backend.saves_stages
        self._hash_shards = commands.register("hash final shards" if is_final else "hash shards", self._on_hash)

    def _on_hash(self, names: Collection[str]) -> dict[str, str]:
        if self._is_final:
            return {each.name: digest_of(each.value) if each.is_held else "" for each in map(self._whole.shard, names)}
        return self._whole.shards.replica.digests(set(names))

    def digests(self, names: Collection[str] | None = None) -> dict[str, str]:
        """Hash whole tensors. A tensor is gathered again only after one of its shards has changed."""
        names = self._names if names is None else names
        by_rank = self._hash_shards(list(names))
        for name in names:
            shards = [digests[name] for digests in by_rank]
            if not (shard := self._whole.shard(name)).is_split:
                self._known[name] = shards, shards[shard.holders[0]]
            elif name not in self._known or self._known[name][0] != shards:
                self._known[name] = shards, digest_of(self._whole.read(name))
        return {name: self._known[name][1] for name in names}

    def named_tensors(self) -> dict[str, Tensor]:
        """Each tensor is gathered while it is written."""
        shards = map(self._whole.shard, self._names)
        read = self._whole.read
        return {each.name: deferred(each.shape, each.dtype, functools.partial(read, each.name)) for each in shards}

    def references(self) -> References:
        """Return the frozen tensors that the job lets a file leave to the pretrained model."""
        if self.copy_base == "always":
            self._suggest_references()
            return References()
        model = self._whole.shards.split.model
        specs = self._whole.specs
        is_never = self.copy_base == "never"
        wanted = {name: Reference(specs[name].dtype, specs[name].shape, each) for name, each in self.digests().items()}
        found = find_references(model, wanted, quantized.weight_names(model) if is_never else ())
        return replace(found, needs_files=not is_never)

    def _suggest_references(self) -> None:
        prefixes = tuple(prefix for prefix, _ in named_models(self._whole.shards.split.model))
        nbytes = sum(self._whole.shard(name).nbytes for name in self._names if name.startswith(prefixes))
        if self._may_refer and nbytes >= LARGE_BASE_BYTES:
            notice(
                f"copying {Bytes(nbytes)} of frozen pretrained weights into the run folder; "
                "with --copy-base never, the run records only their name and hashes"
            )
