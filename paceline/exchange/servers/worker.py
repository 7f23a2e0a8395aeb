"""`via = "servers"`, a worker's side: gradients go to the shards that hold the pieces, which update them and send the
new values back."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from paceline import wire
from paceline.client.client import Client
from paceline.client.probe import measure_link
from paceline.codecs import parse
from paceline.codecs.core import BLOCK
from paceline.exchange.allreduce.relayed import ServerLinks
from paceline.exchange.allreduce.worker import AllReduce
from paceline.exchange.archive import Archive
from paceline.exchange.core import Contribution, Exchange, OptimizerHome, check_finite
from paceline.exchange.servers.co_clipped import send_co_clipped
from paceline.exchange.servers.coded import Coded
from paceline.exchange.servers.constants import Constants
from paceline.exchange.servers.difference import Held
from paceline.exchange.servers.edits import Edits
from paceline.exchange.servers.entry import upload
from paceline.exchange.servers.optimizer_placement import runs_on_workers
from paceline.exchange.servers.optimizer_state import OptimizerState
from paceline.exchange.servers.pull import Puller
from paceline.exchange.servers.push import Pusher
from paceline.exchange.servers.sharing import Sharing, share
from paceline.exchange.servers.staged_push import StagedPusher
from paceline.exchange.servers.tables import RemoteTables
from paceline.exchange.servers.values import Values
from paceline.exchange.servers.worth import worth
from paceline.job import Job
from paceline.nn.embedding import find_embeddings
from paceline.protocol import messages as m
from paceline.protocol.contributor import Do, Lapsed, blocking
from paceline.protocol.with_shards import Arrived, Digest, Meanwhile, Receive, Upload, WithShards
from paceline.protocol.with_shards import Edits as FindEdits
from paceline.state.describe import describe, hyperparameters, part_around
from paceline.state.layout import lay_out
from paceline.state.staged_replica import StagedReplica, replica_of
from paceline.state.staging import can_leave_early
from paceline.watch.meter import Meter
from paceline.watch.records import NOTICE, notice

ROUGH = (
    f"{NOTICE}the codec leaves much of each gradient for later, which misleads optimizers that divide by their size. "
    'With outer = "sgd:1.0" each worker\'s optimizer steps first, and the codec comes after it'
)


class Servers(Exchange):
    """The `Exchange` of a worker with parameter servers."""

    optimizer_home: OptimizerHome = "servers"

    def __init__(self, job: Job, client: Client, meter: Meter) -> None:
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._sharing: Sharing | None = None
        self._is_ready = False
        self._delta_codec = "none"

    @property
    def version(self) -> int:
        return sum(self._arrived.versions)

    # Taking part ------------------------------------------------------------------------------------------------------

    def for_optimizers(self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> Exchange:
        job, client = self._job, self._client
        if runs_on_workers(job, model, optimizers, client.rank):
            return AllReduce(job, client, self._meter, lambda device: ServerLinks(client, job.shards, device))
        return self

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        data: m.DataSpec,
        foresee: Callable[[], float],
    ) -> m.Go:
        job, client, embeddings = self._job, self._client, find_embeddings(model)
        spec = describe(model, optimizers)
        if job.merge == "radial":  # for which a tensor must be whole on its server
            whole = tuple(msgspec.structs.replace(optimizer, elementwise=False) for optimizer in spec.optimizers)
            spec = msgspec.structs.replace(spec, optimizers=whole)
        tables = tuple(
            msgspec.structs.replace(module.spec, name=name, part=part_around(model, module, spec))
            for name, module in embeddings.items()
        )
        block = BLOCK if job.autotune else max(parse(codec).block for codec in (job.codec, job.codec_down))
        self.spec = spec = msgspec.structs.replace(spec, tables=tables, block=block)
        layout = lay_out(spec, job.shards, job.piece_bytes)
        self._optimizers = optimizers
        self.steps = [0] * len(optimizers)
        alone = (job.places == 1 or job.when.in_step) and job.codec_down == "none"
        self._replica = replica = replica_of(model, layout, spec, remember=not alone)
        self._arrived = arrived = Arrived(layout, len(optimizers))
        held = None if job.codec_down == "none" else Held(Coded(parse(job.codec_down), spec))
        self._archive, self._constants = Archive(client, replica), Constants()
        self._values = values = Values(client, self._arrived, replica, self._constants, held)
        self._sharing, self._shared = client.persist(lambda: share(job, layout, client))
        early = job.overlap != "none" and job.accumulate == 1 and can_leave_early(replica.device)
        coded = None if job.codec == "none" else Coded(parse(job.codec), spec)
        if parse(job.codec).rough and client.rank == 0 and not all(isinstance(o, torch.optim.SGD) for o in optimizers):
            notice(ROUGH)
        push: type[Pusher] = StagedPusher if isinstance(replica, StagedReplica) else Pusher
        self._pusher = push(replica, client, self.steps, self._sharing, self._shared, early, coded, self._constants)
        link = client.persist(lambda: measure_link(job, client)) if job.autotune or job.codec == "auto" else None
        self._talks = WithShards(client.place, lambda: self._registration(data, link), self._arrived)
        self._puller = Puller(replica, client, self._talks, values, self._sharing, self._meter)
        self._state = OptimizerState(optimizers, replica, client)
        self._edits = Edits(replica, self._state, client, self._constants)
        modules = list(embeddings.values())
        self._tables = RemoteTables(modules, tables, layout.shards, client, arrived.versions, len(layout.pieces))
        self._is_ready = True
        go = client.hold(self._talks.join(), self._do)
        if job.codec == "auto":
            self._choose(sum(piece.nbytes for piece in layout.pieces if piece.kind == "param"), link)
        if job.overlap == "full":
            self._puller.hook(model)
        return go

    def _choose(self, nbytes: int, link: m.LinkSpeed | None) -> None:
        """With codec "auto", compress gradients of this size only if the link is slow enough."""
        if link is not None:
            pays, why = worth(nbytes, nbytes / link.bytes_per_s)
        else:
            pays, why = False, f"worker and servers share {'a host' if self._sharing is None else 'memory'}"
        if not pays:
            self._pusher.send_plain()
        if self._client.rank == 0:
            notice(f"{NOTICE}gradients travel {'in 8 bits a number' if pays else 'as they are'}: {why}")

    def _registration(self, data: m.DataSpec, link: m.LinkSpeed | None) -> m.Register:
        self._constants.reset(self._replica)
        return self._archive.with_digests(m.Register(self.spec, data, host=wire.host(), link=link))

    def come_back(self) -> m.Go | None:
        if self._sharing is not None:
            self._sharing.offer(self._client)
        if not self._is_ready:
            return None
        for part in range(len(self.steps)):
            self._pusher.forget(part)
        self._tables.forget_asked()
        self._state.forget()
        self._announce_codec({})
        return self._client.hold(self._talks.come_back(), self._do)

    def take_last(self, versions: Sequence[int]) -> None:
        self._client.hold(self._talks.take_last(versions), self._do)

    def _do(self, do: Do) -> Any:
        """What the conversations want to be done with the model."""
        match do:
            case Upload(indices):
                upload(self._client, self._replica, indices)
            case Receive(pieces):
                self._puller.receive(pieces)
            case Digest():
                return self._replica.digest()
            case FindEdits():
                return self._edits.hand_in(buffers=True)
            case Meanwhile():
                self._meter.sent()
                self._replica.check_identity()
        return None

    # Switching to local steps (`preset = "auto"`) ---------------------------------------------------------------------

    def allow_early_push(self, is_allowed: bool) -> None:
        """Set whether gradients may be sent while the backward pass still runs."""
        self._pusher.is_paused = not is_allowed

    def exchange_deltas(self, anchor: nn.Module, outers: Sequence[torch.optim.Optimizer], codec: str) -> None:
        """Replace the script's model by `anchor`, which holds the same weights, and its optimizers by `outers`. Both
        directions are compressed with `codec` from now on. No exchange may be in flight."""
        client, layout = self._client, self._replica.layout
        coded = None if codec == "none" else Coded(parse(codec), self.spec)
        held = None if coded is None else Held(coded)
        self._replica = replica = replica_of(anchor, layout, self.spec, remember=held is not None)
        replica.keep([piece for piece in layout.pieces if piece.kind != "frozen"])
        self._optimizers, self._delta_codec = outers, codec
        self._values.redirect(replica, held)
        self._archive = Archive(client, replica)
        replica.digests()  # lets the anchor recognise frozen weights that are rewritten with the same values
        self._pusher = Pusher(replica, client, self.steps, self._sharing, self._shared, False, coded, self._constants)
        self._puller = Puller(replica, client, self._talks, self._values, self._sharing, self._meter)
        self._state = OptimizerState(outers, replica, client)
        self._edits = Edits(replica, self._state, client, self._constants)
        if held is not None:
            hashes = {p.index: held.start_from(p, replica.values(p)) for p in layout.pieces if held.covers(p)}
            with contextlib.suppress(Lapsed):  # rejoining announces it again
                self._announce_codec(hashes)

    def _announce_codec(self, hashes: dict[int, str]) -> None:
        servers = range(self._job.shards if self._delta_codec != "none" else 0)
        for server in servers:
            self._client.tell_server(server, m.UseCodec(self._delta_codec, hashes))
        for _ in servers:
            self._client.wait_for(m.UseCodec)

    def has_arrived(self, part: int) -> bool:
        """Whether the weights that answer the last `offer` are here, so that `collect` will not wait for them.

        An answer that stops training does not count, because all workers must read it at the same step.
        """
        return self._client.place.is_released and self._arrived.has_next(part)

    # A step -----------------------------------------------------------------------------------------------------------

    def wait(self) -> None:
        self._puller.finish()

    def contribute(self, contribution: Contribution) -> m.Go:
        self.offer(contribution)
        return self.collect(contribution.part)

    def offer(self, contribution: Contribution) -> None:
        self._client.hold(self._talks.offer(lambda: blocking(lambda: self._push(contribution))), self._do)

    def stand(self, part: int) -> None:
        self._client.tell(m.Awaited(part, self._arrived.versions[part]))

    def collect(self, part: int) -> m.Go:
        go = self._client.hold(self._talks.collect(part), self._do)
        self._meter.let_on()
        if not go.discarded:
            self._pusher.used(part)
        self._pusher.forget(part)
        self._puller.begin()
        return go

    def _push(self, contribution: Contribution) -> m.Announce:
        """Send what has not left yet of the gradient, and what the script has changed in the model."""
        part, weight, gradients = contribution.part, contribution.weight, contribution.gradients
        pusher, step, bad = self._pusher, self.steps[part], None
        if weight > 0:
            if not pusher.finish(part, gradients):
                bad = self._replica.finite(gradients, part)
            frames, bad_table = self._tables.frames(part, step, contribution.rows)
            self._client.tell_shards(frames)
            bad = bad or bad_table
        check_finite(self._job, self._client.rank, step, bad)
        pushed = weight > 0 and bad is None
        if pushed:
            send_co_clipped(self._client, part, step, contribution.co_clipped)
        return m.Announce(
            step=step,
            version=self._arrived.versions[part],
            weight=weight,
            grants=contribution.grants,
            groups=hyperparameters(self._optimizers[part]),
            part=part,
            max_norm=contribution.max_norm,
            max_value=contribution.max_value,
            pushed=pushed,
            redone=pusher.redone(part) if pushed else {},
            table_lrs=self._tables.lrs,
            changed=self._edits.hand_in(),
            total=pusher.total(part) if pushed else 0.0,
            given=contribution.given,
        )

    def close(self) -> None:
        """The client ends all links."""

    def drop(self, part: int) -> None:
        self._pusher.forget(part)

    def settle(self) -> None:
        self._client.hold(self._talks.settle(), self._do)

    def refresh(self, now: m.Now | None = None) -> None:
        self._client.hold(self._talks.refresh(now), self._do)

    def go_on_from(self, model: Sequence[Path]) -> None:
        """The shards have it."""

    def catch_up(self) -> None:
        self.refresh()

    def save(self) -> tuple[None, float]:
        self.settle()
        return None, 0.0

    def own(self) -> dict[str, Any]:
        is_coded = self._job.codec != "none" or self._delta_codec != "none"
        return {"codec": self._pusher} if self._is_ready and is_coded else {}

    def state(self, part: int) -> defaultdict[Tensor, Any]:
        return self._state.look(part)
