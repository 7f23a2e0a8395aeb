"""Declare the aggregation backends that `via` selects. `paceline.exchange` implements each under its kind."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, get_args, get_type_hints

from paceline.comm.collectives import gossip_graphs
from paceline.config import server_placement
from paceline.errors import JobError, nearest
from paceline.policies import ASP, BSP

Complete = Literal["staged", "summed", "applied", "mixed"]

AMONG_WORKERS: tuple[Complete, ...] = ("summed", "mixed")
"""Backends in which no server holds weights."""

WHOLE_TENSORS = 1 << 40
"""A chunk size that never splits a tensor."""


@dataclass(frozen=True)
class Via:
    """The declaration of a backend. Subclass it, and add the class to `KINDS`.

    `complete` tells the coordinator when a contribution counts: once it is "staged" on all servers, "summed" by an
    all-reduce, "applied" to a shared model, or "mixed" into the neighbours' models.
    """

    kind: ClassVar[str]
    complete: ClassVar[Complete]

    def settle(self, job: Any) -> dict[str, Any]:
        """Return the settings that this backend overrides. Raises JobError for those it cannot work with."""
        return {}


@dataclass(frozen=True)
class Servers(Via):
    """Parameter servers average the gradients, run the optimizer and send the weights back."""

    kind: ClassVar[str] = "servers"
    complete: ClassVar[Complete] = "staged"


@dataclass(frozen=True)
class Shared(Via):
    """All workers of this host update one model without locks (Hogwild)."""

    kind: ClassVar[str] = "shared"
    complete: ClassVar[Complete] = "applied"

    def settle(self, job: Any) -> dict[str, Any]:
        if job.uses_local_steps:
            what = f'via = "shared" with every = {job.every!r}: all workers update one model at each step'
            raise JobError(what, 'leave `every` out, or use via = "servers"')
        if job.overlap == "full" or job.piece_bytes not in (type(job).piece_bytes, WHOLE_TENSORS):
            what = f'via = "shared" with overlap = "{job.overlap}", piece_bytes = {job.piece_bytes}'
            raise JobError(what, "this backend sends no tensors: leave both out")
        if not isinstance(job.when, ASP | BSP):
            what = f'via = "shared" with when = "{job.when.kind}": shared-memory workers are always asynchronous'
            raise JobError(what, 'leave `when` out, or use via = "servers"')
        if job.link in ("tcp", "unix") or job.servers.hosts:
            what = f'via = "shared" with link = "{job.link}"'
            raise JobError(what, 'the workers share memory: leave link at "auto"')
        if job.shards > 1:
            what = f'via = "shared" with {job.shards} servers'
            raise JobError(what, "one process holds the shared model: servers = 1")
        if job.link_bits_per_s:
            raise JobError("link_bits_per_s with shared memory", 'there is nothing to slow down: set link = "tcp"')
        if job.replicas:
            what = 'via = "shared" with replicas = 1: its steps cannot wait for replication'
            raise JobError(what, 'set save_every, or use via = "servers"')
        return {"when": ASP(), "piece_bytes": WHOLE_TENSORS}


@dataclass(frozen=True)
class AllReduce(Via):
    """Workers average gradients among themselves, and each runs the optimizer. One server remains as the coordinator.

    `over` selects paceline's own links, or torch.distributed (NCCL on GPUs, else Gloo). "auto" uses links on the CPU.
    """

    over: Literal["auto", "links", "torch"] = "auto"
    kind: ClassVar[str] = "allreduce"
    complete: ClassVar[Complete] = "summed"

    def settle(self, job: Any) -> dict[str, Any]:
        if not isinstance(job.when, BSP):
            what = f'via = "allreduce" with when = "{job.when.kind}": all-reduce is always synchronous'
            raise JobError(what, 'leave `when` out, or use via = "servers"')
        if job.overlap == "full":
            what = 'via = "allreduce" with overlap = "full": each worker updates its whole model before the next step'
            raise JobError(what, 'set overlap = "push": gradients leave while backward still runs')
        if job.parts > 1 and (job.is_open or job.when_lost == "restart"):
            what = f'via = "allreduce" with parts = {job.parts} cannot admit new or restarted workers'
            raise JobError(what, 'leave parts out, or use via = "servers"')
        if self.over == "torch" and job.tls == "on":
            what = 'via = "allreduce:torch" with tls = "on": torch.distributed encrypts nothing'
            raise JobError(what, 'use via = "allreduce:links", or tls = "auto" on a network that you trust')
        if job.link_bits_per_s:
            raise JobError("link_bits_per_s with all-reduce, whose links cannot be throttled", 'use via = "servers"')
        return {"servers": server_placement.Servers(1)}


@dataclass(frozen=True)
class Gossip(Via):
    """Each worker averages its model with its neighbours in a named graph, or in edges: "0-1,1-2", one way "0>1"."""

    graph: str = "ring"
    named_choices: ClassVar[tuple[str, ...]] = tuple(gossip_graphs.NAMED)
    kind: ClassVar[str] = "gossip"
    complete: ClassVar[Complete] = "mixed"

    def settle(self, job: Any) -> dict[str, Any]:
        graph, what = gossip_graphs.parse(self.graph), f'via = "{job.via}"'
        if job.when not in (BSP(), ASP()):
            fix = 'set when = "bsp" (a worker waits for its neighbours) or "asp" (it never waits)'
            raise JobError(f'{what} with when = "{job.when.kind}"', fix)
        if job.overlap == "full":
            raise JobError(
                f'{what} with overlap = "full": gossip downloads no weights layer by layer', "leave overlap out"
            )
        if any(job.saves):
            fix = 'use via = "allreduce" or "servers"; the final weights are saved in any case'
            raise JobError(f"{what} with save_every or replicas: gossip has no common model to checkpoint", fix)
        if job.parts > 1:
            raise JobError(f"{what} with parts = {job.parts}", "gossip averages whole models: leave parts out")
        if job.link_bits_per_s:
            raise JobError("link_bits_per_s with gossip, whose links cannot be throttled", 'use via = "servers"')
        if not graph.name:
            self._check_edges(graph, job)
        return {"servers": server_placement.Servers(1)}

    def _check_edges(self, graph: gossip_graphs.Graph, job: Any) -> None:
        what = f'via = "{job.via}"'
        if job.max_workers > job.workers:
            raise JobError(f"{what} with a changing number of workers", f"use one of {', '.join(gossip_graphs.NAMED)}")
        if outside := sorted({rank for edge in graph.edges for rank in edge} - set(range(job.workers))):
            raise JobError(f"{what} names worker {outside[0]}", f"workers are 0 to {job.workers - 1}")
        if not gossip_graphs.is_connected(graph.edges, range(job.workers)):
            fix = "add edges until every worker can reach every other"
            raise JobError(f"{what}: the graph does not connect all {job.workers} workers", fix)
        if graph.is_one_way and job.when == ASP():
            raise JobError(
                f'{what} with when = "asp": asynchronous gossip needs undirected edges', 'write edges as "0-1"'
            )


KINDS: dict[str, type[Via]] = {cls.kind: cls for cls in (Servers, Shared, AllReduce, Gossip)}


def parse(text: str) -> Via:
    """Parse `kind` or `kind:setting`. Raises JobError.

    >>> parse("shared")
    Shared()
    """
    kind, _, setting = text.partition(":")
    if kind not in KINDS:
        raise JobError(f"via = {text!r}", nearest(kind, list(KINDS)))
    cls = KINDS[kind]
    fields = dataclasses.fields(cls)
    if not setting:
        return cls()
    if not fields:
        raise JobError(f"via = {text!r}", f'{kind} has no settings: via = "{kind}"')
    choices = list(get_args(get_type_hints(cls)[fields[0].name]))
    if choices and setting not in choices:
        raise JobError(f"via = {text!r}", f"{fields[0].name}: {nearest(setting, choices)}")
    return cls(**{fields[0].name: setting})
