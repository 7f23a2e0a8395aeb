"""How training begins: what all workers must have alike, and the rounds, data and meeting that follow from it. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from paceline.errors import DataError, ModelError
from paceline.policies import ASP
from paceline.policies.core import Policy
from paceline.protocol import epochs
from paceline.protocol import messages as m
from paceline.protocol.cuts import Manifest
from paceline.protocol.in_gossip import InGossip
from paceline.protocol.in_group import InGroup
from paceline.protocol.meeting import Meeting
from paceline.protocol.on_shards import InPlace, OnShards
from paceline.protocol.rounds import Rounds
from paceline.protocol.training import Training
from paceline.state.layout import Layout
from paceline.state.spec import ModelSpec, difference
from paceline.via import Complete


def check_alike(registered: Mapping[int, m.Register], rank: int, message: m.Register) -> None:
    """Raise ModelError or DataError where a worker brings another model or other data than those that are here."""
    if not registered:
        return
    first = min(registered)
    if (unlike := difference(registered[first].spec, message.spec)) is not None:
        raise ModelError(
            f"worker {rank}'s model is not worker {first}'s: {unlike}",
            "build the same model and optimizer on every worker",
        )
    if (registered[first].address == m.RELAYED) != (message.address == m.RELAYED):
        what = f"only one of workers {first} and {rank} lets the servers run its optimizer"
        raise ModelError(what, "set rebuild_on_servers alike on every worker")
    ours, theirs = registered[first].data, message.data
    if (ours.examples, ours.drop_last) != (theirs.examples, theirs.drop_last):
        raise DataError(
            f"worker {rank}'s loader has {theirs.examples} examples and drop_last={theirs.drop_last}, worker "
            f"{first}'s has {ours.examples} and drop_last={ours.drop_last}",
            "give every worker the same dataset and drop_last, or data of its own with shard=False",
        )


def check_resumed(cut: Manifest, register: m.Register) -> None:
    """Raise ModelError or DataError where a run cannot go on from a cut with this model and data. Hyperparameters may
    be others."""
    if (unlike := difference(_structure(cut.spec), _structure(register.spec))) is not None:
        raise ModelError(
            f"the model is not the one that the run was saved with: {unlike}",
            "resume with the same model and optimizer; or begin a new run, and load what fits of the old one's weights",
        )
    if bool(cut.data.examples) != bool(register.data.examples):
        raise DataError(
            "the run was saved with another kind of loader", "resume with the same loader, and the same shard=..."
        )


def _structure(spec: ModelSpec) -> ModelSpec:
    """A model's spec without hyperparameters, and without whose updates buffers go with, which is the exchange's."""
    optimizers = (msgspec.structs.replace(rule, groups=({},) * len(rule.groups)) for rule in spec.optimizers)
    buffers = (msgspec.structs.replace(buffer, part=0) for buffer in spec.buffers)
    return msgspec.structs.replace(spec, optimizers=tuple(optimizers), buffers=tuple(buffers))


def begin(
    registered: Mapping[int, m.Register], policy: Policy, fixed: bool, complete: Complete, layout: Layout | None
) -> Training:
    """Training by workers that have registered. `layout`: of the model on shards, None where there are none."""
    first = registered[min(registered)]
    policy = ASP() if complete == "mixed" else policy  # each step is an update of its own: who waits does so by itself
    batches = [register.data.batch for register in registered.values()]
    return Training(
        [Rounds(part, policy) for part in range(len(first.spec.optimizers))],
        epochs.begin(first.data, batches, fixed, policy.is_even(len(registered))),
        _meeting(complete, layout, len(first.spec.optimizers), policy.needs_read),
    )


def _meeting(complete: Complete, layout: Layout | None, parts: int, remember: bool) -> Meeting:
    if layout is None:
        return InGossip() if complete == "mixed" else InGroup()
    holders = [
        layout.shards if part in layout.table_parts else len({piece.shard for piece in layout.of_part(part)})
        for part in range(parts)
    ]
    return (InPlace if complete == "applied" else OnShards)(layout.shards, holders, remember)
