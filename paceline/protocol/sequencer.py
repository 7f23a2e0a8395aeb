"""The sequencer: who takes part in a run, from its beginning to its end. One pure machine that numbers updates.

It hears from workers and shards, and answers with messages to them. What it decides depends on nothing but the order of
what it heard. `training.py` has what happens between the start and the end.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice

from paceline.errors import ModelError, PacelineError, RunOver
from paceline.members import roster as people
from paceline.members.door import CLOSED, Door
from paceline.members.logs import Logs
from paceline.members.roster import Member, name
from paceline.policies.core import Policy
from paceline.protocol import messages as m
from paceline.protocol import sense
from paceline.protocol.autotune import Autotuner
from paceline.protocol.cuts import Cuts, Manifest
from paceline.protocol.initial_weights import InitialWeights
from paceline.protocol.outs import End as End
from paceline.protocol.outs import Later as Later
from paceline.protocol.outs import Out as Out
from paceline.protocol.outs import Record as Record
from paceline.protocol.outs import Seal as Seal
from paceline.protocol.outs import To as To
from paceline.protocol.start import begin, check_alike, check_resumed
from paceline.protocol.training import Training
from paceline.state.layout import lay_out
from paceline.via import AMONG_WORKERS, Complete

LARGE_UPLOAD_BYTES = 256_000


@dataclass(slots=True)
class Sequencer:
    """The sequencer's whole state. `complete` says when a contribution is. `phase` goes gathering, setting up,
    initialising, running, saving, ended; `owners` are the shards that hold any piece."""

    workers: int
    servers: int
    policy: Policy
    assignment: str
    lease_s: float
    start_s: float
    on_loss: str
    piece_bytes: int
    logs: Logs = field(default_factory=Logs)
    complete: Complete = "staged"
    cuts: Cuts = field(default_factory=Cuts)
    resumed: Manifest | None = None
    """The cut from which the run goes on: shards have it already."""
    phase: str = "gathering"
    began_s: float | None = None
    empty_since_s: float | None = None
    roster: people.Roster = field(init=False)
    training: Training | None = None
    expected: set[int] = field(init=False)
    # Workers whose lease ran out while their links are open, by incarnation: they may wake up.
    asleep: dict[int, int] = field(default_factory=dict)
    registered: dict[int, m.Register] = field(default_factory=dict)
    owners: frozenset[int] = frozenset()
    answers: set[int] = field(default_factory=set)
    digest: str = ""
    saver: int | None = None
    # The user wants the run to end.
    interrupted: bool = False
    # Workers that have finished and stay, to save what was learnt, or for the others to sum with.
    keepers: set[int] = field(default_factory=set)
    # What a worker has failed with, while it saves what was learnt.
    failure: m.Failed | None = None
    # Shards that have not written their sparse tables yet.
    unkept: set[int] = field(default_factory=set)
    # Who may join by himself; nobody where it has no places.
    door: Door = CLOSED
    # Who was the first of those that the run began with, and what it registered.
    pattern: dict[int, m.Register] = field(default_factory=dict)
    # Who gives the initial values.
    provider: int = -1
    # Workers without access to the run folder, which would have to upload the final weights.
    remote: set[int] = field(default_factory=set)
    initial: InitialWeights = field(default_factory=InitialWeights)
    # The requests of the workers that wait in an all-gather.
    gathers: dict[int, m.Gather] = field(default_factory=dict)
    autotune: bool = False

    def __post_init__(self) -> None:
        self.roster = people.Roster(self.lease_s)
        self.expected = set(range(self.workers))
        if not self.door.places:
            self.door = Door(self.workers, self.workers, self.start_s)

    @property
    def versions(self) -> tuple[int, ...]:
        """Of each part of the model."""
        return self.training.versions if self.training is not None else ()

    # What happens to it -----------------------------------------------------------------------------------------------

    def arrive(self, member: Member, incarnation: int, now_s: float) -> list[Out]:
        """A process has said hello."""
        out: list[Out] = []
        if member[0] == "worker":
            self.asleep.pop(member[1], None)
        for action in people.step(self.roster, people.Arrive(member, incarnation, now_s)):
            match action:
                case people.Gone():
                    out += self._gone(action, now_s)
                case people.Refused(_, _, reason):
                    out.append(To(member, m.Abort("WorkerLost", reason, "a newer process has its place")))
        if member[0] == "server" and self.phase == "gathering" and self.registered and not self.expected:
            out += self._set_up()  # all workers were here before it
        return out

    def place(self, wanted: int = -1) -> tuple[int, int]:
        """A place for a worker that joins by itself, and its incarnation. Raises NoPlace."""
        if self.phase in ("saving", "ended") or self.interrupted or (self.training and self.training.stopping):
            raise RunOver("the run is over, and takes no more workers", "start another one: paceline serve JOB.toml")
        return self.door.place(self.roster, wanted, self.asleep)

    def interrupt(self) -> list[Out]:
        """The user wants the run to end: well, with the steps that are under way."""
        self.interrupted = True
        trainers = self._present() - self.keepers
        if self.phase in ("saving", "ended"):
            return []
        if self.training is not None and self.phase == "running" and trainers:
            return self.training.hear(min(trainers), 0, m.Stop())
        if self.keepers:
            return self._end_without_workers("", "")
        if self.training is not None and self.phase == "running":  # all have left: the shards have what was learnt
            return self.training.suspend() + self.training.end_turn()
        return self._abort("Interrupted", "the run was ended where it is served")

    def receive(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> list[Out]:
        """A message has come. What a replaced or lost process says is ignored. Raises FrameError for what cannot be
        meant: nothing has changed then."""
        if self.phase == "ended" or not people.is_current(self.roster, member, incarnation):
            return []
        if member[0] == "worker":
            sense.check(message, self.versions)
        people.step(self.roster, people.Seen(member, now_s))
        role, index = member
        self.cuts.now_s = now_s
        try:
            match message:
                case m.Beat():
                    return []
                case m.CutSaved() if self.training is not None:
                    return self.training.saved(member, message)
                case m.Suspend():
                    if self.training is not None and self.phase == "running":
                        return self.training.suspend()
                    return self._abort("Interrupted", "the run was ended by SIGTERM before training began", "")
                case m.Failed(error, what, fix):
                    what = what if what.startswith(name(member)) else f"{name(member)}: {what}"
                    return self._fail(member, m.Failed(error, what, fix), now_s)
                case _ if role == "worker":
                    return self._from_worker(index, incarnation, message, now_s)
                case _:
                    return self._from_shard(index, message)
        except PacelineError as error:
            if role == "worker" and self._is_free_to_go(index):
                return self._send_away(index, incarnation, error, now_s)
            return self._abort(type(error).__name__, error.what, error.fix)

    def close(self, member: Member, incarnation: int, reason: str, now_s: float) -> list[Out]:
        """A member's link has closed."""
        out: list[Out] = []
        role, index = member
        if role == "worker" and self.asleep.get(index) == incarnation:
            del self.asleep[index]
            out += self._look_who_is_left(index, reason, now_s)
        for action in people.step(self.roster, people.Depart(member, incarnation, reason)):
            if isinstance(action, people.Gone):
                out += self._gone(action, now_s)
        return out

    def tick(self, now_s: float) -> list[Out]:
        """Time has passed: look at leases and at the start's time limit."""
        out: list[Out] = []
        if self.phase == "ended":
            return out
        if self.began_s is None:
            self.began_s = now_s
        for action in people.step(self.roster, people.Tick(now_s, self._lone(), self.start_s)):
            if isinstance(action, people.Gone):
                out += self._lapse(action, now_s)
        out += self._complete_gather()  # a worker may have left before training began
        wait_s = self.door.wait_s
        if self.phase == "gathering" and self.expected and now_s - self.began_s > wait_s:
            missing = ", ".join(str(rank) for rank in sorted(self.expected))
            out += self._abort(
                "TimedOut",
                f"worker {missing} did not call prepare() within {wait_s:g} s",
                f"see {self.logs.of(('worker', min(self.expected)))}; raise start_s if starting takes longer",
            )
        elif self.empty_since_s is not None and now_s - self.empty_since_s > wait_s:
            self.empty_since_s = None
            what = f"no worker came back within {wait_s:g} s"
            out += self._end_without_workers(what, f"see the logs in {self.logs.folder}")
        return out

    def sealed(self, cut: int, problem: str) -> list[Out]:
        """A cut is whole on disk, or there was a `problem`."""
        if self.phase == "ended" or self.training is None:
            return []
        try:
            return self.training.sealed(cut, problem)
        except PacelineError as error:
            return self._abort(type(error).__name__, error.what, error.fix)

    # Messages ---------------------------------------------------------------------------------------------------------

    def _from_worker(self, rank: int, incarnation: int, message: m.Message, now_s: float) -> list[Out]:
        match message:
            case m.Register():
                return self._register(rank, incarnation, message)
            case m.ArchiveWritten(problem) if rank == self.initial.writer:
                return self.initial.archive_written(problem) + ([] if self.expected else self._set_up())
            case m.Interrupted():
                self.interrupted, self.on_loss = True, "continue"
                self.expected.intersection_update(self._present())
            case m.Finished(early):
                return self._finished(rank, incarnation, early, now_s)
            case m.Saved() if rank == self.saver:
                self.saver = None
                return self._leave(rank, incarnation, "finished") + ([] if self.unkept else self._end())
            case m.Gather() if self.phase == "running" and rank not in self.registered:
                return [To(("worker", rank), m.Gathered({}))]
            case m.Gather():
                self.gathers[rank] = message
                return self._complete_gather()
            case _ if rank not in self.registered.keys() | self.keepers:
                return []  # it takes no part yet, or not any more
            case m.Digest(digest, generation):
                self.digest = self.digest or digest
                if digest and digest != self.digest:
                    raise ModelError(
                        f"worker {rank} holds other initial values than the rest after the broadcast",
                        "a parameter is changed between prepare() and the first step, or shared between modules",
                    )
                if self.training is not None:
                    self.training.meeting.holds(rank, generation)
            case _ if self.training is not None:
                return self.training.hear(rank, incarnation, message)
        return []

    def _complete_gather(self) -> list[Out]:
        """Answer an all-gather once every worker that trains, or is still to start, has entered it."""
        if not self.gathers.keys() >= self.expected | self.registered.keys():
            return []
        requests, self.gathers = self.gathers, {}
        return [To(("worker", rank), m.Gathered(requests)) for rank in sorted(requests)]

    def _from_shard(self, index: int, message: m.Message) -> list[Out]:
        match message:
            case m.SetUp() if self.phase == "setting up":
                self.answers.add(index)
                if len(self.answers) == self.servers and (self.resumed is not None or not self.owners):
                    return self._run()
                if len(self.answers) == self.servers:
                    self.phase, self.answers = "initialising", set()
                    if not self.registered:
                        return self._start_over()
                    reliable = [rank for rank in self.registered if not self._is_free_to_go(rank)]
                    self.provider, requests = self.initial.request_uploads(self.registered, reliable)
                    return requests
            case m.Initialised() if self.phase == "initialising":
                self.answers.add(index)
                return self._run() if self.answers >= self.owners else []
            case m.Staged(contributions) if self.training is not None and self.phase == "running":
                return self.training.staged(index, contributions)
            case m.Due() if self.training is not None and self.phase == "running":
                return self.training.due(message)
            case m.Reduced() if self.training is not None:
                return self.training.meeting.reduced(index, message)
            case m.Copied() if self.training is not None:
                return self.training.meeting.copied() + self.training.end_turn()
            case m.Kept():
                self.unkept.discard(index)
                if self.phase == "saving" and self.saver is None and not self.unkept:
                    return self._end()
        return []

    # The beginning ----------------------------------------------------------------------------------------------------

    def _register(self, rank: int, incarnation: int, message: m.Register) -> list[Out]:
        if self.phase == "saving":
            what = f"worker {rank} came back when the run was over"
            return [To(("worker", rank), m.Abort("WorkerLost", what, "nothing is left to do"))]
        check_alike(self.registered or self.pattern, rank, message)
        self.registered[rank] = message
        self.remote = self.remote - {rank} if message.has_folder else self.remote | {rank}
        self.expected.discard(rank)
        self._await_others()
        self.empty_since_s = None
        if self.phase == "running":
            return self._admit([rank])
        return self._set_up() if self.phase == "gathering" and not self.expected else []

    def _set_up(self) -> list[Out]:
        """All workers are here: when all servers are, tell the shards what they will hold."""
        if any(("server", index) not in self.roster.seen_s for index in range(self.servers)):
            return []
        first = self.registered[min(self.registered)]
        self.pattern = {min(self.registered): first}
        complete: Complete = "summed" if first.address == m.RELAYED else self.complete
        layout = None if complete in AMONG_WORKERS else lay_out(first.spec, self.servers, self.piece_bytes)
        requests = self._archive(first, has_shards=layout is not None)
        if self.initial.writer is not None:
            return requests
        self.initial.layout, self.cuts.archived = layout, self.initial.archived
        self.training = begin(self.registered, self.policy, self.assignment == "fixed", complete, layout)
        self.training.cuts = self.cuts
        if self.autotune and layout is not None:
            self.training.tuner = Autotuner(first.spec, self.servers, self.resumed.plan if self.resumed else None)
        self.cuts.spec, self.cuts.shards = first.spec, 0 if layout is None else self.servers
        if self.resumed is not None:
            check_resumed(self.resumed, first)
            self.training.resume(self.resumed)
            self.cuts.number = self.resumed.number + 1
        if layout is None:
            return self._run()
        self.phase = "setting up"
        self.owners = frozenset(piece.shard for piece in self.initial.to_upload())
        self.unkept = set(range(self.servers)) if layout.tables else set()
        setup = m.Setup(first.spec, self.servers, self.piece_bytes, has_archive=bool(self.initial.archived))
        return [To(("server", index), setup) for index in range(self.servers)]

    def _archive(self, first: m.Register, has_shards: bool) -> list[Out]:
        """Have the frozen weights archived if servers, checkpoints or a remote worker's final save will need them."""
        if self.resumed is not None and self.resumed.archived:
            self.initial.archived = self.resumed.archived if first.digests else {}
            return []
        saves = self.cuts.every_updates or self.cuts.every_s or self.cuts.each
        if has_shards or saves or self.remote:
            return self.initial.request_archive(self.registered)
        return []

    def _await_others(self) -> None:
        """A run that has started no workers itself begins with the first that come, whoever they are."""
        if self.phase == "gathering" and not self.door.own:
            others = (rank for rank in range(self.door.places) if rank not in self.registered)
            self.expected = set(islice(others, max(0, self.workers - len(self.registered))))

    def _start_over(self) -> list[Out]:
        """Who was to give the initial values is lost: begin once more, with those that are here."""
        self.phase, self.training, self.answers = "gathering", None, set()
        self._await_others()
        return self._set_up() if self.registered and not self.expected else []

    def _run(self) -> list[Out]:
        self.phase = "running"
        return self._admit(sorted(self.registered))

    def _admit(self, ranks: Iterable[int]) -> list[Out]:
        """Registered workers take part from the present versions on."""
        assert self.training is not None
        out: list[Out] = []
        for rank in ranks:
            register, incarnation = self.registered[rank], self.roster.newest["worker", rank]
            member = m.Member(rank, incarnation, register.address, register.host, register.gpu)
            self.training.join(member, register.data.batch, register.link)
            if self.initial.archived:
                out.append(To(("worker", rank), m.Archived(self.initial.archived)))
            if register.digests:
                out += self.training.meeting.order(m.HoldsInitial(rank, incarnation, self.initial.held_by(register)))
        return out + self.training.end_turn()

    # The end ----------------------------------------------------------------------------------------------------------

    def _finished(self, rank: int, incarnation: int, early: bool, now_s: float) -> list[Out]:
        others = bool(self.expected - {rank} or self._present() - {rank} - self.keepers)
        is_free = self._is_free_to_go(rank)
        if self.training is not None and rank in self.registered and self.phase == "running":
            stays = self.training.meeting.stays
            if early and is_free and (others or not stays):
                return self._see_off(rank, incarnation, "it left", now_s)
            if not others and (stays or not self.keepers):
                self.keepers.add(rank)
                nearest = min(self.keepers - self.remote, default=rank) if rank in self.remote else rank
                return self._retire(rank, "finished") + self._let_save(self.training.meeting.saver(nearest))
            is_backup = not is_free and (self.interrupted or self.on_loss != "stop")
            if stays or (not self.keepers and (is_backup or self._spares_upload(rank))):
                self.keepers.add(rank)
                return self._retire(rank, "finished") + self.training.end_turn()
        elif is_free:
            return self._see_off(rank, incarnation, "it returned before prepare()", now_s)
        out: list[Out] = [] if rank in self.registered else [self._say_unprepared(rank, others)]
        out += self._leave(rank, incarnation, "finished")
        out.append(To(("worker", rank), m.Bye(False, self.versions)))
        if not others:
            return out + (self._let_save(min(self.keepers)) if self.keepers else self._end())
        ready = self.phase == "gathering" and self.registered and not self.expected
        return out + (self._set_up() if ready else [])

    def _spares_upload(self, rank: int) -> bool:
        """Return whether a finished worker should stay to save, because all others would upload a large file."""
        is_last_local = self.registered.keys() - self.remote == {rank}
        return is_last_local and sum(piece.nbytes for piece in self.initial.to_upload()) >= LARGE_UPLOAD_BYTES

    def _say_unprepared(self, rank: int, others: bool) -> Record:
        """A worker has ended without having taken part."""
        what = f"worker {rank} returned before prepare()"
        if others:
            what += "; the others go on without it"
        elif self.phase == "gathering":
            what = (
                "no worker has called prepare(): each ran alone, and nothing was trained together; give model, "
                "optimizer and loader to worker.prepare()"
            )
        return Record("notice", {"text": what})

    def _let_save(self, rank: int) -> list[Out]:
        """Let the last worker save the final values, in which nothing will be that it has not seen made. Others that
        have stayed may go."""
        assert self.training is not None
        out = self._retire(rank, "finished") + self.training.meeting.finish()
        for other in sorted(self.keepers - {rank}):
            people.step(self.roster, people.Depart(("worker", other), self.roster.newest["worker", other], "finished"))
            out.append(To(("worker", other), m.Bye(False, self.versions)))
        self.saver, self.phase = rank, "saving"
        if not any(self.versions):
            text = "no worker called optimizer.step(): the weights are those that the run began with"
            out.append(Record("notice", {"text": text}))
        out += self.training.meeting.send([rank], self.versions, everything=True)
        if self.unkept:
            out += self.training.meeting.order(m.Keep())
        return [*out, To(("worker", rank), m.Bye(True, self.versions))]

    def _fail(self, member: Member, failed: m.Failed, now_s: float) -> list[Out]:
        """A process ends with an error, and so does the run; a worker that fails in training saves first what was
        learnt. One that has joined by itself ends the run only where it is the last that trains."""
        role, index = member
        if role == "worker" and self._is_free_to_go(index):
            trainers = self._present() - {index} - self.keepers
            if trainers or self.phase != "running" or index not in self.registered:
                return self._see_off(index, self.roster.newest[member], failed.what, now_s)
        if role == "server" or self.phase != "running" or index not in self.registered or not any(self.versions):
            return self._abort(failed.error, failed.what, failed.fix)  # nothing was learnt that could be saved
        self.failure = failed
        others = [other for other in sorted(self.roster.seen_s) if other[0] == "worker" and other != member]
        for other in others:
            people.step(self.roster, people.Depart(other, self.roster.newest[other], "the run has failed"))
        self.keepers.clear()
        abort = m.Abort(failed.error, failed.what, failed.fix)
        out: list[Out] = [To(other, abort) for other in others]
        for _, rank in others:
            out += self.training.meeting.leave(rank) if self.training is not None else []
        return out + self._let_save(index)

    def _end(self) -> list[Out]:
        if self.failure is not None:
            return self._abort()
        self.phase = "ended"
        return [*[To(("server", index), m.Close()) for index in range(self.servers)], End()]

    def _abort(self, error: str = "", what: str = "", fix: str = "") -> list[Out]:
        """End the run with an error; one that came before it says more."""
        self.phase = "ended"
        if self.failure is not None:
            error, what, fix = self.failure.error, self.failure.what, self.failure.fix
        abort = m.Abort(error, what, fix)
        return [*[To(member, abort) for member in sorted(self.roster.seen_s)], End(error, what, fix)]

    # Who is lost ------------------------------------------------------------------------------------------------------

    def _present(self) -> set[int]:
        """The workers that are here."""
        return {index for role, index in self.roster.seen_s if role == "worker"}

    def _leave(self, rank: int, incarnation: int, reason: str) -> list[Out]:
        """A worker is here no longer."""
        people.step(self.roster, people.Depart(("worker", rank), incarnation, reason))
        self.keepers.discard(rank)
        out = self._retire(rank, reason)
        if self.training is None or self.phase != "running":
            return out
        try:
            return out + self.training.meeting.leave(rank) + self.training.end_turn()
        except PacelineError as error:
            return out + self._abort(type(error).__name__, error.what, error.fix)

    def _retire(self, rank: int, reason: str) -> list[Out]:
        """Take a worker out of training."""
        self.expected.discard(rank)
        self.registered.pop(rank, None)
        self.initial.left(rank)
        self.gathers.pop(rank, None)
        return [] if self.training is None else self.training.retire(rank, reason) + self._complete_gather()

    def _gone(self, gone: people.Gone, now_s: float) -> list[Out]:
        """A member was lost: it did not say that it had finished."""
        role, index = gone.member
        log = self.logs.of(gone.member)
        if self.phase == "ended":
            return []
        if role == "server":
            return self._abort(
                "ServerLost", f"server {index} was lost: {gone.reason}", f"see {log}; start the run again"
            )
        if self._is_free_to_go(index):
            return self._let_go(index, gone.incarnation, gone.reason, now_s)
        if self.phase == "saving" and index == self.saver:
            return self._abort("WorkerLost", f"worker {index} was lost while it saved: {gone.reason}", f"see {log}")
        if self.phase == "gathering" and self.on_loss != "stop":
            return self._lost_early(index, gone)
        early = self.phase not in ("running", "saving")
        if self.on_loss == "stop" or early:
            when = " before training began" if early else ""
            fix = f"see {log}" if early else f'see {log}; on_loss="continue" goes on with the others'
            return self._abort("WorkerLost", f"worker {index} was lost{when}: {gone.reason}", fix)
        return self._leave(index, gone.incarnation, gone.reason) + self._look_who_is_left(index, gone.reason, now_s)

    def _is_free_to_go(self, rank: int) -> bool:
        """Whether a worker has joined by itself, and nothing that becomes of it ends the run."""
        return self.door.is_guest(rank) and self.on_loss != "stop"

    def _let_go(self, rank: int, incarnation: int, reason: str, now_s: float) -> list[Out]:
        """A worker that had joined by itself goes, however it does: the run waits for others where it lacks any."""
        out: list[Out] = []
        if self.phase != "saving" and rank not in self.registered and rank not in self.keepers:
            out.append(Record("notice", {"text": f"worker {rank} has gone before it took part: {reason}"}))
        out += self._leave(rank, incarnation, reason)
        if self.phase == "initialising" and rank == self.provider:
            out += self._start_over()
        elif self.phase == "saving" and rank == self.saver:
            if self.failure is not None:
                return out + self._abort()
            self.phase, self.saver = "running", None  # another one will save
        elif self.phase == "gathering" and self.registered and not self.expected:
            out += self._set_up()
        return out + self._look_who_is_left(rank, reason, now_s)

    def _see_off(self, rank: int, incarnation: int, reason: str, now_s: float) -> list[Out]:
        """Let go a worker that waits for leave to end."""
        return [*self._let_go(rank, incarnation, reason, now_s), To(("worker", rank), m.Bye(False, self.versions))]

    def _send_away(self, rank: int, incarnation: int, error: PacelineError, now_s: float) -> list[Out]:
        """A worker that had joined by itself cannot take part."""
        abort = m.Abort(type(error).__name__, error.what, error.fix)
        return [*self._let_go(rank, incarnation, error.what, now_s), To(("worker", rank), abort)]

    def _lone(self) -> Member | None:
        """The only worker that trains: without others that could do its work, it may as well sleep for a while."""
        training = self._present() - self.keepers
        is_waited_for = len(training) == 1 and self.phase == "running" and self.on_loss != "stop"
        return ("worker", training.pop()) if is_waited_for else None

    def _lapse(self, gone: people.Gone, now_s: float) -> list[Out]:
        """A member was silent for longer than its lease. A worker that wakes up learns of it, and may come back."""
        role, index = gone.member
        if role == "worker":
            self.asleep[index] = gone.incarnation
        out = self._gone(gone, now_s)
        return out if self.phase == "ended" else [*out, To(gone.member, m.Lapsed())]

    def _look_who_is_left(self, last: int, reason: str, now_s: float) -> list[Out]:
        """After the loss of a worker: without any that trains, wait for one that may come back, or end the run."""
        if self.phase in ("saving", "ended") or self.expected or self._present() - self.keepers:
            return []
        if not self.interrupted and (self.on_loss == "restart" or self.asleep or not self.door.own):
            self.empty_since_s = now_s
            return []
        what = f"no worker is left; the last, worker {last}: {reason}"
        return self._end_without_workers(what, f"see {self.logs.of(('worker', last))}")

    def _end_without_workers(self, what: str, fix: str) -> list[Out]:
        """Nobody trains any more: that is an error, unless one has finished."""
        if not self.keepers or self.training is None:
            return self._abort("WorkerLost", what, fix)
        return self._let_save(self.training.meeting.saver(min(self.keepers)))

    def _lost_early(self, index: int, gone: people.Gone) -> list[Out]:
        """Before training begins, wait for a worker that is started again, or for the others alone."""
        out = self._leave(index, gone.incarnation, gone.reason)
        if self.on_loss == "restart":
            self.expected.add(index)
        elif self.registered and not self.expected:
            out += self._set_up()
        elif not self.expected:
            what = f"no worker is left; the last, worker {index}: {gone.reason}"
            out += self._abort("WorkerLost", what, f"see {self.logs.of(gone.member)}")
        return out
