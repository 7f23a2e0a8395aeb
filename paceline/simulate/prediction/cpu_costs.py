"""The CPU time that each part of a step needs, according to a hardware profile."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.config.backends import AllReduce
from paceline.config.parallel import MICRO_BATCHES_PER_RANK
from paceline.costs import collectives, pipeline
from paceline.costs.hardware import Exchange, InRun, Model, Profile, Serving, Work
from paceline.costs.units import Bytes, Count, Seconds
from paceline.errors import JobError
from paceline.job import Job
from paceline.model.layout import Chunk
from paceline.model.spec import ModelSpec

BACKWARD = 2 / 3
"""The backward pass's share of compute: two matrix products for each forward one (Kaplan et al. 2020, section 2.1)."""

CROWDED_PROCESSES = 3
"""The number of processes per core to which `Model.crowded` refers."""

COPIES_PER_MICRO_BATCH = 3
"""A further micro-batch reads the weights twice, writes a gradient and adds it: the traffic of about three copies."""


@dataclass(frozen=True)
class ComputeTime:
    """The forward and backward passes of one step, which take `seconds` on each rank if its `threads` have idle cores.

    `backward` is the backward pass's share, and `jitter` the relative standard deviation. `together` is the relative
    speed when all cores are busy. `in_run` corrects the costs of the exchange. `is_observed` means that `seconds` comes
    from the run itself, and so includes the gradients that leave during the backward pass.
    """

    seconds: float
    threads: int = 1
    backward: float = BACKWARD
    jitter: float = 0.0
    together: float = 1.0
    in_run: InRun = InRun()  # noqa: RUF009 - it is frozen
    is_observed: bool = False


@dataclass(frozen=True)
class ExchangeCosts:
    """Single-thread seconds per exchange. A worker pays `early_s` during the backward pass, `push_s` after it, and
    `take_s` to get the new weights. The servers together pay `stage_s` and `reply_s` per worker, and `update_s` once.
    """

    early_s: float = 0.0
    push_s: float = 0.0
    stage_s: float = 0.0
    update_s: float = 0.0
    reply_s: float = 0.0
    take_s: float = 0.0


def link_kind(job: Job) -> str:
    """Return the transport that a job uses within one host: "shm", "unix" or "tcp". Gloo and `network` use TCP."""
    over_gloo = isinstance(job.exchange, AllReduce) and job.exchange.over == "torch"
    return "tcp" if job.over_tcp or over_gloo or job.network else "shm" if job.shares_memory else "unix"


def serving_costs(profile: Profile) -> Serving:
    """Return the profile's server costs. Raise JobError if it has none."""
    if profile.serving is None:
        raise JobError(f"profile {profile.name!r} has no serving costs", "recreate it with `paceline bench`")
    return profile.serving


def relative_speed(wanted: float, cores: int, together: float) -> float:
    """Return each thread's speed, relative to running alone, while `wanted` cores are in demand.

    >>> relative_speed(1, 2, 0.8), relative_speed(2, 2, 0.8), relative_speed(4, 2, 0.8)
    (1.0, 0.8, 0.4)
    """
    used = min(wanted, cores)
    slowing = (1 - together) * (used - 1) / (cores - 1) if used > 1 else 0.0
    return (1 - slowing) * min(1.0, max(1, cores) / max(1, wanted))


def find_model(profile: Profile, spec: ModelSpec, threads: int) -> Model | None:
    """Return a profiled model with the same parameter count, preferably measured with the same thread count."""
    numel = sum(tensor.numel for tensor in spec.tensors)
    alike = [model for model in profile.models if model.parameters == numel]
    return next((model for model in alike if model.threads == threads), alike[0] if alike else None)


def estimate_compute_time(job: Job, profile: Profile, model: Model, threads: int) -> ComputeTime:
    """Scale a model's measured times to the job's threads, processes, accumulation, pipeline and FSDP."""
    cores = profile.host.cores or 1
    in_run = model.in_run or InRun()
    together = model.together or serving_costs(profile).together
    # With more processes than cores, this share of the time slices starts with cold caches.
    cold = 1 - cores / max(job.workers * job.parallel.ranks + job.shards, cores)
    crowded = 1 + ((model.crowded or 1.0) - 1) * cold / (1 - 1 / CROWDED_PROCESSES)
    alone_s = model.forward_s + model.backward_s
    core_s = in_run.computing * alone_s * model.threads * relative_speed(model.threads, cores, together)
    seconds = crowded * job.accumulate * _split_s(job, profile, core_s / threads, model.parameters_bytes)
    backward = model.backward_s / alone_s if alone_s else BACKWARD
    in_run = replace(in_run, exchange=crowded * in_run.exchange)
    return ComputeTime(seconds, threads, backward, model.jitter, together, in_run)


def _split_s(job: Job, profile: Profile, whole_s: float, nbytes: int) -> float:
    """Return a batch's time on the ranks of a worker, if the whole model takes `whole_s`. Activations move for free."""
    stages = job.parallel.pipeline
    shards = job.parallel.fsdp
    seconds = whole_s
    if stages > 1:
        count = job.parallel.micro_batches or MICRO_BATCHES_PER_RANK * stages
        seconds += (count - 1) * COPIES_PER_MICRO_BATCH * nbytes * _copy_s(profile)
        seconds = pipeline.time_s(Count(stages), Count(count), Seconds(seconds / stages / count))
    if shards > 1:
        # Two all-gathers and a reduce-scatter each move half of an all-reduce's bytes. A rank copies all of the weights
        # into and out of their buffers, and pays for both ends of its TCP links.
        tcp = profile.exchange("tcp")
        stage_bytes = Bytes(nbytes / stages)
        moved_s = collectives.sent(stage_bytes, Count(shards)) / 2 * (tcp.push.byte_s + tcp.take.byte_s)
        seconds += 3 * (moved_s + 2 * stage_bytes * _copy_s(profile))
    return float(seconds)


def optimizer_s(profile: Profile, cls: str, chunks: Sequence[Chunk]) -> float:
    """Return the time of an optimizer's step. An optimizer that was not measured costs as much as the slowest."""
    updates = serving_costs(profile).update
    work = updates.get(cls.rpartition(":")[2].lower()) or max(updates.values(), key=lambda work: work.byte_s)
    return _work_s(work, [chunk for chunk in chunks if chunk.kind == "param"])


def server_costs(job: Job, profile: Profile, cls: str, chunks: Sequence[Chunk], factor: float) -> ExchangeCosts:
    """Return the costs of exchanging `chunks` with servers and the optimizer `cls`. `factor` is `InRun.exchange`."""
    serving = serving_costs(profile)
    exchange = _scaled(profile.exchange(link_kind(job)), factor)
    early_s = 0.0
    push_s = _work_s(exchange.push, chunks)
    if sends_early(job):
        # A chunk that left early is compared with the final gradient, which needs a copy outside shared memory.
        copy_s = factor * _copy_s(profile) * sum(chunk.nbytes for chunk in chunks)
        early_s = push_s - exchange.push.step_s + (0.0 if exchange.name == "shm" else copy_s)
        push_s = exchange.push.step_s + copy_s
    reply_s = factor * _work_s(serving.sum, chunks) + _work_s(exchange.send, chunks)
    stage_s = _work_s(exchange.stage, chunks)
    take_s = _work_s(exchange.take, chunks)
    return ExchangeCosts(early_s, push_s, stage_s, factor * optimizer_s(profile, cls, chunks), reply_s, take_s)


def allreduce_costs(job: Job, profile: Profile, cls: str, chunks: Sequence[Chunk], factor: float) -> ExchangeCosts:
    """Return the costs of an all-reduce of each rank's share of `chunks`, after which the rank runs the optimizer."""
    serving = serving_costs(profile)
    exchange = _scaled(profile.exchange(link_kind(job)), factor)
    ranks = job.parallel.ranks
    nbytes = Bytes(sum(chunk.nbytes for chunk in chunks) / ranks)
    byte_s = sum(work.byte_s for work in (exchange.push, exchange.stage, exchange.send, exchange.take))
    byte_s += factor * serving.sum.byte_s
    stage_s = exchange.stage.step_s + collectives.sent(nbytes, Count(job.workers)) / 2 * byte_s
    take_s = exchange.take.step_s + factor * optimizer_s(profile, cls, chunks) / ranks
    return ExchangeCosts(0.0, exchange.push.step_s, float(stage_s), 0.0, exchange.send.step_s, take_s)


def sends_early(job: Job) -> bool:
    """Return whether gradients leave during the backward pass."""
    return job.overlap != "none" and job.accumulate == 1 and job.parallel.ranks == 1 and not job.uses_local_steps


def _scaled(exchange: Exchange, factor: float) -> Exchange:
    """Apply a correction that was measured over shared memory, and so says nothing about a socket's bandwidth."""
    byte_factor = factor if exchange.name == "shm" else 1.0
    works = (exchange.push, exchange.stage, exchange.send, exchange.take)
    scaled = (Work(factor * work.step_s, factor * work.tensor_s, byte_factor * work.byte_s) for work in works)
    return Exchange(exchange.name, *scaled)


def _work_s(work: Work, chunks: Sequence[Chunk]) -> float:
    return work.step_s + sum(work.tensor_s * len(chunk.slices) + work.byte_s * chunk.nbytes for chunk in chunks)


def _copy_s(profile: Profile) -> float:
    return 1 / profile.devices[0].copy_bytes_per_s if profile.devices else 0.0
