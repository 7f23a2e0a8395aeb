"""The peak resident memory of a worker and of a server process."""

from collections.abc import Iterable

from paceline.costs.hardware import Profile, Serving
from paceline.job import Job
from paceline.links.transport.buffer_pool import pooled_bytes
from paceline.model.layout import MIN_CHUNK_BYTES, Chunk, Layout, lay_out
from paceline.model.spec import ModelSpec, OptimizerSpec
from paceline.policies import BSP
from paceline.simulate.prediction.cpu_costs import link_kind

STATES = {"sgd": 0, "adagrad": 1, "rmsprop": 1, "adam": 2, "adamw": 2, "nadam": 2, "radam": 2}
"""The number of parameter-sized state tensors of each optimizer. SGD has one if it uses momentum."""


MARGIN = {"worker": 0.05, "server": 0.02}
"""The allowance for allocator fragmentation and temporaries."""

CONCURRENT_UPLOADS = 3
"""The number of receive buffers for initial weights, when all later traffic uses shared memory."""


def peak_memory_bytes(job: Job, profile: Profile, spec: ModelSpec) -> tuple[int, int]:
    """Return the peak memory of the largest worker and the largest server, or (0, 0) if it is unknown.

    It is unknown for a split model, and if the profile has no baseline. Mapped shared memory is included, activations
    are not, and a colocated server counts towards its worker.

    A worker holds parameters, gradients (later replaced by the final save), and buffers. Chunks that are in shared
    memory or fuse several tensors need send and receive buffers; chunks sent during backward need a send buffer.
    A server holds weights, optimizer state, one chunk's sum and up to one contribution per worker. With an asynchronous
    policy it also holds the previous version, which is still being sent.
    """
    if profile.serving is None or not profile.serving.worker_bytes or job.parallel.ranks > 1:
        return 0, 0
    layout = lay_out(spec, job.shards, job.piece_bytes)
    moving = [chunk for chunk in layout.chunks if chunk.kind != "frozen"]
    moving_bytes = sum(chunk.nbytes for chunk in moving)
    whole_bytes = sum(chunk.nbytes for chunk in layout.chunks)
    if job.exchange.complete == "summed":
        return _allreduce_peaks(profile.serving, spec, layout)
    shared = link_kind(job) == "shm"
    early = job.overlap != "none" and job.accumulate == 1
    joined_bytes = sum(chunk.nbytes for chunk in moving if len(chunk.slices) > 1)
    sent_bytes = moving_bytes if shared or early else joined_bytes
    received_bytes = moving_bytes if shared else joined_bytes
    worker_bytes = whole_bytes + moving_bytes + sent_bytes + received_bytes
    worker_bytes += profile.serving.worker_bytes
    resident = layout.chunks if job.via == "shared" else moving  # servers leave frozen parameters on disk
    shards = [[chunk for chunk in resident if chunk.shard == shard] for shard in range(job.shards)]
    held = max(shards, key=lambda chunks: sum(chunk.nbytes for chunk in chunks))
    held_bytes = sum(chunk.nbytes for chunk in held)
    trained_bytes = sum(chunk.nbytes for chunk in held if chunk.kind == "param")
    sum_bytes = max((chunk.nbytes for chunk in held), default=MIN_CHUNK_BYTES)
    buffers = [pooled_bytes(chunk.nbytes) for chunk in held]
    staged_bytes = job.workers * (trained_bytes if shared else sum(buffers))
    staged_bytes += sum(sorted(buffers)[-CONCURRENT_UPLOADS:]) if shared else 0
    versions = 1 if isinstance(job.when, BSP) or job.workers == 1 else 2
    server_bytes = versions * held_bytes + state_bytes(spec, held) + staged_bytes + sum_bytes
    if job.servers.placement == "colocated":
        return _with_margin("worker", worker_bytes + server_bytes), 0
    server_bytes += profile.serving.server_bytes
    return _with_margin("worker", worker_bytes), _with_margin("server", server_bytes)


def _allreduce_peaks(serving: Serving, spec: ModelSpec, layout: Layout) -> tuple[int, int]:
    """A worker holds weights, gradients, all-reduce buffers, optimizer state and "foreach" temporaries."""
    trained_bytes = sum(chunk.nbytes for chunk in layout.chunks if chunk.kind == "param")
    whole_bytes = sum(chunk.nbytes for chunk in layout.chunks)
    worker_bytes = whole_bytes + 3 * trained_bytes + state_bytes(spec, layout.chunks)
    worker_bytes += serving.worker_bytes
    return _with_margin("worker", worker_bytes), _with_margin("server", serving.server_bytes)


def _with_margin(role: str, nbytes: int) -> int:
    return round((1 + MARGIN[role]) * nbytes)


def state_bytes(spec: ModelSpec, chunks: Iterable[Chunk]) -> int:
    """Return the size of the optimizer state for these chunks."""
    return sum(
        state_tensors(spec.optimizers[chunk.optimizer_index]) * chunk.nbytes
        for chunk in chunks
        if chunk.kind == "param"
    )


def state_tensors(optimizer: OptimizerSpec) -> int:
    """Return the number of parameter-sized state tensors, assuming 2 for an unknown optimizer."""
    name = optimizer.cls.rpartition(":")[2].lower()
    if name == "sgd":
        return int(any(group.get("momentum") for group in optimizer.groups))
    return STATES.get(name, 2)
