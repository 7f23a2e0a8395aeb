"""Keep each stage's copies of the other stages' buffers up to date, because the script may read them anywhere."""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from torch import Tensor

from paceline.errors import ModelError
from paceline.model.dirty_tracking import BufferWrites
from paceline.model.passes.trials import is_updated
from paceline.model.tensor_hashes import digest_of
from paceline.protocol.findings import Finding, Precaution
from paceline.split.pipeline.plan import WHOLE_BATCHES, Plan
from paceline.split.pipeline.probe import check_buffers
from paceline.split.sharing.messages import Channel
from paceline.split.sharing.placement import Placement
from paceline.split.sharing.snapshots import load_buffers
from paceline.utils.torch_private import non_persistent_buffers, own_buffers

SMALL_ELEMENTS = 2**16
"""Larger buffers, such as causal masks, are too slow to compare for each generated token."""


class BufferCopies:
    """All ranks of the worker call the methods together. Without buffers to compare, they send nothing."""

    def __init__(self, placement: Placement, channel: Channel) -> None:
        self._placement = placement
        self._channel = channel
        self._changing: set[str] = set()
        self._persistent = {
            f"{path}.{key}".removeprefix("."): buffer.numel()
            for path, module in placement.model.named_modules()
            for key, buffer in own_buffers(module).items()
            if buffer is not None and not buffer.is_sparse and key not in non_persistent_buffers(module)
        }
        self._small = {name for name, size in self._persistent.items() if size <= SMALL_ELEMENTS}
        self._writes = BufferWrites(placement.model, self._persistent)
        self._written: set[str] = set()
        """The buffers to which a pass on this rank has written, if only the values that they had."""
        self._backward_writes = BufferWrites(placement.model, self._persistent)
        self._unforeseen: set[str] = set()
        """The buffers to which this rank has written in this step, without the other ranks knowing."""

    @contextlib.contextmanager
    def planned_pass(self, plan: Plan, micro_batches: int) -> Iterator[None]:
        """Surround a pass, and then update the buffers that the probe has seen this kind of pass change.

        Raises CheckFailed if the pass repeats an update that the probe could not see. A quantization observer, for
        example, changes nothing until the weights move or the script switches it on.
        """
        changed = plan.changed_buffers
        self._writes.take()
        before = {
            name: each.clone() for name in sorted(self._written) if (each := self._writes.buffer(name)) is not None
        }
        yield
        first_written = [name for name in self._writes.take() if name not in self._written]
        self._written.update(first_written)
        if plan.has_run:
            self._on_late_writes([name for name in first_written if name not in changed], micro_batches)
        plan.has_run = True
        # A layer that all stages hold may come after the last block, where it runs once.
        own = [name for name in before if name not in changed and self._is_in_stage(name)]
        updated = [name for name in own if is_updated(self._writes.buffer(name), before[name])]
        try:
            check_buffers(self._placement, updated, micro_batches)
        except ModelError as error:
            self._channel.mesh.on_wrong_step(error.what, error.fix, Precaution.WHOLE_BATCHES)
        self._changing.update(changed)
        self._update(changed)

    def _on_late_writes(self, names: Iterable[str], micro_batches: int) -> None:
        """Nothing has kept these buffers' earlier values, so it is unknown whether the pass has changed them."""
        mesh = self._channel.mesh
        for name in filter(self._is_in_stage, names):
            if len(self._placement.holders(name)) > 1:
                cause = f"a forward pass has begun to write to the buffer {name}, which several blocks share"
                mesh.on_wrong_step(cause, "update it in the training loop")
            self._unforeseen.add(name)
            if micro_batches > 1:
                cause = f"a forward pass has begun to write to the buffer {name}, once for each micro-batch"
                fix = f"update it in the training loop, or {WHOLE_BATCHES}"
                mesh.on_wrong_step(cause, fix, Precaution.WHOLE_BATCHES)

    def _is_in_stage(self, name: str) -> bool:
        """Return whether a buffer belongs to code that only one stage runs. If blocks share it, all stages hold it."""
        placement = self._placement
        if len(placement.holders(name)) == 1:
            return True
        return any(unit.rank is not None and name.startswith(f"{unit.name}.") for unit in placement.blocks)

    @contextlib.contextmanager
    def backward_task(self) -> Iterator[None]:
        """Surround backward work that only this rank does, and note the buffers to which it writes."""
        self._backward_writes.take()
        yield
        self._unforeseen.update(self._backward_writes.take())

    def take_unforeseen_writes(self) -> tuple[str, ...]:
        """Return those buffers, for the other ranks' `after_step`."""
        names = tuple(sorted(self._unforeseen))
        self._unforeseen.clear()
        return names

    def after_relayed_pass(self) -> None:
        """Such a pass has no probe, and may be one that collects statistics."""
        self._update(self._changing | self._small)

    def expect_any_change(self) -> None:
        """Update all small buffers after each step, because a pass may write to them through `.data`."""
        self._changing |= self._small

    def after_step(self, unforeseen: Sequence[Collection[str]]) -> None:
        """Update the buffers that passes change. A step averages those over the fsdp ranks and the workers.

        Args:
            unforeseen: By stage, the result of `take_unforeseen_writes`.
        """
        writers: dict[str, int] = {}
        for stage, names in enumerate(unforeseen):
            for name in names:
                if name in writers:
                    mesh = self._channel.mesh
                    cause = f"two pipeline stages write to the buffer {name}"
                    mesh.on_finding(Finding(cause, "update it in the training loop", mesh.count_steps() - 1))
                writers[name] = stage
        self._copy(self._owners(self._changing) | writers)

    def after_loading(self) -> None:
        self._update(self._persistent)

    def _update(self, names: Iterable[str]) -> None:
        self._copy(self._owners(names))

    def _owners(self, names: Iterable[str]) -> dict[str, int]:
        return {name: holders[0] for name in sorted(names) if len(holders := self._placement.holders(name)) == 1}

    def _copy(self, owners: Mapping[str, int]) -> None:
        """Give all stages each buffer's values on the stage that is named for it."""
        placement = self._placement
        channel = self._channel
        if not owners:
            return
        buffers = {name: placement.model.get_buffer(name) for name in owners}
        rows = channel.mesh.all_gather("the stages' buffers", list(map(digest_of, buffers.values())))
        columns = zip(*(rows[rank] for rank in channel.mesh.ranks("pipeline")), strict=True)
        stale = [name for name, digests in zip(owners, columns, strict=True) if len(set(digests)) > 1]
        for owner in sorted({owners[name] for name in stale}):
            sent: dict[str, Tensor] = {name: buffers[name].detach() for name in stale if owners[name] == owner}
            received = channel.broadcast(sent, owner)
            if owner != channel.rank:
                load_buffers(placement.model, received)
