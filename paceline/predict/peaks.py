"""The peak resident memory of a worker and of a server process."""

from __future__ import annotations

from collections.abc import Iterable

from paceline.costs.hardware import Profile, Serving
from paceline.job import Job
from paceline.policies import BSP
from paceline.predict.axes import link_of
from paceline.state.layout import LEAST_BYTES, Layout, Piece, lay_out
from paceline.state.spec import ModelSpec, OptimizerSpec

STATES = {"sgd": 0, "adagrad": 1, "rmsprop": 1, "adam": 2, "adamw": 2, "nadam": 2, "radam": 2}
"""Tensors of the parameters' size that an optimizer keeps; SGD one with momentum."""


MARGIN = {"worker": 0.05, "server": 0.02}
"""What a process takes above the sum of its parts: an allocator's holes, and what parts need for a moment."""

COMING = 3
"""Pieces of initial values that come in at once where all later ones are in shared memory."""


def peaks(job: Job, profile: Profile, spec: ModelSpec, activations_bytes: int = 0) -> tuple[int, int]:
    """Bytes of the largest worker and of the largest server process at their peak, memory that they map of each other
    included; a colocated server has no process, and counts with its worker. (0, 0) where the profile does not say what
    a process takes before there is a model.

    A worker: parameters and gradients; of pieces that leave while backward runs, of those in shared memory, and of
    those that join several tensors a copy to send; of the latter also one to receive, of those in shared memory the
    server's, which it maps. What is saved at the end takes the place of the gradients. A server: values, optimizer
    state, the sum of a piece, the contributions that it holds at once, all workers' at most, and, where workers go on
    one by one, another version that is still being sent. `MARGIN` comes on top.
    """
    if profile.serving is None or not profile.serving.worker_bytes:
        return 0, 0
    layout = lay_out(spec, job.shards, job.piece_bytes)
    moving = [piece for piece in layout.pieces if piece.kind != "frozen"]
    moving_bytes = sum(piece.nbytes for piece in moving)
    whole_bytes = sum(piece.nbytes for piece in layout.pieces)
    if job.exchange.complete == "summed":
        return _among_workers(profile.serving, spec, layout, activations_bytes)
    shared = link_of(job) == "shm"
    early = job.overlap != "none" and job.accumulate == 1
    joined_bytes = sum(piece.nbytes for piece in moving if len(piece.slices) > 1)
    sent_bytes = moving_bytes if shared or early else joined_bytes
    received_bytes = moving_bytes if shared else joined_bytes
    worker_bytes = whole_bytes + moving_bytes + sent_bytes + received_bytes
    worker_bytes += profile.serving.worker_bytes + activations_bytes
    resident = layout.pieces if job.via == "shared" else moving  # servers leave frozen parameters on disk
    shards = [[piece for piece in resident if piece.shard == shard] for shard in range(job.shards)]
    held = max(shards, key=lambda pieces: sum(piece.nbytes for piece in pieces))
    held_bytes = sum(piece.nbytes for piece in held)
    trained_bytes = sum(piece.nbytes for piece in held if piece.kind == "param")
    room_bytes = max((piece.nbytes for piece in held), default=LEAST_BYTES)
    staged_bytes = job.workers * (trained_bytes if shared else sum(map(_pooled, held)))
    staged_bytes += sum(sorted(map(_pooled, held))[-COMING:]) if shared else 0
    versions = 1 if isinstance(job.when, BSP) or job.workers == 1 else 2
    server_bytes = versions * held_bytes + state_bytes(spec, held) + staged_bytes + room_bytes
    if job.servers.placement == "colocated":
        return _with_margin("worker", worker_bytes + server_bytes), 0
    server_bytes += profile.serving.server_bytes
    return _with_margin("worker", worker_bytes), _with_margin("server", server_bytes)


def _among_workers(serving: Serving, spec: ModelSpec, layout: Layout, activations_bytes: int) -> tuple[int, int]:
    """A worker holds values, gradients, memory for their sums, and optimizer state, and while PyTorch's optimizers step
    ("foreach") once more as much; the sequencer nothing of these."""
    trained_bytes = sum(piece.nbytes for piece in layout.pieces if piece.kind == "param")
    whole_bytes = sum(piece.nbytes for piece in layout.pieces)
    worker_bytes = whole_bytes + 3 * trained_bytes + state_bytes(spec, layout.pieces)
    worker_bytes += serving.worker_bytes + activations_bytes
    return _with_margin("worker", worker_bytes), _with_margin("server", serving.server_bytes)


def _with_margin(role: str, nbytes: int) -> int:
    return round((1 + MARGIN[role]) * nbytes)


def _pooled(piece: Piece) -> int:
    """What a piece takes in a buffer to receive into, whose sizes go in steps; see `paceline.wire.pool`."""
    step = max(4096, 1 << max(0, piece.nbytes.bit_length() - 3))
    return -(-piece.nbytes // step) * step


def state_bytes(spec: ModelSpec, pieces: Iterable[Piece]) -> int:
    """What the optimizers keep for these pieces."""
    return sum(states(spec.optimizers[piece.part]) * piece.nbytes for piece in pieces if piece.kind == "param")


def states(optimizer: OptimizerSpec) -> int:
    """Tensors of the parameters' size in an optimizer's state; 2 of one that is not known."""
    name = optimizer.cls.rpartition(":")[2].lower()
    if name == "sgd":
        return int(any(group.get("momentum") for group in optimizer.groups))
    return STATES.get(name, 2)
