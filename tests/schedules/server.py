"""The servers' processes: each drives a shard, and the first also drives the coordinator and the run folder."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from paceline.errors import PacelineError, ServerLost, by_name
from paceline.model.layout import lay_out
from paceline.protocol import actions as act
from paceline.protocol import messages as m
from paceline.protocol import shard as shards
from paceline.protocol.completion import events
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.lifecycle import closing
from paceline.protocol.lifecycle.supervision import Order, Report
from paceline.protocol.manifest import Manifest
from paceline.protocol.membership.leases import Member
from paceline.protocol.membership.log_locations import LogLocations
from paceline.run.server.coordinator_driver import run_state
from paceline.run.server.server import MAX_TICK_S
from paceline.simulate.allreduce_time import CollectiveQueue
from tests.schedules.folder import Example, ModelSlice, Weights
from tests.schedules.processes import Link, RunProcess
from tests.support.protocol_world import SPEC

if TYPE_CHECKING:
    from tests.schedules.world import World


class Server(RunProcess):
    """Hosts shard `index`. `members` has the newest link of each process that has greeted it."""

    def __init__(self, world: World, index: int, primary: Primary) -> None:
        super().__init__(world.clock, f"server {index}")
        self.world, self.job, self.index, self.primary = world, world.scenario.job, index, primary
        self.members: dict[Member, Link] = {}
        self._peers: dict[Link, tuple[Member, int]] = {}
        self._layout = lay_out(SPEC, self.job.shards, self.job.piece_bytes)
        self._shard = shards.create_shard(self._layout, index)
        self._closing = closing.Closing(world.admission.launched)
        if index:
            self._uplink = self.connect(primary)
            self._uplink.send(m.Hello("server", index))

    def obey(self, order: Order) -> None:
        """Only the coordinator acts on the launcher's orders."""

    def admit(self, link: Link, member: Member, incarnation: int) -> None:
        self.members[member], self._peers[link] = link, (member, incarnation)

    def receive(self, link: Link, message: Any) -> None:
        match message:
            case _ if self.index and link is self._uplink:
                self._on_command(message)
            case m.Hello(role, index, incarnation):
                if all(known < incarnation for member, known in self._peers.values() if member == (role, index)):
                    self.admit(link, (role, index), incarnation)
                is_admitted = link in self._peers
                link.send(m.Hello("server", self.index) if is_admitted else m.Abort("WorkerLost", "replaced", ""))
            case m.Push():
                (_, rank), incarnation = self._peers[link]
                self._run_shard(shards.push(self._shard, rank, incarnation, message))
            case m.InitialChunk(chunk):
                self._run_shard(shards.initialised(self._shard, chunk))

    def on_closed(self, link: Link) -> None:
        self.members = {member: other for member, other in self.members.items() if other is not link}
        self._closing.on_closed(link)
        if self.index and link is self._uplink:
            self._stop(ServerLost("server 0 was lost"))
        self._exit_if_deserted()

    def _notify(self, message: m.Message) -> None:
        self._uplink.send(message)

    def _on_command(self, message: m.Message) -> None:
        match message:
            case m.SetUpShard():
                self._shard = shards.create_shard(self._layout, self.index)
                self._shard.versions[0] = self.primary.resumed.versions[0] if self.primary.resumed else 0
                self._notify(m.ShardReady())
            case m.Abort(error, what, fix):
                self._stop(by_name(error)(what, fix))
            case m.Shutdown():
                self._stop(None)
            case m.CheckpointDone(outcome):
                self.world.invariants.check_answer(outcome)
                self.report(Report.CHECKPOINT_DONE)
            case _:
                self._run_shard(shards.handle_command(self._shard, message))

    def _run_shard(self, actions: list[shards.Action]) -> None:
        for action in actions:
            match action:
                case shards.Reply(message):
                    self._notify(message)
                case shards.ReportStaged():
                    self._notify(shards.report(self._shard))
                case shards.Execute(m.Update(version, to=ranks) | m.SendWeights(ranks, {0: version})):
                    self._send_weights(ranks, version)
                case shards.Execute(m.SaveCheckpoint(number)):
                    part = ModelSlice(self.primary.weights(self._shard.versions[0]), self.index, self.job.shards)
                    self._notify(m.SnapshotTaken())
                    self.world.folder.write(self, number, {f"server-{self.index}.safetensors": part}, self._notify)

    def _send_weights(self, ranks: Sequence[int], version: int) -> None:
        for link in filter(None, (self.members.get(("worker", rank)) for rank in ranks)):
            for chunk in self._layout.of_shard(self.index):
                link.send(m.Weights(version, chunk.index))

    def _stop(self, error: PacelineError | None) -> None:
        if not self._closing.has_begun:
            self.error = error
            self._closing.begin(self.members, error is None and not self.index, self.clock.now_s)
            for link in self.members.values() if self.index else ():
                link.send(m.Shutdown())
            for seconds in 0.0, closing.GRACE_S:
                self.after(seconds, self._exit_if_deserted)

    @property
    def _is_relaying(self) -> bool:
        return False

    def _exit_if_deserted(self) -> None:
        if self._closing.may_exit(self._is_relaying, self.clock.now_s):
            self.end(self.error)


class Primary(Server):
    """Server 0, which continues from the `resumed` checkpoint with these `weights`.

    Attributes:
        updates: The examples of each update.
        steps: The number of the update that contains each step, by script and step.
    """

    def __init__(self, world: World, resumed: Manifest | None, weights: Weights) -> None:
        super().__init__(world, 0, self)
        self.resumed, self.updates = resumed, list(weights)
        self.steps: dict[tuple[object, int], int] = {}
        self.run = run_state(self.job, LogLocations(), world.admission, resumed)
        self.coordinator = Coordinator(self.run)
        self.collectives: dict[int, CollectiveQueue] = {}
        self._announcers: dict[tuple[int, int], Any] = {}
        self._mirrors: dict[int, Link] = {}
        self._training: set[int] = set()
        self._disk_free_s = 0.0
        folder = world.folder
        pending = {number: folder.missing_stages(manifest) for number, manifest in folder.pending.items()}
        self._execute(self.coordinator.connect(("server", 0), 0, self.clock.now_s))
        self.checkpoint_event(events.FolderOpened(max(folder.committed, default=-1), pending))
        self.every(MAX_TICK_S, self._tick)

    def weights(self, version: int) -> Weights:
        return tuple(self.updates[:version])

    def obey(self, order: Order) -> None:
        if order is Order.INTERRUPT:
            self._execute(self.coordinator.interrupt())
        else:
            self._notify(m.Suspend() if order is Order.SUSPEND else m.RequestCheckpoint())

    def admit(self, link: Link, member: Member, incarnation: int) -> None:
        super().admit(link, member, incarnation)
        self._execute(self.coordinator.connect(member, incarnation, self.clock.now_s, not self.job.is_pooled))

    def receive(self, link: Link, message: Any) -> None:
        if isinstance(message, events.MirrorAsked):
            self._mirrors[message.mirror] = link
        if isinstance(message, events.CheckpointEvent):
            self.checkpoint_event(message)
        elif isinstance(message, m.Hello | m.Push | m.InitialChunk):
            super().receive(link, message)
        elif link in self._peers:
            member, incarnation = self._peers[link]
            if isinstance(message, m.Announce) and self.members.get(member) is link:
                self._announcers[member[1], message.step] = link.other.owner.script
            self._hear(member, incarnation, message)

    def on_closed(self, link: Link) -> None:
        for key in [key for key, mirror in self._mirrors.items() if mirror is link]:
            self.checkpoint_event(events.MirrorLeft(key))
        if link in self._peers:
            self._execute(self.coordinator.disconnect(*self._peers[link], "its link closed", self.clock.now_s))
        super().on_closed(link)

    def checkpoint_event(self, event: events.CheckpointEvent) -> None:
        self._execute(self.coordinator.checkpoint_event(event, self.clock.now_s))

    def _hear(self, member: Member, incarnation: int, message: m.Message) -> None:
        self._execute(self.coordinator.receive(member, incarnation, message, self.clock.now_s))

    def _notify(self, message: m.Message) -> None:
        self.after(0.0, self._hear, ("server", 0), 0, message)

    def _tick(self) -> None:
        self._hear(("server", 0), 0, m.Heartbeat())
        for link in self.members.values():
            if not link.other.owner.is_frozen:
                self._hear(*self._peers[link], m.Heartbeat())
        self._execute(self.coordinator.tick(self.clock.now_s))

    def _execute(self, actions: list[act.Action]) -> None:
        for action in actions:
            if not isinstance(action, act.SendTo):
                self.clock.trace(self, action)
            self._carry_out(action)

    def _carry_out(self, action: act.Action) -> None:
        match action:
            case act.SendTo(("server", 0), message):
                self.after(0.0, self._on_command, message)
            case act.SendTo(member, message):
                if member in self.members:
                    self.members[member].send(message)
            case act.LogEvent(kind, fields):
                self._on_event(kind, fields)
            case act.CommitCheckpoint(manifest):
                self.world.reach("commit")
                self._on_disk(functools.partial(self._commit, manifest))
            case act.DiscardCheckpoint(number, warning):
                self.world.invariants.check_discard(warning)
                self._on_disk(functools.partial(self.world.folder.remove, number))
            case act.OfferCheckpoint(mirror):
                self._mirrors[mirror].send(action)
            case act.EndRun(error, what, fix):
                self._stop(by_name(error)(what, fix) if error else None)
            case _:
                raise NotImplementedError(action)

    def _on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "update":
            examples: list[Example] = []
            for rank, step, *_ in fields["parts"]:
                script = self._announcers[rank, step]
                examples += script.gradients[step]
                self.steps[script, step] = fields["version"]
            self.updates.append(tuple(examples))
            self.world.invariants.note_newest()
        elif kind in ("join", "leave"):
            self._training ^= {fields["worker"]}
            self.report(Report.TRAINING if self._training else Report.NOT_TRAINING)
        self.world.reach(kind)

    def _on_disk(self, task: Callable[[], object]) -> None:
        """Queue a task for the one thread that changes the folder."""
        self._disk_free_s = max(self._disk_free_s, self.clock.now_s) + self.clock.up_to(self.world.folder.write_s)
        self.clock.at(self._disk_free_s, self.call, task)

    def _commit(self, manifest: Manifest) -> None:
        if not (problem := self.world.folder.commit(manifest)):
            self.world.invariants.check_checkpoint(manifest)
        missing = self.world.folder.missing_stages(manifest)
        self.checkpoint_event(events.ManifestWritten(manifest.number, problem, missing))
