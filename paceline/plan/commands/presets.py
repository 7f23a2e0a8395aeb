"""The `presets` command: list named algorithms with their settings and traffic."""

import contextlib
import json
import sys
from collections.abc import Sequence
from statistics import fmean
from types import SimpleNamespace
from typing import Annotated, Any, NoReturn

import torch
from cyclopts import Parameter
from rich.table import Table
from torch import nn

from paceline import job as jobs
from paceline.codecs import Codec
from paceline.codecs import parse as parse_codec
from paceline.config.backends import AllReduce, Gossip, Shared
from paceline.config.presets import PRESETS, flags
from paceline.costs import collectives, gossip
from paceline.costs.units import Bytes, Count
from paceline.errors import JobError, ScriptError, TrainError
from paceline.job import Job
from paceline.launching.script.loading import load, parse
from paceline.links.collectives.gossip_graphs import degree
from paceline.links.collectives.gossip_graphs import parse as parse_graph
from paceline.model.tensor_bytes import dtype_name
from paceline.plan.cli_support import Json, plain_console
from paceline.plan.measure.model_step import build
from paceline.policies import BSP

STEPS = 1000
"""The number of steps over which a varying sync interval is averaged."""


def presets(
    model: str = "",
    /,
    *,
    workers: Annotated[int, Parameter(help="Number of workers.")] = 4,
    json_: Json = False,
) -> int:
    """List the algorithms for `--preset NAME`. With MODEL, also show the mean bytes that a worker sends per step.

    MODEL is a train function (script.py:train), which runs until it calls `prepare`, or a function that builds a model,
    as for `paceline describe`.
    """
    tensors = [p for one in models_of(model) for p in one.parameters() if p.requires_grad] if model else []
    rows = []
    for name, preset in PRESETS.items():
        job = jobs.job(preset=name, workers=workers)
        row: dict[str, Any] = {
            "preset": name,
            "settings": flags(name, workers),
            "paper": preset.paper,
            "does": preset.does,
        }
        rows.append(row | ({"sent_bytes": round(sent_bytes(job, tensors))} if tensors else {}))
    if json_:
        print(json.dumps(rows, indent=2))
        return 0
    table = Table("preset", "settings", "paper", *(["sent per step"] if tensors else []), "what it does")
    table.box = None
    table.pad_edge = False
    for row in rows:
        cells = [str(Bytes(row["sent_bytes"]))] if tensors else []
        table.add_row(row["preset"], row["settings"], row["paper"], *cells, row["does"])
    plain_console(160).print(table)
    return 0


def sent_bytes(job: Job, tensors: Sequence[torch.Tensor]) -> float:
    """Return the mean bytes that a worker sends per step, excluding headers and server replies."""
    whole = Bytes(sum(tensor.nbytes for tensor in tensors))
    match job.exchange:
        case Shared():
            once = 0.0
        case AllReduce():
            once = float(collectives.sent(whole, Count(job.workers)))
        case Gossip():
            once = float(gossip.sent(whole, Count(neighbours_of(job))))
        case _:
            once = sum(_coded(parse_codec(job.codec), tensor) for tensor in tensors)
    return once * fmean(1 / job.interval.at(step, STEPS) for step in range(STEPS))


def neighbours_of(job: Job) -> int:
    """Count the peers that a worker sends to per step. Asynchronous gossip sends one request and one reply."""
    assert isinstance(job.exchange, Gossip)
    return degree(parse_graph(job.exchange.graph), job.workers) if job.when == BSP() else 2


def _coded(codec: Codec, tensor: torch.Tensor) -> int:
    form = codec.form(tuple(tensor.shape), dtype_name(tensor.dtype), tensor.numel())
    return tensor.nbytes if form is None else codec.nbytes(form)


class _Prepared(BaseException):
    """Stops the script at `prepare` and carries that call's arguments."""

    def __init__(self, things: tuple[Any, ...]) -> None:
        self.things = things


def models_of(target: str) -> list[nn.Module]:
    """The models that a train function prepares, or that a function builds. Raises ScriptError and TrainError."""
    try:
        train = load(parse(target))
    except ScriptError:
        return [build(target).model]

    def prepare(*things: Any, **_: Any) -> NoReturn:
        raise _Prepared(things)

    job = Job(script=target)
    worker: Any = SimpleNamespace(
        rank=0, local_rank=0, world=job.workers, seed=0, args={}, job=job, device=torch.device("cpu"), prepare=prepare
    )
    try:
        with contextlib.redirect_stdout(sys.stderr):
            train(worker)
    except _Prepared as found:
        return [thing for thing in found.things if isinstance(thing, nn.Module)]
    except Exception as error:
        raise TrainError(f"{target} raised {type(error).__name__}: {error}", "fix the script") from error
    raise JobError(f"{target} has not called worker.prepare", "give a function that does, or one that builds a model")
