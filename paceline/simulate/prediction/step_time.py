"""Predict a step's time and traffic by simulating the protocol with measured costs."""

from __future__ import annotations

import dataclasses
from random import Random
from statistics import mean

import msgspec

from paceline.artifacts.report.prediction_error import StepProfile, StepTimes, mean_step
from paceline.config.parallel import require_unsplit
from paceline.costs.hardware import Link, Profile, Work
from paceline.errors import JobError
from paceline.job import Job
from paceline.model.layout import lay_out
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.protocol import messages as m
from paceline.simulate.allreduce_driver import AllReduceDriver
from paceline.simulate.cores import relative_speed
from paceline.simulate.host_driver import HostDriver
from paceline.simulate.prediction.compute_time import ComputeTime
from paceline.simulate.prediction.job_axes import link_kind
from paceline.simulate.prediction.peak_memory import peak_memory_bytes
from paceline.simulate.step_costs import StepCosts, chunk_cost_s

STEPS = 16
"""The number of simulated steps per worker, enough for staleness to reach a steady state."""

MIN_COMPUTE_FRACTION = 0.3
"""Jitter never shortens a step below this fraction of the mean."""


def synthetic_spec(parameters_bytes: int, tensors: int, optimizer: str = "torch.optim.adamw:AdamW") -> ModelSpec:
    """Describe a model of `tensors` equal float32 parameters. Raise JobError if there are none, or any is empty."""
    if tensors < 1 or parameters_bytes < 4 * tensors:
        raise JobError(f"{parameters_bytes} bytes in {tensors} tensors", "give 4 bytes or more for each tensor")
    bounds = [parameters_bytes // 4 * i // tensors for i in range(tensors + 1)]
    rows = [TensorSpec(f"tensor {i}", (bounds[i + 1] - bounds[i],), "float32", 0) for i in range(tensors)]
    return ModelSpec(tuple(rows), (), (OptimizerSpec(optimizer, ({},), elementwise=True),))


def estimate_step_costs(job: Job, profile: Profile, spec: ModelSpec, computing: ComputeTime) -> StepCosts:
    """Derive step costs from a profile. Raise JobError if it lacks the measurements that the job needs."""
    if profile.serving is None:
        raise JobError(f"profile {profile.name!r} has no serving costs", "recreate it with `paceline bench`")
    kind = link_kind(job)
    exchange, serving, network = profile.exchange(kind), profile.serving, _network(job, profile)
    link = network or next((link for link in profile.links if link.kind == ("unix" if kind == "shm" else kind)), None)
    cores = profile.host.cores or 1
    copy_s = computing.exchange / profile.devices[0].copy_bytes_per_s if profile.devices else 0.0

    def in_run(work: Work) -> Work:
        return Work(*(computing.exchange * s for s in (work.step_s, work.tensor_s, work.byte_s)))

    work = StepCosts(
        push=in_run(exchange.push),
        stage=in_run(exchange.stage),
        sum=in_run(serving.sum),
        update=in_run(_update(serving.update, spec.optimizers[0].cls)),
        send=in_run(exchange.send),
        take=in_run(exchange.take),
        cores=cores,
        together=serving.together,
        computing_together=serving.together if computing.together is None else computing.together,
        threads=computing.threads or job.threads or max(1, cores // job.workers),
        backward=computing.backward,
        # A chunk sent early is compared with the final gradient, which needs an extra copy outside shared memory.
        early_byte_s=copy_s if kind == "shm" else 2 * copy_s,
        paced_bits_per_s=job.link_bits_per_s,
        lanes=job.lanes,
        host_bits_per_s=network.curve[-1][1] if network else 0.0,
        latency_s=link.latency_s if link else 0.0,
        worker_aside_s=computing.worker_aside_s,
        server_aside_s=computing.server_aside_s,
        shared=kind == "shm",
    )
    return allreduce_costs(work, job, spec, copy_s) if job.exchange.complete == "summed" else work


def allreduce_costs(work: StepCosts, job: Job, spec: ModelSpec, copy_s: float) -> StepCosts:
    """Convert server costs for `AllReduceDriver`.

    A worker copies its gradient at `copy_s` per byte, sums its share of each chunk, receives the other shares, and
    updates the whole model. Without shared memory, it also pays for the links in both directions.
    """
    chunks = [chunk for chunk in lay_out(spec, 1, job.piece_bytes).chunks if chunk.kind == "param"]
    links = () if work.shared else (work.push, work.stage, work.send)
    moved_s = sum(way.byte_s for way in (work.take, *links)) * (job.workers - 1) / job.workers
    return dataclasses.replace(
        work,
        push=Work(work.push.step_s, work.push.tensor_s, copy_s),
        sum=Work(work.sum.step_s, work.sum.tensor_s, work.sum.byte_s + moved_s),
        take=Work(work.update.step_s + sum(chunk_cost_s(work.update, chunk) for chunk in chunks)),
        early_byte_s=0.0,
        server_aside_s=0.0,
    )


def predict(
    job: Job,
    profile: Profile,
    spec: ModelSpec,
    computing: ComputeTime,
    *,
    batch: int = 0,
    activations_bytes: int = 0,
) -> StepProfile:
    """Predict one step of `job`. Compute jitter is seeded, so the result is deterministic.

    `batch = 0` means that each worker loads its own data. `activations_bytes` is per worker.
    Raises JobError if the profile lacks a measurement, or the job uses a feature that is not modelled.
    """
    driver = simulate_steps(job, profile, spec, computing, batch)
    steps = [
        StepTimes(s.worker, s.step, s.compute_s, s.others_s, s.total_s, s.bytes_in, s.bytes_out) for s in driver.steps
    ]
    update_s = max((mean(times) for times in driver.update_s.values() if times), default=0.0)
    found = mean_step(steps, update_s, *peak_memory_bytes(job, profile, spec, activations_bytes))
    assert found is not None
    return found


def simulate_steps(job: Job, profile: Profile, spec: ModelSpec, computing: ComputeTime, batch: int = 0) -> HostDriver:
    """Simulate `STEPS` steps per worker and return the finished driver. Raises the same errors as `predict`."""
    require_unsplit(job, "prediction", "use `paceline plan`, or measure a short run")
    if job.exchange.complete in ("applied", "mixed"):
        raise JobError(f'via = "{job.via}" is not predicted', 'use via = "servers", or measure a short run')
    if job.network:
        raise JobError("steps over `network` are not predicted", "measure a short run instead")
    if len(spec.optimizers) > 1:
        what = f"steps of {len(spec.optimizers)} optimizers that take turns are not predicted"
        raise JobError(what, "measure a short run instead")
    work = estimate_step_costs(job, profile, spec, computing)
    # The measurement includes contention among its own threads, which the simulation applies again.
    compute_s = computing.seconds * relative_speed(work.threads, work.cores, work.computing_together)
    data = m.DataSpec(batch * STEPS * job.workers * job.accumulate, batch) if batch else m.DataSpec()
    register = m.Register(msgspec.structs.replace(spec, tables=()), data)

    def varied_s(worker: int, step: int) -> float:
        return compute_s * max(MIN_COMPUTE_FRACTION, Random(worker << 32 | step).gauss(1.0, computing.jitter))

    kind = AllReduceDriver if job.exchange.complete == "summed" else HostDriver
    driver = kind(job, register, 1 if batch else STEPS, varied_s, work)
    driver.run()
    return driver


def _network(job: Job, profile: Profile) -> Link | None:
    """The measured link to a host on which servers listen: `paceline bench --peer` names it HOST:PORT."""
    hosts = {job.servers.host(index) or job.host for index in range(job.shards)} if job.over_tcp else set()
    return next((link for link in profile.links if link.name.rpartition(":")[0].strip("[]") in hosts), None)


def _update(updates: dict[str, Work], cls: str) -> Work:
    """Of this optimizer, or else of the costliest that was measured."""
    name = cls.rpartition(":")[2].lower()
    return updates.get(name) or max(updates.values(), key=lambda work: work.byte_s)
