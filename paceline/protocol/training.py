"""What workers do together between the start and the end: data, contributions, updates. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from paceline.errors import SaveError, Suspended
from paceline.members import ledger as books
from paceline.members.roster import Member
from paceline.policies import core
from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol import turns
from paceline.protocol.alike import Alike
from paceline.protocol.autotune import Autotuner
from paceline.protocol.changes import LATER, Changes
from paceline.protocol.cuts import Cuts, Manifest
from paceline.protocol.epochs import Epochs
from paceline.protocol.meeting import Meeting, Step, Whole, everybody
from paceline.protocol.outs import Later, Out, Record, Seal, To
from paceline.protocol.rounds import Deferred, Dropped, LetOn, Made, Outcome, Released, Rounds

HELD_S = 0.01
"""How long an update that is due waits each time while a cut is written that it must not overtake."""

RESUME = "it goes on with paceline train --resume and its folder"

UNEVEN = (
    "workers were at steps of different optimizers, and made some of them alone. Where a count of batches says which "
    "one steps, begin it with each epoch, or leave short batches out: DataLoader(..., drop_last=True)"
)


@dataclass(slots=True)
class Training:
    """The rounds of each part, the epochs that all go through, and the `meeting` of contributions. `workers`: who takes
    part, or will as soon as the others can take them in, by rank."""

    rounds: Sequence[Rounds]
    epochs: Epochs
    meeting: Meeting
    workers: dict[int, m.Member] = field(default_factory=dict)
    batches: dict[int, int] = field(default_factory=dict)
    newcomers: dict[int, m.Member] = field(default_factory=dict)
    stopping: bool = False
    order: list[int] = field(default_factory=list)
    """The parts in the order in which they were first updated."""
    is_uneven: bool = False
    """Whether workers have been at steps of different optimizers."""
    newest: int = 0
    """The part that was updated last."""
    last_epochs: dict[int, int] = field(default_factory=dict)
    """Of which each worker had its last batch."""
    done: dict[int, int] = field(default_factory=dict)
    """The same of those whose script has ended, until somebody trains on in a later one."""
    standing: set[int] = field(default_factory=set)
    """Who has nothing to do until there is a batch or the epoch ends."""
    changes: Changes = field(default_factory=Changes)
    alike: Alike = field(default_factory=Alike)
    cuts: Cuts = field(default_factory=Cuts)
    held: list[tuple[int, int, m.Message]] = field(default_factory=list)
    """What workers have announced while a cut was being written that the next update waits for."""
    resumed: Manifest | None = None
    """The cut from which the run goes on, until the first workers are here."""
    tuner: Autotuner | None = None

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(rounds.version for rounds in self.rounds)

    def resume(self, cut: Manifest) -> None:
        """Go on from a cut, before anybody takes part."""
        self.resumed = cut
        for rounds, version in zip(self.rounds, cut.versions, strict=True):
            rounds.state.version = version
        self.meeting.go_on_from(cut.versions)

    # Who takes part ---------------------------------------------------------------------------------------------------

    def join(self, member: m.Member, batch: int, link: m.LinkSpeed | None = None) -> None:
        """A worker is to take part, with batches of this size: from the end of this turn on, or later."""
        self.newcomers[member.rank] = self.workers[member.rank] = member
        self.batches[member.rank] = batch
        if self.tuner is not None and link is not None:
            self.tuner.links[member.rank] = link

    def end_turn(self, part: int = 0) -> list[Out]:
        """All has been heard that came at once, which was about this part."""
        out = self._let_first() if len(self.rounds) > 1 else []
        if self.newcomers and self.meeting.is_open:
            newcomers, self.newcomers = dict(sorted(self.newcomers.items())), {}
            for rank, member in newcomers.items():
                self.changes.joined(rank, late=any(self.versions))
                out.append(Record("join", {"worker": rank, "incarnation": member.incarnation}))
                out += self._data(books.Enter(rank, self.batches[rank]))
                for rounds in self.rounds:
                    out += self._follow(rounds, rounds.join(rank))
            if self.resumed is not None:
                self.epochs.resume(self.resumed.data, self.resumed.order)
                self.resumed = None
            self.cuts.joined()
            if self.tuner is not None:
                out += self.tuner.join(newcomers, self.workers)
            if self.cuts.is_due:
                out += everybody(newcomers, m.CutDue(self.cuts.number))
            versions = self.versions
            go = m.Go(
                -1,
                versions[0],
                rounds=self.epochs.rounds,
                hosts=Counter(member.host for member in self.workers.values()),
                everything=True,
                stop=self.stopping,
                versions=versions,
            )
            out += self.meeting.welcome(newcomers, go)
        return out + self.meeting.end_turn(self.rounds[part].version) + self._cut()

    def retire(self, rank: int, reason: str) -> list[Out]:
        """A worker trains no longer: what will be in no update is dropped, and what it held goes back."""
        self.changes.left(rank)
        self.cuts.left(rank)
        if self.tuner is not None:
            self.tuner.leave(rank)
        self.standing.discard(rank)
        self.held = [said for said in self.held if said[0] != rank]
        if (member := self.workers.pop(rank, None)) is None:
            return []
        if self.newcomers.pop(rank, None) is not None:
            return []
        if reason == "finished":
            self.done[rank] = self.last_epochs.get(rank, self.epochs.ledger.epoch)
        out: list[Out] = [Record("leave", {"worker": rank, "incarnation": member.incarnation, "reason": reason})]
        out += self.meeting.hurry()
        for rounds in self.rounds:
            out += self._follow(rounds, rounds.leave(rank))
        out += self._data(books.Exit(rank))
        deferred = tuple(key for rounds in self.rounds for key in sorted(rounds.deferred) if key[0] == rank)
        return out + self.meeting.retire(rank, member.incarnation, deferred)

    # Messages ---------------------------------------------------------------------------------------------------------

    def hear(self, rank: int, incarnation: int, message: m.Message) -> list[Out]:
        """A worker that takes part says something. Raises a PacelineError for what no run can go on with."""
        match message:
            case m.Take(epoch, wait):
                self.standing |= {rank} if wait else set()
                return self._data(books.Take(rank, epoch, wait)) + self.end_turn()
            case m.GiveBack(grants, skip, since):
                grants += () if since is None else books.granted_since(self.epochs.ledger, rank, since)
                return self._data(books.Settle(rank, grants, "skipped" if skip else "kept")) + self.end_turn()
            case m.Leave(epoch):
                return self._data(books.Leave(rank, epoch)) + self.end_turn()
            case m.Order():
                measure = self.epochs.order(rank, message)
                return self._data(measure) if measure is not None else []
            case m.Stop() if not self.stopping:
                self.stopping = True
                return [Record("stop", {"worker": rank}), *self._data(books.Stop())]
            case m.Begun(step, part) if self.rounds[part].is_new((rank, 0, part, step)):
                return self.meeting.begin(rank, message)
            case m.Parted(generation):
                return self.meeting.part(generation)
            case m.Announce() if self.cuts.holds_back:
                self.held.append((rank, incarnation, message))
            case m.Announce():
                return self._announced((rank, incarnation, message.part, message.step), message)
            case m.Awaited(part, version):
                return self._follow(self.rounds[part], self.rounds[part].stand(rank, version)) + self.end_turn(part)
            case m.Timing() if self.tuner is not None:
                return self.tuner.report(rank, message, self.workers, sum(self.versions))
            case m.Fetch():
                out, now = self._send_now(rank)
                return [*out, To(("worker", rank), now)]
            case m.Changed(repeats):
                return self.meeting.order(m.Adopt(rank, False)) if repeats else self._adopt(rank)
            case m.CaughtUp():
                self.changes.caught_up(rank)
            case m.Taken():
                self.cuts.take(rank, message)
                return self.end_turn()
            case m.Halted():
                self.meeting.halted(rank)
                return self.end_turn()
            case m.FetchState():
                return self.meeting.order(m.SendState(rank))
        return []

    def due(self, due: m.Due) -> list[Out]:
        """A part's next update is to wait no longer."""
        if self.cuts.holds_back:
            return [Later(HELD_S, due)]
        rounds = self.rounds[due.part]
        return self._follow(rounds, rounds.step(core.Due(due.version))) + self.end_turn(due.part)

    def suspend(self) -> list[Out]:
        """Have the run saved now, and end with that."""
        due = m.CutDue(self.cuts.number, last=True)
        return everybody(self.workers, due) if self.cuts.suspend() else []

    def saved(self, member: Member, message: m.CutSaved) -> list[Out]:
        """A member has written its part of a cut, or cannot."""
        out: list[Out] = []
        if self.cuts.saved(member, message) and message.problem:
            out += self.sealed(message.cut, message.problem)
        return out + self.end_turn()

    def _send_now(self, rank: int) -> tuple[list[Out], m.Now]:
        """Have the newest values sent to a worker, and what it is told of them."""
        now = m.Now(self.versions, self.changes.is_behind(rank))
        return self.meeting.send([rank], now.versions, now.everything), now

    def _let_in(self) -> list[Out]:
        """Hear what was held back while a cut was written."""
        held, self.held = self.held, []
        return [out for said in held for out in self.hear(*said)]

    def sealed(self, cut: int, problem: str = "") -> list[Out]:
        """A cut is whole on disk, or there was a `problem`. Raises Suspended where the run ends with it, and SaveError
        where it was to."""
        what = f"cut {cut} of the run is not saved: {problem}"
        if cut == self.cuts.last:
            if problem:
                raise SaveError(what, "make room there; an earlier cut may be whole")
            raise Suspended(f"the run was saved at update {sum(self.versions)}, and ended", RESUME)
        self.cuts.is_sealing = False
        return [*([Record("notice", {"text": what})] if problem else []), *self._let_in()]

    def _cut(self) -> list[Out]:
        """Where all workers have their own state for a cut, have it saved; where all is on disk, make it whole."""
        out: list[Out] = []
        is_ready = self.cuts.is_ready(self.meeting.savers(self.workers))
        if is_ready:
            out += self.meeting.halt(self.workers)
        if is_ready and self.meeting.is_still:
            ledger = self.epochs.ledger
            _, order = self.epochs.orders.get(ledger.epoch, (0, None))
            plan = self.tuner.plan if self.tuner and self.tuner.plan and self.tuner.plan.is_local else None
            save = self.cuts.save(self.versions, books.position(ledger), order, self.newest, plan)
            out.append(Record("cut", {"cut": save.cut, "versions": self.versions}))
            out += self.meeting.order(save) + everybody(self.workers, save)
        if (manifest := self.cuts.whole()) is not None:
            out.append(Seal(manifest, self.cuts.is_synced))
        return out

    def staged(self, shard: int, contributions: Sequence[tuple[Key, int]]) -> list[Out]:
        """A shard holds its pieces of these, and had to take so many of them again."""
        whole = self.meeting.staged(shard, contributions, self._is_awaited)
        return [out for each in whole for out in self._take_in(each.key[2], [each])]

    def _is_awaited(self, key: Key) -> bool:
        """Whether a contribution may still be complete."""
        member = self.workers.get(key[0])
        return member is not None and member.incarnation == key[1] and self.rounds[key[2]].is_new(key)

    def _announced(self, key: Key, announce: m.Announce) -> list[Out]:
        if announce.step >= 0 and not self.rounds[announce.part].is_new(key):
            return []
        said = self._compare(key[0], announce)
        return said + self._take_in(announce.part, self.meeting.announce(key, announce))

    # Contributions, updates, data -------------------------------------------------------------------------------------

    def _take_in(self, part: int, steps: Sequence[Step]) -> list[Out]:
        rounds, out = self.rounds[part], list[Out]()
        for step in steps:
            match step:
                case Whole(key, announce):
                    weight = announce.weight if announce.pushed else 0.0
                    out += [] if announce.pushed else self.meeting.hurry()
                    if announce.changed and self.changes.is_late(key[0]):
                        weight = 0.0  # it has loaded what the others began from, and computed from that
                    out += self._follow(rounds, rounds.complete(key, announce, weight))
                case _:
                    out += self._follow(rounds, rounds.step(step))
        return out + self.end_turn(part)

    def _follow(self, rounds: Rounds, outcomes: list[Outcome]) -> list[Out]:
        """Do what follows from what a part's policy has decided; last for the data, of which more may follow."""
        out: list[Out] = []
        settled: list[books.Settle] = []
        for outcome in outcomes:
            match outcome:
                case Made():
                    out += self._made(rounds, outcome)
                    settled += [books.Settle(key[0], said.grants, "used") for key, said in outcome.announced.items()]
                case Dropped():
                    out += self._dropped(outcome)
                    settled += _given_back(outcome)
                case Deferred(worker, said):
                    out += self._settle_changes(worker, said)
                    settled.append(books.Settle(worker, said.grants, "deferred"))
                case Released(then):
                    out += self.meeting.let_on(self._gos(rounds.part, then))
                case core.Wake(after_s, version):
                    out.append(Later(after_s, m.Due(rounds.part, version)))
        return out + [more for settle in settled for more in self._data(settle)]

    def _gos(self, part: int, then: list[LetOn]) -> dict[int, m.Go]:
        """What workers that go on are told."""
        gos = {}
        for let_on in then:
            everything = self.changes.is_behind(let_on.worker)
            gos[let_on.worker] = m.Go(
                let_on.step,
                let_on.version,
                let_on.staleness,
                let_on.discarded,
                everything=everything,
                stop=self.stopping,
                part=part,
                versions=self.versions if everything else (),
            )
        return gos

    def _made(self, rounds: Rounds, made: Made) -> list[Out]:
        update, announced = made.update, made.announced
        rows = [(t.contribution.worker, t.contribution.step, t.contribution.weight, t.staleness) for t in update.terms]
        fields: dict[str, Any] = {"version": update.version, "parts": rows, "lr_scale": update.lr_scale}
        fields["ranges"] = [r for said in announced.values() for r in books.ranges(self.epochs.ledger, said.grants)]
        if len(self.rounds) > 1:
            fields["part"] = rounds.part
            self.order += [] if rounds.part in self.order else [rounds.part]
        out: list[Out] = [Record("update", fields)]
        for key, said in sorted(announced.items(), key=lambda item: -item[1].step):  # the furthest leads
            out += [] if key in made.deferred else self._settle_changes(key[0], said)
        if self.tuner is not None and {key[0] for key in announced} == self.workers.keys():
            out += self.tuner.revise(self.workers, sum(self.versions))
        together = rounds.together if len(self.rounds) == 1 else 1  # else some may wait in another part: `_let_first`
        out += self.meeting.update(rounds.part, made, self._gos(rounds.part, made.then), together)
        self.newest = rounds.part
        if self.cuts.updated(sum(self.versions)):
            out += everybody(self.workers, m.CutDue(self.cuts.number))
        return out

    def _dropped(self, dropped: Dropped) -> list[Out]:
        contribution, reason = dropped.contribution, dropped.reason
        worker = contribution.worker
        row = {"worker": worker, "step": contribution.step, "weight": contribution.weight, "reason": reason}
        out: list[Out] = [Record("discard", row), *self.meeting.drop(contribution.key)]
        if dropped.announce is not None and reason != core.LEFT:
            out += self._settle_changes(worker, dropped.announce)
        return out

    def _settle_changes(self, worker: int, announce: m.Announce) -> list[Out]:
        """What the script changed before this contribution holds, whatever becomes of the gradient."""
        out = self._adopt(worker) if announce.changed else []
        self.changes.stepped(worker, announce.step)
        return out

    def _adopt(self, worker: int) -> list[Out]:
        had_late = self.changes.are_late
        out = self.meeting.order(m.Adopt(worker, self.changes.holds(worker)))
        return out + ([Record("notice", {"text": LATER})] if self.changes.are_late > had_late else [])

    def _compare(self, worker: int, announce: m.Announce) -> list[Out]:
        """Say it once when workers that bring their own data bring the same."""
        if self.epochs.ledger.examples or not self.alike.sees(worker, announce, len(self.workers)):
            return []
        text = (
            "all workers train on the same data, and all but one in vain. Give prepare() the loader; or let each "
            "draw with worker.seed in place of a fixed seed, or take its part, as in data[worker.rank :: worker.world]"
        )
        return [Record("notice", {"text": text})]

    def _let_first(self) -> list[Out]:
        """Where all wait for each other in different parts, let some make their step alone."""
        out: list[Out] = []
        while at := turns.standing(self.rounds):
            if graces := [rounds for rounds in self.rounds if rounds.state.in_grace]:  # nobody is left to come
                for rounds in graces:
                    out += self._follow(rounds, rounds.step(core.Due(rounds.version)))
                continue
            rounds, others = turns.first(self.rounds, self.order, at)
            for worker in sorted(others):
                out += self._follow(rounds, rounds.step(core.Paused(worker)))
            for worker in sorted(others):
                out += self._follow(rounds, rounds.step(core.Resumed(worker)))
            is_said = self.is_uneven or self.cuts.last is not None  # for which all exchange at once
            if rounds.policy.in_step and not is_said:  # others come apart by themselves
                self.is_uneven = True
                out.append(Record("notice", {"text": UNEVEN}))
        return out

    def _say_done(self, epoch: int) -> list[Out]:
        """Say it where the others train on when a worker's script has ended: that may be its own early stopping."""
        gone = [rank for rank, at in self.done.items() if at < epoch]
        for rank in gone:
            del self.done[rank]
        text = (
            "has ended its script, and the others train on without it. Where it stops early by what it sees, let "
            "worker.stop() end training for all"
        )
        return [Record("notice", {"text": f"worker {rank} {text}"}) for rank in gone]

    def _data(self, event: books.Event) -> list[Out]:
        """What the ledger makes of an event: nobody waits for a worker that stands still."""
        out: list[Out] = []
        for action in self.epochs.step(event):
            if isinstance(action, To) and isinstance(action.message, m.Granted):
                self.last_epochs[action.member[1]] = action.message.epoch
                out += self._say_done(action.message.epoch) if self.done else []
            match action:
                case core.Paused(worker) | core.Resumed(worker):
                    out += self.meeting.hurry() if isinstance(action, core.Paused) else []
                    for rounds in self.rounds:
                        out += self._follow(rounds, rounds.step(action))
                    if isinstance(action, core.Paused):
                        out += self.meeting.rest(worker)
                    else:
                        self.meeting.resume(worker)
                case To((_, worker), m.Granted() | m.Over() as answer) if worker in self.standing:
                    self.standing.discard(worker)
                    if isinstance(answer, m.Over):  # others may be at a sum for which it has nothing to give either
                        out += self.meeting.rest(worker)
                        self.meeting.resume(worker)
                    values, now = self._send_now(worker)  # before others, who go on too, change anything
                    out += [*values, To(("worker", worker), msgspec.structs.replace(answer, now=now))]
                case _:
                    if isinstance(action, Record) and action.kind == "epoch":
                        self.changes.meet()
                        out += self.meeting.end_epoch()
                    out.append(action)
        return out


def _given_back(dropped: Dropped) -> list[books.Settle]:
    """What becomes of the data of a contribution that is in no update."""
    said, reason = dropped.announce, dropped.reason
    if said is None or reason == core.LEFT:
        return []
    in_vain = reason == core.NO_WEIGHT and not said.pushed
    return [books.Settle(dropped.contribution.worker, said.grants, "skipped" if in_vain else "returned")]
