"""Check that a registering worker's model and data match the other workers and the resumed checkpoint."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from paceline.errors import DataError, ModelError
from paceline.model.spec import ModelSpec, difference
from paceline.protocol import messages as m
from paceline.protocol.manifest import Manifest


def check_same_model_and_data(registered: Mapping[int, m.Register], rank: int, message: m.Register) -> None:
    """Raise ModelError or DataError if a worker differs from the lowest registered rank."""
    if not registered:
        return
    first = min(registered)
    if (mismatch := difference(registered[first].spec, message.spec)) is not None:
        raise ModelError(
            f"worker {rank}'s model differs from worker {first}'s: {mismatch}",
            "build the same model and optimizer on every worker",
        )
    if (registered[first].address == m.RELAYED) != (message.address == m.RELAYED):
        what = f"only one of workers {first} and {rank} lets the servers run its optimizer"
        raise ModelError(what, "give rebuild_on_servers the same value on every worker")
    if registered[first].split != message.split:
        raise ModelError(
            f"all-reduce needs equally split workers, but worker {rank} has parallel = {message.split or 'none'} and "
            f"worker {first} has {registered[first].split or 'none'}",
            'give all workers the same `parallel`, or use via = "servers"',
        )
    ours, theirs = registered[first].data, message.data
    if (ours.examples, ours.drop_last) != (theirs.examples, theirs.drop_last):
        raise DataError(
            f"worker {rank}'s loader has {theirs.examples} examples and drop_last={theirs.drop_last}, worker "
            f"{first}'s has {ours.examples} and drop_last={ours.drop_last}",
            "give every worker the same dataset and drop_last, or pass shard=False if each worker has its own data",
        )


def check_resumed(manifest: Manifest, register: m.Register) -> None:
    """Raise ModelError or DataError if a worker does not fit the checkpoint. Hyperparameters may differ."""
    if (mismatch := difference(_structure(manifest.spec), _structure(register.spec))) is not None:
        raise ModelError(
            f"the model is not the one that the run was saved with: {mismatch}",
            "resume with the same model and optimizer; or start a new run and load the matching exported weights",
        )
    if bool(manifest.data.examples) != bool(register.data.examples):
        raise DataError(
            "the run was saved with another kind of loader", "resume with the same loader, and the same shard=..."
        )


def _structure(spec: ModelSpec) -> ModelSpec:
    """Strip the hyperparameters, and the buffers' optimizer groups, which depend on the backend."""
    optimizers = (msgspec.structs.replace(rule, groups=({},) * len(rule.groups)) for rule in spec.optimizers)
    buffers = (msgspec.structs.replace(buffer, part=0) for buffer in spec.buffers)
    return msgspec.structs.replace(spec, optimizers=tuple(optimizers), buffers=tuple(buffers))
