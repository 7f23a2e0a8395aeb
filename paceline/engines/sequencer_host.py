"""The sequencer in a server's process: hears of members and messages, and has its answers carried out."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from paceline import cuts
from paceline.cuts import Cut
from paceline.errors import PacelineError, SaveError, by_name
from paceline.job import Job
from paceline.members.door import Door
from paceline.members.logs import Logs
from paceline.members.roster import Member
from paceline.protocol import messages as m
from paceline.protocol.cuts import Cuts
from paceline.protocol.sequencer import End, Later, Out, Record, Seal, Sequencer, To
from paceline.watch.events import EventLog
from paceline.wire import Link


class SequencerHost:
    """`links`: to each member that is here; `obey` takes what is for server 0 itself; `soon` makes a call at the end of
    the loop's turn; `remind` says a message here after so many seconds; `end` ends the run. Cuts are in `folder`, and
    the run goes on from `cut`, if there is one.

    What one turn has for one member leaves as one frame.
    """

    def __init__(
        self,
        job: Job,
        logs: Logs,
        log: EventLog,
        links: Mapping[Member, Link],
        obey: Callable[[m.Message], object],
        soon: Callable[[Callable[[], object]], object],
        remind: Callable[[float, m.Message], object],
        end: Callable[[PacelineError | None], object],
        door: Door,
        folder: Path,
        cut: Cut | None = None,
    ) -> None:
        self._folder = folder
        self._keep = job.keep
        self._log = log
        self._links = links
        self._obey = obey
        self._soon = soon
        self._remind = remind
        self._end = end
        self._outbox: dict[Link | None, list[m.Message]] = {}
        self._sequencer = Sequencer(
            workers=job.workers,
            servers=job.shards,
            policy=job.when,
            assignment=job.dealing,
            lease_s=job.lease_s,
            start_s=job.start_s,
            on_loss=job.when_lost,
            piece_bytes=job.piece_bytes,
            complete=job.exchange.complete,
            autotune=job.autotune,
            logs=logs,
            door=door,
            cuts=Cuts(*job.saves, in_step=job.when.in_step),
            resumed=None if cut is None else cut.manifest,
        )

    @property
    def is_gathering(self) -> bool:
        """Whether the first workers are still to come."""
        return self._sequencer.phase == "gathering"

    def place(self, wanted: int) -> tuple[int, int]:
        """A place for a worker that joins by itself, and its incarnation. Raises NoPlace."""
        return self._sequencer.place(wanted)

    def interrupt(self) -> None:
        """The user wants the run to end."""
        self._decide(self._sequencer.interrupt())

    def arrive(self, member: Member, incarnation: int, now_s: float) -> None:
        """A process has said hello."""
        self._decide(self._sequencer.arrive(member, incarnation, now_s))

    def hear(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> None:
        """A member says something."""
        self._decide(self._sequencer.receive(member, incarnation, message, now_s))

    def close(self, member: Member, incarnation: int, reason: str, now_s: float) -> None:
        """A member's link has closed."""
        self._decide(self._sequencer.close(member, incarnation, reason, now_s))

    def tick(self, now_s: float) -> None:
        """Look who lives: of whom bytes still come, however long one message takes on a slow link."""
        self.hear(("server", 0), 0, m.Beat(), now_s)
        for member, link in self._links.items():
            self.hear(member, link.peer.incarnation, m.Beat(), link.peer.seen_s())
        self._decide(self._sequencer.tick(now_s))

    def _decide(self, outs: list[Out]) -> None:
        """Carry out what the sequencer says, in order."""
        for out in outs:
            match out:
                case Record(kind, fields):
                    self._log.write(kind, **fields)
                    if kind == "join":  # by which the launcher knows that training has begun
                        self._log.flush()
                case To(("server", 0), message):
                    self._put(None, message)
                case To(member, message):
                    if (link := self._links.get(member)) is not None:
                        self._put(link, message)
                case Seal():
                    threading.Thread(target=self._seal, args=(out,), name="paceline-seal", daemon=True).start()
                case Later(after_s, message):
                    self._remind(after_s, message)
                case End(error, what, fix):
                    self._end(by_name(error)(what, fix) if error else None)

    def _seal(self, seal: Seal) -> None:
        """In a thread of its own: make a cut whole."""
        self._log.flush()
        problem = ""
        try:
            cuts.seal(self._folder, seal.manifest, self._keep, seal.is_synced)
        except SaveError as error:
            problem = error.what
        self._soon(lambda: self._decide(self._sequencer.sealed(seal.manifest.number, problem)))

    def _put(self, link: Link | None, message: m.Message) -> None:
        """Have a message sent, or obeyed here, when all is heard that came at the same time."""
        if not self._outbox:
            self._soon(self._send_all)
        self._outbox.setdefault(link, []).append(message)

    def _send_all(self) -> None:
        outbox, self._outbox = self._outbox, {}
        own = outbox.pop(None, [])
        for link, messages in outbox.items():
            if link is not None:
                link.send(messages)
        for message in own:
            self._obey(message)
