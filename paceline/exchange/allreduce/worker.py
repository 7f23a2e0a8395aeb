"""`via = "allreduce"`, a worker's side: the average gradient reaches every worker, and each runs the user's optimizer.

A step is made by all members of the group or by none. They sum their weighted gradients, tell each other what else must
be alike, and announce the sum; only when all have done so does the sequencer let them make the update.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from paceline import wire
from paceline.client.client import Client
from paceline.costs.units import Bytes
from paceline.exchange.allreduce import co_clipped
from paceline.exchange.allreduce.buffers import Buffers
from paceline.exchange.allreduce.custom import identical_step, training_mode
from paceline.exchange.allreduce.edited import Counted, Edited, hyperparameters_of, leader, settings
from paceline.exchange.allreduce.gradients import Gradients
from paceline.exchange.allreduce.group import Broken, Group
from paceline.exchange.allreduce.meets import Meets
from paceline.exchange.allreduce.partings import Partings
from paceline.exchange.allreduce.said import TAKEN_OVER, Board, Said, differ, digest, furthest, weights
from paceline.exchange.allreduce.taking_over import take_over, tell
from paceline.exchange.archive import Archive
from paceline.exchange.core import Contribution, Exchange, OptimizerHome, check_finite
from paceline.exchange.from_cut import take_in
from paceline.exchange.own_optimizer import step
from paceline.job import Job
from paceline.nn.embedding import refuse_embeddings
from paceline.protocol import messages as m
from paceline.state.describe import check_step, describe, is_standard
from paceline.state.layout import Piece, lay_out
from paceline.state.moments import State, part_of
from paceline.state.optimizer_snapshot import is_flat, snapshot
from paceline.state.replica import Replica
from paceline.state.saved import Saved, Saving
from paceline.state.spec import FROZEN
from paceline.state.staging import can_leave_early
from paceline.watch.meter import Meter
from paceline.watch.records import NOTICE, notice

COMPARED = 1000
"""After so many updates all replicas are compared: processors of different kinds may round differently."""


@dataclass(slots=True)
class Part:
    """What one optimizer trains."""

    optimizer: torch.optim.Optimizer
    gradients: Gradients
    board: Board | None = None


@dataclass(frozen=True, slots=True)
class Update:
    """What all members are about to do: step with the parameters of which any had a gradient (`present`), by the
    hyperparameters `groups` (None: the optimizer's own), unless nobody contributed; and give `buffers` these values.
    `weight` is what this worker contributed, which `is_sound` if its gradient was finite, and had left at `sent_s`;
    `norm` the average's, where it was clipped by that."""

    weight: float
    is_sound: bool
    present: Sequence[float] | None
    groups: Sequence[Mapping[str, Any]] | None
    buffers: Sequence[tuple[Tensor, Tensor]]
    sent_s: float
    norm: float | None = None


class AllReduce(Exchange):
    """The `Exchange` of a worker that sums with others."""

    optimizer_home: OptimizerHome = "replicated"

    def __init__(self, job: Job, client: Client, meter: Meter, open_door: Callable[[torch.device], Meets]) -> None:
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._open_door = open_door
        self._is_open = False
        self._group: Group | None = None
        self._generation = -1
        self._versions: list[int] = []
        self._is_late = False
        self._settled = 0.0
        self._partings = Partings(client)
        self._has_joined = False
        self._saved: Saved | None = None
        self._parts: list[Part] = []
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        client.duties |= {m.Fill: self._fill, m.Group: self._regroup, m.Go: self._take_part}
        client.on_break = self._abort

    @property
    def version(self) -> int:
        return sum(self._versions)

    # Taking part ------------------------------------------------------------------------------------------------------

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        data: m.DataSpec,
        foresee: Callable[[], float],
    ) -> m.Go:
        fix = 'use torch.nn.Embedding there, or via = "servers"'
        refuse_embeddings(model, 'via = "allreduce" has none that hold rows', fix)
        for optimizer in optimizers:
            check_step(optimizer)
        self.spec = spec = describe(model, optimizers, here=True)
        self._replica = replica = Replica(model, lay_out(spec, 1, self._job.piece_bytes), spec)
        self.steps = [0] * len(optimizers)
        self._optimizers = optimizers
        is_early = self._job.overlap != "none" and self._job.accumulate == 1 and len(optimizers) == 1
        is_early = is_early and can_leave_early(replica.device)
        self._buffers = Buffers(replica)
        self._archive = Archive(self._client, replica)
        for part, optimizer in enumerate(optimizers):
            begin = functools.partial(self._begin, part)
            gradients = Gradients(replica, part, is_early, foresee, begin)
            self._parts.append(Part(optimizer, gradients))
        self._edited, self._counted = Edited(replica, optimizers), Counted()
        if self._saved is not None:
            take_in(self._saved, replica, optimizers, self._archive)
        self._meets, self._is_open = self._open_door(replica.device), True
        self._register = m.Register(spec, data, self._meets.address, wire.host(), self._meets.gpu)
        go = self._client.persist(self._enter)
        self._has_joined = True
        return go

    def _enter(self) -> m.Go:
        self._generation = -1
        self._client.tell(self._archive.with_digests(self._register))
        go: m.Go = self._client.wait_for(m.Go, others=True)
        self._take_part(go)
        assert go.group is not None
        if self._client.rank == go.group.source and len(go.group.members) > 1:
            payload = Bytes(sum(part.gradients.nbytes for part in self._parts))
            notice(f"{NOTICE}gradients are summed among the workers; {self._meets.how(go.group, payload)}")
        if not self._is_late:  # at the very start, all make sure that they hold the same
            self._client.tell(m.Digest(self._replica.digest(), self._generation))
        return go

    def _take_part(self, go: m.Go) -> None:
        """The others count on this worker from now on, also where the user has interrupted it before it heard so."""
        assert go.group is not None
        self._versions = list(go.versions)
        self._is_late = any(self._versions)
        self._regroup(go.group)

    def come_back(self) -> m.Go | None:
        if not self._has_joined:
            return None
        for part in range(len(self._parts)):
            self.drop(part)
        return self._enter()

    def _regroup(self, group: m.Group) -> None:
        """Sum in this group from now on, and take over values in it, or give them."""
        while True:
            if self._group is not None:
                self._group.close()
            self._generation = group.generation
            self._group = joined = self._meets.group(group, self._client.rank)
            try:
                if self._client.has_news:  # what came before there was this group to abort
                    raise Broken("it is out of date already")
                for part in self._parts:
                    part.gradients.use(joined)
                    part.board = Board(joined, len(part.gradients) + len(self._buffers))
                self._votes = joined.empty(len(self._parts), torch.float64)
                if group.new:
                    with training_mode(self._optimizers if self._has_joined else ()):
                        self._share(joined, group)
                return
            except Broken:
                group = self._wait_for_group()

    def _share(self, joined: Group, group: m.Group) -> None:
        """Give the new members what all hold, or be given it."""
        source = [member.rank for member in group.members].index(group.source)
        is_source = joined.rank == source
        with self._buffers.as_kept() if is_source else contextlib.nullcontext():
            take_over(joined, source, self._replica, self._optimizers, buffers=True)
        if self._client.rank in group.new:
            self._keep()
            self._client.tell(m.Digest("", self._generation))
        elif is_source and len(group.new) == len(group.members) - 1:
            self._edited.keep()  # all others have it now

    def _abort(self) -> None:
        """In the client's thread: what the group does is in vain."""
        if self._group is not None:
            self._group.abort()

    # A step -----------------------------------------------------------------------------------------------------------

    def contribute(self, contribution: Contribution) -> m.Go:
        go = self._step(contribution, self.steps[contribution.part])
        assert go is not None
        return go

    def _fill(self, fill: m.Fill) -> None:
        """The others make a step, and this worker has nothing to give. Where they begin anew, they ask anew; and of one
        that is in no group yet, they asked what it was before it came back."""
        if self._generation >= 0:
            with training_mode(self._optimizers):
                self._step(Contribution(fill.part, 0.0, ()), fill.step)

    def _begin(self, part: int) -> None:
        self._client.tell(m.Begun(self.steps[part], part, self._generation))

    def _step(self, contribution: Contribution, step: int) -> m.Go | None:
        """Sum with the others until all of a group have the sum; then make the update that follows. Where this is to
        fill in, and the group changes, it comes to nothing."""
        client, part = self._client, contribution.part
        self._replica.check_identity()
        answer = client.heard(m.Group)
        while not isinstance(answer, m.Go):
            if answer is not None:
                self._regroup(answer)
                if step < 0:
                    return None
            try:
                update = self._sum(contribution)
            except Broken:
                answer = self._wait_for_group()
                continue
            client.tell(
                m.Announce(
                    step=step,
                    version=self._versions[part],
                    weight=update.weight,
                    grants=contribution.grants,
                    groups=(),
                    part=part,
                    pushed=update.is_sound,
                    total=self._total(contribution) if contribution.given else 0.0,
                    given=contribution.given,
                    generation=self._generation,
                )
            )
            answer = client.wait_for(m.Go, m.Group, *((m.Bye,) if step < 0 else ()))
            if isinstance(answer, m.Bye):  # all have finished, and nobody had anything to give
                client.place.hear(answer)
                return None
        self._meter.let_on()
        client.sent_s = update.sent_s
        self._partings.in_vain = 0
        self._make(self._parts[part], update)
        self._versions[part] = answer.version
        self._is_late = self._is_late and step < 0
        if answer.group is not None:
            self._regroup(answer.group)
        return msgspec.structs.replace(answer, norm=update.norm)

    def _wait_for_group(self) -> m.Group:
        group: m.Group = self._partings.next_group(self._generation, self._meets.address)
        return group

    def _sum(self, contribution: Contribution) -> Update:
        """Sum with the members of this group, and agree on all else that must be alike. Raises Broken, and
        NonFiniteError where the job asks for that."""
        group, part = self._group, self._parts[contribution.part]
        gradients, weight, instead = part.gradients, contribution.weight, contribution.gradients
        assert group is not None
        assert part.board is not None
        if len(self._parts) > 1:
            self._meet_in(contribution.part, group)
        is_sound, steps = weight > 0, sum(self.steps)
        while True:
            edits = self._edited.digest()
            if self._is_late and edits:  # it has loaded what the others began from, and computed from that
                weight = 0.0
            if edits not in (0.0, TAKEN_OVER):
                self._counted.note(steps)
            if self.version % COMPARED == COMPARED - 1:
                edits = self._edited.compare()
            is_right = gradients.finish(weight, instead)
            if weight and not math.isfinite(gradients.sum()) and self._is_bad(contribution):
                weight, is_sound, is_right = 0.0, False, False
            said = Said(
                weight=weight,
                step=steps,
                again=not is_right,
                max_norm=contribution.max_norm or 0.0,
                max_value=contribution.max_value or 0.0,
                is_late=self._is_late,
                changed=self._counted.changed,
                edits=edits,
                settings=digest([settings(part.optimizer)]),
                counts=self._buffers.counts(),
                co_clipped=digest([co_clipped.listing(contribution.co_clipped)]) if contribution.co_clipped else 0.0,
            )
            sent_s = time.perf_counter()
            moved = self._buffers.changed() if weight else [False] * len(self._buffers)
            part.board.write(said, [*gradients.present(weight, instead), *moved])
            self._meter.sent()
            group.finish()
            gradients.forget()
            rows, marks = part.board.read()
            if not any(row.again for row in rows):
                break
        self._counted.hear(rows)
        if differ(rows, "edits"):  # the script has not changed the same on all workers
            take_over(group, source := leader(rows), self._replica, self._optimizers, buffers=False)
            if group.rank != source:
                self._edited.take_over()
        present, moved_by = marks[: len(gradients)], marks[len(gradients) :]
        total = weights(rows)
        if total and not gradients.divide(total):
            check_finite(self._job, self._client.rank, self.steps[contribution.part], "all workers together")
            total = 0.0
        if not total:
            return Update(0.0, is_sound and not weight, None, None, self._buffers.agree(group, rows, moved_by), sent_s)
        first = furthest(rows)
        others_squared = co_clipped.squared_norm(group, rows, contribution.co_clipped)
        norm = gradients.clip(rows[first].max_norm, rows[first].max_value, others_squared)
        groups = None
        if differ(rows, "settings"):
            groups = msgspec.msgpack.decode(tell(group, first, settings(part.optimizer)))
        return Update(weight, is_sound, present, groups, self._buffers.agree(group, rows, moved_by), sent_s, norm)

    def _meet_in(self, part: int, group: Group) -> None:
        """Before anything leaves, make sure that all step the same optimizer. Raises Broken where they do not: the
        sequencer ends the run."""
        self._begin(part)
        self._votes.zero_()
        self._votes[part] = 1
        group.begin(self._votes)
        group.finish()
        if int(self._votes[part]) < group.size:
            raise Broken("the members step different optimizers")

    def _is_bad(self, contribution: Contribution) -> bool:
        """Whether this worker's gradient must not get in. Raises NonFiniteError where the job asks for that."""
        bad = self._replica.finite(contribution.gradients, contribution.part)
        check_finite(self._job, self._client.rank, self.steps[contribution.part], bad)
        return bad is not None

    def _total(self, contribution: Contribution) -> float:
        """The sum of all elements of this worker's gradient, by which equal ones are known."""
        found = contribution.gradients
        if found is None:
            trained = (
                self._replica.parameter(i) for i, t in enumerate(self.spec.tensors) if t.part == contribution.part
            )
            return sum(float(p.grad.sum().real) for p in trained if p.grad is not None)
        return sum(float(gradient.sum().real) for gradient in found.values())

    @torch.no_grad()
    def _make(self, part: Part, update: Update) -> None:
        if update.present is not None:
            seed = hash((self._job.seed, self.version)) % 2**32 if self._job.places > 1 else None
            with (
                part.gradients.given(update.present),
                hyperparameters_of(part.optimizer, update.groups),
                identical_step(part.optimizer, seed),
            ):
                step(part.optimizer)
        for buffer, values in update.buffers:
            buffer.copy_(values)
        self._keep()

    def _keep(self) -> None:
        """All replicas are the same now."""
        self._buffers.keep()
        self._edited.keep()
        self._settled = 0.0

    def close(self) -> None:
        if self._group is not None:
            self._group.close()
        if self._is_open:
            self._meets.close()

    def drop(self, part: int) -> None:
        self._parts[part].gradients.forget()

    # Between the steps ------------------------------------------------------------------------------------------------

    def wait(self) -> None:
        """The model always holds the newest values."""

    def settle(self) -> None:
        """What the script has changed is compared in the next sum; there may be none, and then one is to save it."""
        if self._saved is None and self._edited.digest() not in (0.0, self._settled):
            self._settled = self._edited.digest()
            self._counted.note(sum(self.steps))
            self._client.tell(m.Changed(repeats=self._counted.changed < sum(self.steps)))

    def refresh(self, now: m.Now | None = None) -> None:
        """The model always holds the newest values. An epoch may have ended."""
        self._counted.rested = sum(self.steps)

    def take_last(self, versions: Sequence[int]) -> None:
        """The model always holds the newest values."""

    # Cuts -------------------------------------------------------------------------------------------------------------

    def go_on_from(self, model: Sequence[Path]) -> None:
        self._saved = Saved(model)

    def catch_up(self) -> None:
        """All members do this at the same place of the script."""
        if self._saved is not None:
            take_in(self._saved, self._replica, self._optimizers, self._archive)
            self._saved, self._is_late = None, False
            self._keep()

    def save(self) -> tuple[Saving, float]:
        """All members hold the same: each saves its share."""
        assert self._group is not None
        saving, replica = Saving(self.spec), self._replica
        layout = lay_out(self.spec, self._group.size, self._job.piece_bytes)
        archived = self._archive.unchanged(layout)
        for piece in layout.of_shard(self._group.rank):
            if piece.index in archived:
                continue
            saving.add_values(piece, memoryview(b"".join(replica.values(piece))))
            if piece.kind == "param":
                saving.add_state(piece, self._states(piece))
        for part, optimizer in enumerate(self._optimizers):
            if self._group.rank == 0 and not is_standard(optimizer):
                trained = [replica.parameter(i) for i, t in enumerate(self.spec.tensors) if t.group != FROZEN]
                saving.add_snapshot(part, snapshot(optimizer, stored=trained))
        return saving, self._edited.digest()

    def _states(self, piece: Piece) -> dict[int, State]:
        """A copy of the optimizer's state of each slice of a piece, by position."""
        optimizer, elementwise = self._optimizers[piece.part], self.spec.optimizers[piece.part].elementwise
        found = {}
        for position, part in enumerate(piece.slices):
            if state := optimizer.state.get(self._replica.parameter(part.tensor)):
                some = part_of({k: v for k, v in state.items() if is_flat(k, v)}, part.start, part.stop, elementwise)
                found[position] = {key: v.clone() if isinstance(v, Tensor) else v for key, v in some.items()}
        return found

    def own(self) -> dict[str, Any]:
        return {}

    def state(self, part: int) -> defaultdict[Tensor, Any]:
        self._edited.follow(part)
        return self._parts[part].optimizer.state
