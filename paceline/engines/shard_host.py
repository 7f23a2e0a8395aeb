"""A shard in a server's process: keeps its bytes, and carries out what is decided about them."""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline import cuts, wire
from paceline.client.folder import Folder
from paceline.codecs import parse
from paceline.cuts import Cut
from paceline.engines.peer import Peer
from paceline.engines.row_readers import RowReaders
from paceline.engines.slots import Slots
from paceline.errors import FrameError
from paceline.exchange.servers.co_clipped import CoClippedStore
from paceline.exchange.servers.coded import Coded
from paceline.exchange.servers.difference import Differences
from paceline.exchange.servers.sharing import gradient_offsets, slotted
from paceline.files import ARCHIVE
from paceline.job import Job
from paceline.members.roster import Member
from paceline.protocol import messages as m
from paceline.protocol import shard as shards
from paceline.state import sums
from paceline.state.layout import WIDTHS, Piece, lay_out
from paceline.state.radial import Radial
from paceline.state.saved import Saved, Saving
from paceline.state.store import ShardStore
from paceline.state.table_files import save_tables
from paceline.state.tensor_reader import TensorReader
from paceline.wire import Link, Pool

MOST_STATES, STATE_BYTES = 16, 1 << 20
"""An edited piece may come with so many times its size, and so many bytes more, of the optimizer's state."""

FromWorker = m.Push | m.CoClipped | m.Init | m.Edit | m.EditState | m.Pull | m.UseCodec

Sending = list[tuple[Peer, int]]
"""To whom values go, and under which number of what was sent to each."""


@dataclass(frozen=True, slots=True)
class Updating:
    """An update under way: the pieces that are still to come, and who gets each as it is ready."""

    order: m.Update
    pieces: Iterator[tuple[Piece, ...]]
    sending: Sending


class ShardHost:
    """Shard `index` of the model in `setup`, as it is in `cut`, where the run goes on from one. `tell` says something
    to the sequencer; `soon` makes a call in the loop's next turn. Raises OptimizerError when the user's optimizer
    cannot be built here."""

    def __init__(
        self,
        index: int,
        job: Job,
        setup: m.Setup,
        loop: wire.Loop,
        links: Mapping[Member, Link],
        tell: Callable[[m.Message], object],
        soon: Callable[[Callable[[], object]], object],
        folder: Path,
        cut: Cut | None = None,
    ) -> None:
        self._index = index
        self._job = job
        self._spec = setup.spec
        self._loop = loop
        self._links = links
        self._tell = tell
        self._soon = soon
        self._folder = folder
        self._layout = lay_out(setup.spec, setup.shards, setup.piece_bytes)
        self._offsets, _ = gradient_offsets(self._layout)
        self._slots = Slots(slotted(self._layout, index, job.via == "shared"), shared=job.shares_memory)
        updates, decode = job.via == "servers", Coded(parse(job.codec), setup.spec).decode
        combine = Radial(setup.spec).combine if job.merge == "radial" else sums.combine
        archive = TensorReader(folder / ARCHIVE) if setup.has_archive else None
        self._store = loop.away(
            ShardStore, setup.spec, self._layout, index, self._slots.make, updates, decode, combine, archive
        )
        self._differences: Differences | None = None
        if job.codec_down != "none":
            coded = Coded(parse(job.codec_down), setup.spec)
            self._differences = Differences(coded, self._store.memory.flats, self._store.versions)
        if self._slots.problem:
            print(f"warning: parameters travel by socket: {self._slots.problem}", file=sys.stderr, flush=True)
        self._shard = shards.lay_open(self._layout, index)
        self._shard.to_init -= self._store.archived
        if cut is not None:
            loop.away(self._store.restore, saved := Saved(cut.model), cut.manifest.versions)
            if self._differences is not None:
                self._differences.restore(self._store.pieces, setup.spec.tensors, saved)
            self._shard.versions.update(dict(enumerate(cut.manifest.versions)))
        self._rows = RowReaders(self._store)
        self._co_clipped = CoClippedStore()
        self._pool = Pool()
        self._orders: deque[shards.Order] = deque()
        self._updating: Updating | None = None
        self._apply_s = 0.0
        self._busy_from_s: float | None = None

    def summary(self) -> dict[str, Any]:
        """What was done, and the seconds that it took."""
        cpu_s = self._cpu_s() - self._busy_from_s if self._busy_from_s is not None else 0.0
        return {
            "updates": self._shard.versions.total(),
            "apply_s": round(self._apply_s, 6),
            "cpu_s": round(cpu_s, 6),
        }

    def _cpu_s(self) -> float:
        """CPU seconds of this thread, without those in which it only looked for what comes."""
        return time.thread_time() - self._loop.spun_s

    # What workers say -------------------------------------------------------------------------------------------------

    def allocate(self, message: m.Message, nbytes: int) -> memoryview:
        """Room for a payload; only pieces that this shard holds may bring one, of at most the piece's size. Raises
        FrameError for any other."""
        match message:
            case m.Push(piece=index) if self._is_table(index):
                most = nbytes
            case m.Pull(table=table) if 0 <= table < self._layout.tables:
                most = nbytes
            case m.Edit(piece=index) | m.EditState(piece=index):
                most = MOST_STATES * self._piece(index).nbytes + STATE_BYTES
            case m.Push(piece=index) | m.Init(piece=index):
                most = self._piece(index).nbytes
            case m.CoClipped():
                most = m.CHUNK_BYTES
            case _:
                most = -1
        if nbytes > most:
            raise FrameError(f"{type(message).__name__} with a payload of {nbytes} bytes was not expected")
        return self._pool.take(nbytes)

    def take(self, link: Link, message: FromWorker, payload: memoryview) -> None:
        """A worker gives or wants something."""
        peer: Peer = link.peer
        rank = peer.member[1]
        match message:
            case m.Push():
                if message.shared:
                    payload = self._shared(peer, message)
                elif not self._is_table(message.piece):
                    self._piece(message.piece)
                self._act(shards.push(self._shard, rank, peer.incarnation, message), payload)
            case m.Init(piece):
                if piece in self._shard.to_init:  # else it comes a second time, from one that took a lost one's place
                    self._store.set_values(self._piece(piece), payload)
                    self._act(shards.initialised(self._shard, piece))
            case m.Edit(piece, read):
                self._store.load_archived(self._piece(piece))
                if differs := self._store.edits.keep(rank, self._piece(piece), payload, read):
                    peer.revisions.pop(piece, None)  # If the edit is rejected, the worker needs the values back.
                link.send(m.Edited(differs))
            case m.EditState(piece, entries):
                self._store.edits.keep_state(rank, self._piece(piece), entries, payload)
                link.send(m.Edited(True))
            case m.CoClipped():
                self._co_clipped.add(rank, peer.incarnation, message, payload)
            case m.Pull():
                self._rows.ask(link, message, payload)
            case m.UseCodec() if self._job.autotune:
                self._use_codec(peer, message)
                link.send(m.UseCodec(message.codec, {}))

    def _use_codec(self, peer: Peer, message: m.UseCodec) -> None:
        """Compress a worker's traffic from now on. The coordinator gives all workers the same codec."""
        store, peer.uses_codec = self._store, True
        if self._differences is None:
            coded = Coded(parse(message.codec), self._spec)
            store.staged.decode = coded.decode
            self._differences = Differences(coded, store.memory.flats, store.versions)
        for piece in store.pieces if self._updating is None else ():
            if piece.index in message.hashes:
                self._loop.away(self._differences.recognise, piece, message.hashes[piece.index], peer.held)

    def _shared(self, peer: Peer, push: m.Push) -> memoryview:
        """The bytes of a push in the worker's segment."""
        piece = self._piece(push.piece)
        if peer.segment is None or any(not 0 <= i < len(piece.slices) for i in push.present or ()):
            raise FrameError(f"a push of piece {piece.index} from shared memory that is not there")
        nbytes = piece.numel_of(push.present) * WIDTHS[piece.dtype]
        return peer.segment.view(self._offsets[piece.index], nbytes)

    def _is_table(self, piece: int) -> bool:
        return 0 <= piece - len(self._layout.pieces) < self._layout.tables

    def _piece(self, index: int) -> Piece:
        """A piece of this shard. Raises FrameError for any other index."""
        if not 0 <= index < len(self._layout.pieces):
            raise FrameError(f"there is no piece {index}")
        if (piece := self._layout.pieces[index]).shard != self._index:
            raise FrameError(f"piece {index} belongs to server {piece.shard}, not {self._index}")
        return piece

    # What the sequencer orders ----------------------------------------------------------------------------------------

    def obey(self, message: m.Message) -> None:
        """The sequencer says something."""
        self._act(shards.order(self._shard, message))

    def _act(self, actions: list[shards.Action], payload: memoryview | None = None) -> None:
        # A report is only scheduled here. It goes first: if a bad payload raised before it, none would ever follow.
        for action in sorted(actions, key=lambda action: not isinstance(action, shards.Report)):
            match action:
                case shards.Store(key, push):
                    data = payload if payload is not None else b""
                    if self._is_table(push.piece):
                        self._store.stage_rows(key, push.piece - len(self._layout.pieces), data)
                    else:
                        self._store.stage(key, self._piece(push.piece), push.present, data, push.shared, push.coded)
                case shards.Discard(keys):
                    self._co_clipped.drop(keys)
                    for key in keys:
                        self._store.drop(key)
                case shards.Tell(message):
                    self._tell(message)
                case shards.Report():
                    self._soon(self._report)
                case shards.Do(order):
                    self._orders.append(order)
                    if len(self._orders) == 1 and self._updating is None:
                        self._soon(self._work)

    def _report(self) -> None:
        self._tell(shards.report(self._shard))

    def _work(self) -> None:
        """Carry out the next order, of an update the next piece, and come back for more: links get their turns."""
        began_s = time.perf_counter()
        if self._updating is not None:
            self._go_on(self._updating)
        else:
            self._do(self._orders.popleft())
        self._apply_s += time.perf_counter() - began_s
        if self._orders or self._updating is not None:
            self._soon(self._work)

    def _do(self, order: shards.Order) -> None:
        store = self._store
        match order:
            case m.Reduce(version, terms, part):
                self._begin_to_count()
                squared = self._loop.away(store.reduce, terms, part)
                squared += self._loop.away(self._co_clipped.squared_norm, terms)
                self._tell(m.Reduced(version, squared, part))
            case m.Update():
                self._begin_to_count()
                self._co_clipped.drop(key for key, _, _ in order.terms)
                self._begin(order)
            case m.Send(workers, versions, everything, remember):
                pieces = [p for p in store.pieces if p.part in versions and (everything or p.kind != "frozen")]
                sending = self._own(workers)
                for worker in workers if remember else ():
                    for part in versions:
                        store.remember(worker, part)
                for peer, _ in sending if everything else ():
                    peer.held.clear()
                self._send(sending, versions, pieces)
            case m.HoldsInitial(worker, incarnation, held):
                if (link := self._links.get(("worker", worker))) is not None and link.peer.incarnation == incarnation:
                    initial = {piece.index for piece in store.pieces if store.is_initial(piece)}
                    link.peer.revisions = {index: store.memory.revisions[index] for index in held if index in initial}
            case m.Adopt(worker, use):
                self._adopt(worker, use)
            case m.SendState(worker):
                if (link := self._links.get(("worker", worker))) is not None:
                    for piece in [piece for piece in store.pieces if piece.kind == "param"]:
                        entries, payload = store.edits.state(piece)
                        link.send(m.OptimizerState(piece.index, entries), payload)
            case m.Forget(worker):
                store.forget(worker)
                store.edits.adopt(worker, use=False)
            case m.Keep():
                self._loop.away(save_tables, store.tables, self._folder / "tables", self._index)
                self._tell(m.Kept())
            case m.SaveCut(cut, newest):
                saving = self._loop.away(store.save, newest)
                self._tell(m.Copied())
                if self._differences is not None:
                    self._differences.save(store.pieces, saving)
                threading.Thread(target=self._save, args=(cut, saving), name="paceline-cut", daemon=True).start()

    def _adopt(self, worker: int, use: bool) -> None:
        """What a worker's script has set holds, or does not."""
        if self._differences is None:
            self._store.edits.adopt(worker, use)
        else:
            self._differences.adopt(self._store.edits.adopt(worker, use, self._differences.copy))

    def _save(self, cut: int, saving: Saving) -> None:
        """In a thread of its own: write what the shard held."""
        saved = cuts.save(Folder(self._folder), cut, {f"server-{self._index}.safetensors": saving})
        self._soon(lambda: self._tell(saved))

    def _begin_to_count(self) -> None:
        if self._busy_from_s is None:
            self._busy_from_s = self._cpu_s()

    def _begin(self, order: m.Update) -> None:
        """Take what the update is made of; after that, who is let on may write to memory that it has lent."""
        pieces = self._store.update(
            order.terms,
            order.version,
            order.groups,
            order.lr_scale,
            order.grad_scale,
            order.max_value,
            order.table_lrs,
            order.part,
        )
        first = self._loop.away(next, pieces)
        self._updating = Updating(order, pieces, self._own(order.to))
        self._send(self._updating.sending, {order.part: order.version}, first)

    def _go_on(self, updating: Updating) -> None:
        """Update the next pieces; those to whom the new version goes get each piece as it is ready."""
        order, pieces = updating.order, self._loop.away(next, updating.pieces, None)
        if pieces is not None:
            self._send(updating.sending, {order.part: order.version}, pieces)
            return
        for worker in order.to if order.remember else ():
            self._store.remember(worker, order.part)
        self._updating = None
        self._rows.answer()

    def _own(self, workers: Sequence[int]) -> Sending:
        """Let workers write to what they have lent, and count what is sent to each."""
        sending = []
        for worker in workers:
            self._store.own(worker)
            if (link := self._links.get(("worker", worker))) is not None:
                link.peer.sent += 1
                sending.append((link.peer, link.peer.sent))
        return sending

    def _send(self, sending: Sending, versions: Mapping[int, int], pieces: Sequence[Piece]) -> None:
        for peer, number in sending:
            differences = self._differences if peer.uses_codec or not self._job.autotune else None
            peer.send_values(self._index, self._slots, self._store, versions, number, pieces, differences)
