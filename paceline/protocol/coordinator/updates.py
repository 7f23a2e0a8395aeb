"""Carry out the decisions of the policies and the batch dispatcher."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from paceline.policies import core
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, SendTo, SetTimer, broadcast, notice
from paceline.protocol.autotune.tuner import Autotuner
from paceline.protocol.backends.base import Completed, CoordinatorBackend
from paceline.protocol.backends.model_edits import LATE_EDIT_WARNING, MISSED_EDIT_WARNING, EditTracker
from paceline.protocol.coordinator.checkpoints import CheckpointTracker
from paceline.protocol.coordinator.layer_gathers import LayerGathers
from paceline.protocol.coordinator.progress import ProgressBoard
from paceline.protocol.dispatch import batch_dispatcher as batches
from paceline.protocol.dispatch.epochs import Epochs
from paceline.protocol.rounds import Deferred, Dropped, Outcome, Released, Rounds, Updated


@dataclass(slots=True)
class UpdateLoop:
    """Connects the policies and the dispatcher, which feed each other: an update settles batches, and a worker without
    a batch is paused in every policy, which can trigger an update. Updates wait only for workers that are not paused.
    """

    rounds: Sequence[Rounds]
    epochs: Epochs
    backend: CoordinatorBackend
    checkpoints: CheckpointTracker
    tuner: Autotuner | None
    workers: dict[int, m.GroupMember] = field(default_factory=dict)  # including those that await admission
    stalled: set[int] = field(default_factory=set)  # workers blocked on a batch request
    edits: EditTracker = field(default_factory=EditTracker)
    progress: ProgressBoard = field(default_factory=ProgressBoard)
    layers: LayerGathers = field(default_factory=LayerGathers)
    stopping: bool = False
    optimizer_order: list[int] = field(default_factory=list)  # optimizer groups, in the order of their first update
    last_optimizer: int = 0

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(rounds.version for rounds in self.rounds)

    def feed_policy(self, optimizer_index: int, *events: Completed | core.Event) -> list[Action]:
        """Pass events to one optimizer group's policy, and carry out its decisions."""
        rounds, out = self.rounds[optimizer_index], list[Action]()
        for event in events:
            match event:
                case Completed(key, announce):
                    weight = announce.weight if announce.pushed else 0.0
                    out += [] if announce.pushed else self.backend.flush_staged()
                    if announce.changed and self.edits.is_late(key[0]):
                        weight = 0.0  # this late joiner's script reloaded the initial weights and computed from those
                    out += self.apply(rounds, rounds.complete(key, announce, weight))
                case _:
                    out += self.apply(rounds, rounds.step(event))
        return out

    def apply(self, rounds: Rounds, outcomes: list[Outcome]) -> list[Action]:
        """Carry out a policy's decisions. Batches are settled last, because that can trigger further decisions."""
        out: list[Action] = []
        settled: list[batches.Settle] = []
        for outcome in outcomes:
            match outcome:
                case Updated(_, announced):
                    out += self._on_update(rounds, outcome)
                    settled += [batches.Settle(key[0], each.grants, "used") for key, each in announced.items()]
                case Dropped(contribution, reason, announce):
                    worker = contribution.worker
                    row = {"worker": worker, "step": contribution.step, "weight": contribution.weight, "reason": reason}
                    out += [LogEvent("discard", row), *self.backend.drop(contribution.key)]
                    if announce is not None and reason != core.LEFT:
                        out += self._settle_edits(worker, announce)
                        skip = reason == core.NO_WEIGHT and not announce.pushed
                        settled.append(batches.Settle(worker, announce.grants, "skipped" if skip else "returned"))
                case Deferred(worker, announce):
                    out += self._settle_edits(worker, announce)
                    settled.append(batches.Settle(worker, announce.grants, "deferred"))
                case Released(released):
                    out += self.backend.release(self._finalise(released))
                case core.Wake(after_s, version):
                    out.append(SetTimer(after_s, m.GraceExpired(rounds.optimizer_index, version)))
        return out + [action for settle in settled for action in self.dispatch(settle)]

    def dispatch(self, event: batches.Event) -> list[Action]:
        """Pass an event to the batch dispatcher, and carry out its decisions."""
        out: list[Action] = []
        for action in self.epochs.step(event):
            match action:
                case core.Paused(worker):
                    out += self.backend.flush_staged() + self._feed_all(action) + self.backend.pause(worker)
                case core.Resumed(worker):
                    out += self._feed_all(action)
                    self.backend.resume(worker)
                case SendTo((_, worker), m.Batch() | m.EpochOver() as reply) if worker in self.stalled:
                    self.stalled.discard(worker)
                    if isinstance(reply, m.EpochOver):  # an all-reduce in progress may still need its zeros
                        out += self.backend.pause(worker)
                        self.backend.resume(worker)
                    sends, sent = self.send_weights(worker)  # now, before other workers resume and change them
                    out += [*sends, SendTo(("worker", worker), msgspec.structs.replace(reply, now=sent))]
                case LogEvent("epoch"):
                    self.edits.end_epoch()
                    out += [*self.backend.end_epoch(), action]
                case _:
                    out.append(action)
        return out

    def send_weights(self, rank: int) -> tuple[list[Action], m.WeightsSent]:
        """Return the commands that send a worker the latest weights, and the message that tells it to expect them."""
        sent = m.WeightsSent(self.versions, self.edits.pop_stale(rank))
        return self.backend.send_weights([rank], sent.versions, sent.everything), sent

    def resolve_edit(self, worker: int) -> list[Action]:
        """Apply a worker's model edit, or drop it if another worker has already made it."""
        has_warned = self.edits.saw_late_edit
        out = self.backend.command(m.ResolveEdit(worker, self.edits.accept(worker)))
        return out + ([notice(LATE_EDIT_WARNING)] if self.edits.saw_late_edit and not has_warned else [])

    def _feed_all(self, event: core.Event) -> list[Action]:
        return [action for rounds in self.rounds for action in self.feed_policy(rounds.optimizer_index, event)]

    def _on_update(self, rounds: Rounds, updated: Updated) -> list[Action]:
        update, announced, dispatcher = updated.update, updated.announced, self.epochs.dispatcher
        rows = [(t.contribution.worker, t.contribution.step, t.contribution.weight, t.staleness) for t in update.terms]
        fields: dict[str, Any] = {"version": update.version, "parts": rows, "lr_scale": update.lr_scale}
        fields["ranges"] = [r for announce in announced.values() for r in batches.ranges(dispatcher, announce.grants)]
        if any(each.examples not in (None, each.weight) for each in announced.values()):
            terms = [announced[term.contribution.key] for term in update.terms]
            fields["examples"] = [each.weight if each.examples is None else each.examples for each in terms]
        if len(self.rounds) > 1:
            fields["part"] = rounds.optimizer_index
            self.optimizer_order += [] if rounds.optimizer_index in self.optimizer_order else [rounds.optimizer_index]
        out: list[Action] = [LogEvent("update", fields)]
        accepted = self.edits.accepted
        for key, announce in sorted(announced.items(), key=lambda item: -item[1].step):  # the highest step's edit wins
            out += [] if key in updated.deferred else self._settle_edits(key[0], announce)
        if self.edits.accepted > accepted and rounds.policy.in_step and not self.edits.saw_missed_edit:
            self.edits.saw_missed_edit = any(each.weight and not each.changed for each in announced.values())
            out += [notice(MISSED_EDIT_WARNING)] if self.edits.saw_missed_edit else []
        if self.tuner is not None and {key[0] for key in announced} == self.workers.keys():
            out += self.tuner.revise(self.workers, sum(self.versions))
        # With several optimizers, shards must report every contribution, or a deadlock would go unnoticed.
        together = rounds.contributions_needed if len(self.rounds) == 1 else 1
        out += self.backend.update(rounds.optimizer_index, updated, self._finalise(updated.released), together)
        self.last_optimizer = rounds.optimizer_index
        self.progress.on_update(announced)
        self.checkpoints.count_steps({key[0] for key in announced}, rounds.optimizer_index)
        if self.checkpoints.on_update(sum(self.versions)):
            out += broadcast(self.workers, m.CheckpointDue(self.checkpoints.number))
        return out + ([notice(text)] if (text := self.checkpoints.overdue_warning(sum(self.versions))) else [])

    def _finalise(self, releases: dict[int, m.Release]) -> dict[int, m.Release]:
        """Add what a policy cannot know: whether training stops, and which workers need all weights after an edit."""
        self.layers.stepping.difference_update(releases)
        for rank in releases:
            if self.stopping:
                releases[rank] = msgspec.structs.replace(releases[rank], stop=True)
            if self.edits.pop_stale(rank):
                releases[rank] = msgspec.structs.replace(releases[rank], everything=True, versions=self.versions)
        return releases

    def _settle_edits(self, worker: int, announce: m.Announce) -> list[Action]:
        """Resolve an edit made before this step. It counts whether or not the gradient is used."""
        out = self.resolve_edit(worker) if announce.changed else []
        self.edits.stepped(worker, announce.step)
        return out
