"""The running average of a split model's weights. Each rank averages its own shards."""

import contextlib
import copy
from collections.abc import Iterator

import torch
from torch import Tensor

from paceline.model import scratch
from paceline.model.replica.cpu import unversioned
from paceline.split.exchange.commands import Commands
from paceline.split.shards import TensorShard
from paceline.split.split_model import SplitModel
from paceline.split.whole.values import SplitValues
from paceline.train.resume.progress_reports import MAX_REPORTED_BYTES
from paceline.train.weight_average import WeightAverage


class SplitWeightAverage(WeightAverage):
    """All ranks construct it, with the same `name`."""

    def __init__(self, split: SplitModel, decay: float | None, commands: Commands, name: str) -> None:
        self._split = split
        self._commands = commands
        self._shards: dict[str, TensorShard] = {each.name: each for each in (*split.shards, *split.buffers)}
        self._layouts = {key: copy.copy(shard) for key, shard in self._shards.items()}
        """Where the averages are. Pipeline balancing may have moved the weights since."""
        self._on_leader: dict[str, Tensor] = {}
        self._gather_on_leader = commands.register(name, self._on_gather)
        super().__init__(split.model, decay, lambda: None)
        split.on_rearranged[name] = self._follow

    def _follow(self, is_renumbered: bool) -> None:
        """Move the averages to the weights' holders. All ranks call this."""
        for name, shard in self._shards.items():
            if shard.regions == (layout := self._layouts[name]).regions:
                continue
            if is_renumbered or (not shard.is_split and {*shard.holders} <= {*layout.holders}):
                self._layouts[name] = copy.copy(shard)
                if not shard.is_held:
                    self._averages.pop(name, None)
            else:
                self._keep(name, self._values(name).gather())

    def _current(self) -> dict[str, Tensor]:
        self._split.whole.check_closed("using the weight average")
        self._split.mesh.backlog.drain()
        self._follow(False)
        return {name: shard.value for name, shard in self._shards.items() if shard.is_held}

    @contextlib.contextmanager
    def _swapped(self) -> Iterator[None]:
        """FSDP and the optimizers refer to the shards' memory, so exchange values, without raising a version."""

        def swap() -> None:
            for name, value in self._current().items():
                with torch.inference_mode(False):
                    own = value.clone()
                unversioned(value).copy_(self._averages[name])
                self._averages[name] = own

        swap()
        try:
            yield
        finally:
            swap()

    def _whole(self, name: str) -> Tensor:
        shard = self._shards[name]
        values = SplitValues(name, shard, shard.value) if self.is_applied else self._values(name)
        return scratch.offload(values.gather().cpu())

    def _saved_weights(self) -> dict[str, Tensor] | None:
        """Only the leader gets a large average. It may also call this alone inside `lead`, for a joining worker."""
        is_small = sum(each.numel * each.dtype.itemsize for each in self._shards.values()) <= MAX_REPORTED_BYTES
        if is_small and not self._commands.is_leading:  # All ranks must agree on whether progress reports include it.
            return {name: self._whole(name) for name in self._shards}
        self._commands.lead(self._gather_on_leader, None, "saving the weight average")
        weights = self._on_leader
        self._on_leader = {}
        return weights if self._split.mesh.is_leader else None

    def _on_gather(self) -> None:
        for name, layout in self._layouts.items():
            if layout.mesh.is_leader:
                self._on_leader[name] = scratch.empty(layout.shape, layout.dtype)
            for start, stop in layout.chunks():
                if (values := layout.gather(self._averages.get(name), start, stop)) is not None:
                    scratch.evict(self._on_leader[name].view(-1)[start:stop].copy_(values))

    def _load(self, weights: dict[str, Tensor]) -> None:
        for name in self._shards:
            self._keep(name, weights[name])

    def _values(self, name: str) -> SplitValues:
        return SplitValues(f"the average of {name}", self._layouts[name], self._averages.get(name))

    def _keep(self, name: str, whole: Tensor) -> None:
        shard = self._layouts[name] = copy.copy(self._shards[name])
        self._averages.pop(name, None)
        if shard.region is not None:
            self._averages[name] = shard.region.take(whole).to(shard.mesh.device, shard.dtype, copy=True).contiguous()
