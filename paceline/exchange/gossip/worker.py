"""`via = "gossip"`, a worker's side: it runs the user's optimizer on a model of its own, and after each step averages
that with its neighbours' (decentralised SGD: Lian et al. 2017, arXiv 1705.09056).

What a script evaluates is its worker's own model. When all have finished, the run's model is the average of all.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from paceline import via, wire
from paceline.client.client import Client
from paceline.collectives import gossip
from paceline.errors import OptimizerError
from paceline.exchange.allreduce.group import Broken
from paceline.exchange.alone import is_sound, report
from paceline.exchange.archive import Archive
from paceline.exchange.core import Contribution, Exchange
from paceline.exchange.from_cut import take_in
from paceline.exchange.gossip.circle import Circle
from paceline.exchange.gossip.rounds import Rounds
from paceline.exchange.own_optimizer import clip_and_step
from paceline.job import Job
from paceline.nn.embedding import refuse_embeddings
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.state.describe import describe
from paceline.state.layout import lay_out
from paceline.state.replica import Replica
from paceline.state.saved import Saved
from paceline.watch.meter import Meter
from paceline.watch.records import NOTICE, notice


class Gossip(Exchange):
    """The `Exchange` of a worker that averages with its neighbours."""

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        assert isinstance(job.exchange, via.Gossip)
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._graph = gossip.parse(job.exchange.graph)
        self._circle: Circle | None = None
        self._has_stopped = False
        self._saved: Saved | None = None
        self._begun_with: Tensor | None = None
        """What a worker has taken over that came when others were in the middle, until its first step."""

    @property
    def version(self) -> int:
        """Each worker's model has one of its own: the steps that it has made."""
        return sum(self.steps)

    # Taking part ------------------------------------------------------------------------------------------------------

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        data: m.DataSpec,
        foresee: Callable[[], float],
    ) -> m.Go:
        fix = 'use torch.nn.Embedding there, or via = "servers"'
        refuse_embeddings(model, 'via = "gossip" has none that hold rows', fix)
        if len(optimizers) > 1:
            what = f'{len(optimizers)} optimizers that take turns, with via = "gossip": each step averages all'
            raise OptimizerError(what, 'use via = "allreduce" or "servers"')
        self.spec = describe(model, optimizers, here=True)
        self._replica = Replica(model, lay_out(self.spec, 1, self._job.piece_bytes), self.spec)
        self._optimizers = optimizers
        self.steps = [0]
        self._archive = Archive(self._client, self._replica)
        if self._saved is not None:
            take_in(self._saved, self._replica, optimizers, self._archive)
        self._circle = circle = Circle(self._job, self._client, self._graph, self._replica, optimizers)
        self._client.duties |= {
            m.Group: circle.join, m.Go: self._hear, m.Fill: self._fill, m.Average: self._average
        }  # fmt: skip
        self._client.on_break = circle.abort
        self._register = m.Register(self.spec, data, circle.address, wire.host())
        return self._client.persist(self._enter)

    @property
    def _among(self) -> Circle:
        """The circle, once this worker takes part."""
        assert self._circle is not None
        return self._circle

    def _enter(self) -> m.Go:
        self._client.tell(self._archive.with_digests(self._register))
        go: m.Go = self._client.wait_for(m.Go, others=True)
        self._hear(go)
        assert go.group is not None
        count = len(go.group.members)
        if self._client.rank == go.group.source and count > 1:
            what = f"each worker averages its model with its neighbours' ({self._job.via})"
            factor = (gossip.shrinking if self._job.when == BSP() else gossip.shrinking_in_pairs)(self._graph, count)
            notice(f"{NOTICE}{what}; {gossip.in_words(factor)}")
        if not any(go.versions):  # at the very start, all make sure that they hold the same
            self._client.tell(m.Digest(self._replica.digest(), self._among.generation))
        elif self._saved is None:
            self._replica.note()
            self._begun_with = self._among.mixture.read()
        return go

    def _hear(self, go: m.Go) -> None:
        """The others count on this worker from now on, also where the user has interrupted it before it heard so; or
        training ends."""
        self._has_stopped = self._has_stopped or go.stop
        if go.group is not None:
            self._among.join(go.group)

    def come_back(self) -> m.Go | None:
        if self._circle is None or self._circle.generation < 0:
            return None
        self._circle.leave()  # what others still want of the worker that this one was is in vain
        return self._enter()

    # A step -----------------------------------------------------------------------------------------------------------

    def contribute(self, contribution: Contribution) -> m.Go:
        self.offer(contribution)
        return self.collect(contribution.part)

    def offer(self, contribution: Contribution) -> None:
        """The optimizer steps, and the neighbours get what comes of it."""
        if self._has_loaded_late():
            self._client.tell(m.GiveBack(contribution.grants))
            contribution = replace(contribution, weight=0.0, grants=())
        self._offered = contribution
        if is_made := is_sound(self._job, self._client, self._replica, contribution, self.steps[0]):
            self._step(contribution)
        self._is_made = is_made
        with contextlib.suppress(Broken):  # `collect` finds out, and begins again
            self._begin()
        self._sent_s = time.perf_counter()

    def collect(self, part: int) -> m.Go:
        self._meter.sent()
        self._mix()
        self._meter.let_on()
        go = report(self._client, self._offered, self.steps[0], 0, self._is_made)
        self._client.sent_s = self._sent_s
        return msgspec.structs.replace(go, stop=go.stop or self._has_stopped)

    def _has_loaded_late(self) -> bool:
        """Whether this worker has come late, and its script has loaded what the others began from: then it holds again
        what it has taken over, and its gradient is of no use."""
        before, self._begun_with = self._begun_with, None
        if before is None or not any(self._replica.edits(buffers=False)):
            return False
        self._among.mixture.write(before)
        return True

    @torch.no_grad()
    def _step(self, contribution: Contribution) -> None:
        """The optimizer's step. Where this worker holds less than others of what all have, its steps are as much
        longer, so that all count the same."""
        weight = self._among.weight
        trained = [p for group in self._optimizers[0].param_groups for p in group["params"]] if weight != 1 else []
        before = [parameter.detach().clone() for parameter in trained]
        clip_and_step(self._optimizers[0], self._replica, contribution)
        for parameter, old in zip(trained, before, strict=True):
            parameter.copy_(old.lerp(parameter, 1 / weight))

    def _begin(self) -> None:
        """Give the neighbours this worker's values, and have those without data take part. Raises Broken."""
        neighbours = self._among.neighbours
        if isinstance(neighbours, Rounds) and not neighbours.has_begun:
            self._client.tell(m.Begun(self.steps[0], 0, self._among.generation, neighbours.done))
            neighbours.begin()

    def _mix(self) -> None:
        """Average once, with whoever is there."""
        while (neighbours := self._among.neighbours) is not None:
            try:
                self._begin()
                neighbours.mix()
                self._among.went_well()
                return
            except Broken:
                self._among.mend()

    def _fill(self, fill: m.Fill) -> None:
        """Others average in that round, and this worker has no step to make. Where the workers change meanwhile, they
        begin anew."""
        self._has_loaded_late()
        neighbours = self._among.neighbours
        try:
            while neighbours is not None and neighbours.done <= fill.step:
                neighbours.mix()
        except Broken:
            self._among.mend()

    def drop(self, part: int) -> None:
        """Nothing leaves before a step is made."""

    # Between the steps ------------------------------------------------------------------------------------------------

    def wait(self) -> None:
        """The model always holds its own values."""

    def settle(self) -> None:
        """What the script has changed is in this worker's model, and reaches others from there."""

    def refresh(self, now: m.Now | None = None) -> None:
        self._has_loaded_late()
        if (neighbours := self._among.neighbours) is not None:
            neighbours.refresh()

    def state(self, part: int) -> defaultdict[Tensor, Any]:
        return self._optimizers[part].state

    # The end ----------------------------------------------------------------------------------------------------------

    def _average(self, average: m.Average) -> None:
        """All have finished."""
        self._among.average(average.group, sum(self.steps))

    def take_last(self, versions: Sequence[int]) -> None:
        """The model holds the average of all."""

    def close(self) -> None:
        if self._circle is not None:
            self._circle.close()

    # Cuts -------------------------------------------------------------------------------------------------------------

    def go_on_from(self, model: Sequence[Path]) -> None:
        self._saved = Saved(model)

    def catch_up(self) -> None:
        if self._saved is not None:
            take_in(self._saved, self._replica, self._optimizers, self._archive)
            self._saved = None

    def save(self) -> tuple[None, float]:
        """No job by gossip asks for cuts."""
        return None, 0.0

    def own(self) -> dict[str, Any]:
        return {}
