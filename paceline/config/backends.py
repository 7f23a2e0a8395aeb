"""Declare the aggregation backends. `paceline.workers` implements those that `via` selects under their kinds."""

import dataclasses
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, get_args, get_type_hints

from paceline.config import server_placement
from paceline.errors import JobError, nearest
from paceline.links.collectives import gossip_graphs
from paceline.policies import ASP

Complete = Literal["staged", "summed", "applied", "mixed", "reported"]

AMONG_WORKERS: tuple[Complete, ...] = ("summed", "mixed", "reported")
"""Backends in which no server holds weights."""

WHOLE_TENSORS = 1 << 40
"""A chunk size that never splits a tensor."""


@dataclass(frozen=True)
class Via:
    """The declaration of a backend. Subclass it, and add the class to `KINDS`.

    `complete` tells the coordinator when a contribution counts: once it is "staged" on all servers, "summed" by an
    all-reduce, "applied" to a shared model, "mixed" into the neighbours' models, or "reported" by the only worker.
    """

    kind: ClassVar[str]
    complete: ClassVar[Complete]
    acts_as_one_process: ClassVar[bool] = False
    """Whether the script sees whole batches and no other worker, so that it has nothing to count or to gather."""
    uses_tunnel: ClassVar[bool] = False
    """Whether a joined worker reaches the coordinator through links that reconnect and detect a loss for it."""
    saves_stages: ClassVar[bool] = False
    """Whether each machine saves its part of a checkpoint on its own disk, and fetches it from there."""

    def settle(self, job: Any) -> dict[str, Any]:
        """Return the settings that this backend overrides. Raises JobError for those it cannot work with.

        The built-in backends list theirs in `combinations.EXCLUSIONS` instead.
        """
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
        return {"servers": server_placement.Servers(1)}


@dataclass(frozen=True)
class Gossip(Via):
    """Each worker averages its model with its neighbours in a named graph, or in edges: "0-1,1-2", one way "0>1"."""

    graph: str = "ring"
    named_choices: ClassVar[tuple[str, ...]] = tuple(gossip_graphs.NAMED)
    kind: ClassVar[str] = "gossip"
    complete: ClassVar[Complete] = "mixed"

    def settle(self, job: Any) -> dict[str, Any]:
        if not (graph := gossip_graphs.parse(self.graph)).name:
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


@dataclass(frozen=True)
class Machines(Via):
    """The machines of the run's only worker step the optimizer, and their leader reports each step.

    The key `machines` selects it, so it is no value of `via`. `machines/exchange/step_reports.py` implements it. With
    local steps, or with an optimizer that only a server can step, the updates still go through the job's `via`.
    """

    kind: ClassVar[str] = "machines"
    complete: ClassVar[Complete] = "reported"
    acts_as_one_process: ClassVar[bool] = True
    uses_tunnel: ClassVar[bool] = True
    saves_stages: ClassVar[bool] = True


KINDS: dict[str, type[Via]] = {cls.kind: cls for cls in (Servers, Shared, AllReduce, Gossip)}


def parse(text: str) -> Via:
    """Parse `kind` or `kind:setting`. Raises JobError.

    >>> parse("shared")
    Shared()
    """
    kind, _, setting = text.partition(":")
    if kind == "ddp":
        fix = "did you mean 'allreduce'? A program that is written for torchrun needs `paceline run --ddp`"
        raise JobError(f"via = {text!r} is not known", fix)
    if kind not in KINDS:
        raise JobError(f"via = {text!r} is not known", nearest(kind, list(KINDS)))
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
