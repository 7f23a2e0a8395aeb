"""Track a split worker's batches identically on all ranks.

A rank sees only its own examples, weights and gradients. The ranks pool these observations at each batch and each step,
and the tracking uses only the pooled values.
"""

from collections.abc import Iterable, Sequence
from typing import Any, cast

import torch
from msgspec import Struct
from torch import nn

from paceline.errors import DataError
from paceline.protocol import messages as m
from paceline.split.loop import same_inputs
from paceline.split.loop.batch_weight import BatchWeight
from paceline.split.loop.client import SplitClient
from paceline.split.loop.metrics import LogCall, write_means
from paceline.store.events.event_log import EventLog
from paceline.train.data.batch_history import BatchHistory
from paceline.train.data.batch_weigher import BatchWeigher
from paceline.train.data.gradient_tracker import GradientTracker, SparseArrivals
from paceline.train.data.in_flight_batches import InFlightBatches


class GradientStatus(Struct, array_like=True):
    """What has happened to an optimizer's gradients."""

    passes: int = 0
    exist: bool = False
    were_reset: bool = False


class Observations(Struct, array_like=True):
    """What one rank has seen since the last pooling. `extra` belongs to the caller of `pool`."""

    gradients: list[GradientStatus]
    stated_weight: float | None
    logged: list[LogCall]
    wants_stop: bool
    extra: Any
    stated_examples: float | None = None


class PooledTracker(GradientTracker):
    """Answers for the whole worker as of the last pooling, since a stage may hold none of an optimizer's parameters."""

    def __init__(self, parameters: Iterable[nn.Parameter], tables: SparseArrivals) -> None:
        super().__init__(parameters, tables)
        self._pooled = GradientStatus()

    def observe(self, max_passes: int | None) -> GradientStatus:
        """Return this rank's status."""
        passes = super().new_passes()
        status = GradientStatus(min(passes, max_passes or passes), super().exist, super().were_reset())
        super().remember()
        return status

    def adopt(self, ranks: Sequence[GradientStatus]) -> None:
        passes = max(rank.passes for rank in ranks)
        self._pooled = GradientStatus(passes, any(r.exist for r in ranks), any(r.were_reset for r in ranks))

    @property
    def exist(self) -> bool:
        return self._pooled.exist

    def new_passes(self) -> int:
        passes = self._pooled.passes
        self._pooled.passes = 0
        return passes

    def were_reset(self) -> bool:
        were_reset = self._pooled.were_reset
        self._pooled.were_reset = False
        return were_reset

    def remember(self) -> None:
        """`observe` has done this."""

    def forget(self) -> None:
        super().forget()
        super().new_passes()


class PooledWeigher(BatchWeigher):
    """Holds back what this rank states as `own_weight` and `own_examples`, until the ranks pool their values.

    `readers` has one rank for each different batch. The other ranks repeat a reader's values, so they do not count.
    """

    def __init__(self, history: BatchHistory, rank_weight: BatchWeight, readers: Sequence[int]) -> None:
        super().__init__(history)
        self.own_weight: float | None = None
        self.own_examples: float | None = None
        self._rank_weight = rank_weight
        self._readers = readers

    def add_weight(self, amount: float) -> None:
        self.own_weight = (self.own_weight or 0.0) + self._rank_weight.add(amount)

    def add_examples(self, examples: float) -> None:
        self.own_examples = (self.own_examples or 0.0) + examples

    @property
    def has_stated_weight(self) -> bool:
        return self.own_weight is not None

    def clear_own(self) -> None:
        self.own_weight = None
        self.own_examples = None

    def add_pooled_weights(self, by_rank: list[float | None]) -> None:
        if all(weight is None for weight in by_rank):
            return
        if None in by_rank:
            what = f"rank {by_rank.index(None)} of a worker did not call worker.weight(), but another rank did"
            raise DataError(what, "call it on every rank, with 0 if the batch has nothing to count")
        super().add_weight(sum(by_rank[rank] or 0.0 for rank in self._readers))

    def add_pooled_examples(self, examples: float | None) -> None:
        if examples is not None:
            super().add_examples(examples)


class SplitInFlightBatches(InFlightBatches):
    """Its sizes and weights are those of the whole worker, and `rank_weight` has this rank's share."""

    weigher: PooledWeigher

    def __init__(self, client: SplitClient, log: EventLog) -> None:
        self._client = client
        self._mesh = client.mesh
        self._log = log
        super().__init__(client.protocol, usual_size=self._mesh.parallel.fsdp)
        self.rank_weight = BatchWeight(self._mesh.index("fsdp"))
        self.model_calls = same_inputs.ModelCalls(self._mesh)
        self.wants_stop = False
        self._has_micro_batches = self._mesh.parallel.pipeline > 1
        self._readers = same_inputs.first_readers(self._mesh)
        self.weigher = PooledWeigher(self.history, self.rank_weight, self._readers)
        self._logged: list[LogCall] = []

    @property
    def _trackers(self) -> Sequence[PooledTracker]:
        return cast("Sequence[PooledTracker]", self.history.trackers)

    def log(self, call: LogCall) -> None:
        """Queue a call for the next pooling, so that one rank alone may log."""
        call.weight = self.rank_weight.current if self.rank_weight.is_used else None
        self._logged.append(call)

    def write_own_logs(self) -> None:
        """Write the queued calls without the other ranks, one of which has failed."""
        write_means(
            self._log, [[call for call in self._logged if all(isinstance(x, float) for x in call.values.values())]]
        )
        self._logged = []

    def from_leader(self, value: Any) -> Any:
        return self._mesh.broadcast(value, name="the leader's value")

    def pool(self, place: str, extra: Any = None) -> list[Any]:
        """Share the observations, and return each rank's `extra`. Raises ScriptError if a rank is at another place."""
        self._mesh.backlog.settle()
        for call in self._logged:
            call.read()
            call.weight = self.rank_weight.current if call.weight is None else call.weight
        is_pipeline = self._has_micro_batches  # Parameters get a gradient from each of them.
        gradients = [
            tracker.observe(max(1, len(self.model_calls.passes)) if is_pipeline else None) for tracker in self._trackers
        ]
        self.rank_weight.warn_if_ahead(self.model_calls.rows)
        self.rank_weight.check(max((status.passes for status in gradients), default=0))
        own = Observations(
            gradients=gradients,
            stated_weight=self.weigher.own_weight,
            logged=self._logged,
            wants_stop=self.wants_stop,
            extra=extra,
            stated_examples=self.weigher.own_examples,
        )
        ranks: list[Observations] = self._mesh.all_gather(place, own, Observations)
        self.weigher.clear_own()
        self._logged = []
        self.wants_stop = False
        self.model_calls.passes.clear()

        self.weigher.add_pooled_weights([rank.stated_weight for rank in ranks])
        for rank in self._readers:
            self.weigher.add_pooled_examples(ranks[rank].stated_examples)
        for index, tracker in enumerate(self._trackers):
            tracker.adopt([rank.gradients[index] for rank in ranks])
        self.history.poll()
        if self._mesh.is_leader:
            write_means(self._log, [rank.logged for rank in ranks])
        if any(rank.wants_stop for rank in ranks):
            self._client.send(m.Stop())
        return [rank.extra for rank in ranks]

    def after_batch(self) -> None:
        if self.steps != self._steps_at_batch:  # The step has pooled.
            return
        if self._mesh.backlog.is_accumulating:
            self._count_alone()
        else:
            self.pool("the next batch, without an optimizer step")

    def _count_alone(self) -> None:
        """Count the backward passes without asking the other machines, which would have to finish them first.

        They all run the same script on the same batch. The step corrects a pass that has not reached an optimizer.
        """
        self.weigher.add_pooled_weights([self.weigher.own_weight])
        self.weigher.add_pooled_examples(self.weigher.own_examples)
        for tracker in self._trackers:
            tracker.adopt([GradientStatus(len(self.model_calls.passes), exist=True)])
        self.weigher.clear_own()
        self.model_calls.passes.clear()
        self.history.poll()

    def receive(self, batch: Any, examples: int | None, grant: int | None, order_digest: str) -> Any:
        return self._receive_together(batch, self._describe(batch, examples, order_digest), grant)

    def _describe(self, batch: Any, examples: int | None, order_digest: str) -> list[Any]:
        """Return the size of a new batch, the hash of the data's order, and the `_hashes`."""
        is_shared = self._mesh.size > len(self._readers)
        hashes = self._hashes(batch) if is_shared else [0, 0]
        size = 0 if examples == 0 else self.weigher.size_of(batch, examples)
        if self._mesh.backlog.is_accumulating:
            self._count_alone()
        return [size, order_digest, *hashes]

    def _hashes(self, batch: Any) -> list[int]:
        """Return the hashes of a batch and of the CPU's random state."""
        return [same_inputs.checksum(each) for each in (batch, torch.get_rng_state())]

    def _receive_together(self, batch: Any, own: list[Any], grant: int | None) -> Any:
        """Compare all ranks' descriptions of the batch, which takes a round trip, and record it."""
        mesh = self._mesh
        share = mesh.all_gather if mesh.backlog.is_accumulating else self.pool
        sizes, orders, batches, rngs = zip(*share("the next batch", own), strict=True)
        if len({orders[rank] for rank in self._readers}) > 1:
            raise DataError(
                "the fsdp ranks of a worker share a loader, but its data or order differs between them",
                "seed it alike on all ranks, with worker.job.seed. If each fsdp rank has its own data, call "
                "prepare(..., shard=False, per_rank=True)",
            )
        return self._add_pooled(self._aligned(batch, batches, rngs), sizes, grant)

    def align(self, batch: Any) -> Any:
        if self._mesh.size == len(self._readers):
            return batch
        return self._aligned(batch, *zip(*self._mesh.all_gather("the next batch", self._hashes(batch)), strict=True))

    def _aligned(self, batch: Any, batches: Sequence[int], rngs: Sequence[int]) -> Any:
        """Take the first reader's random state and batch, if the ranks' hashes of them differ."""
        if same_inputs.mismatch(self._mesh, rngs):
            same_inputs.align_rng(self._mesh)
        return same_inputs.align_batch(self._mesh, batch) if same_inputs.mismatch(self._mesh, batches) else batch

    def _add_pooled(self, batch: Any, sizes: Sequence[int], grant: int | None) -> Any:
        self.rank_weight.on_batch([sizes[rank] for rank in self._readers])
        self.add(sum(sizes[rank] for rank in self._readers), grant)
        return batch

    def finish_pass(self) -> None:
        super().finish_pass()
        self.rank_weight.on_loader_end()
        self._mesh.closing_audits.run()  # The script may save its model next.
