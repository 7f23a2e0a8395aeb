"""Predict a step's time and traffic with the formulas of `paceline.costs`.

An update has two phases: workers compute and push gradients, and then servers update and return the weights. Within a
phase, chunks pass through workers, links and servers as through a pipeline. Workers that do not wait for each other
are limited by the busiest resource instead: a server, a link or the host's cores.
"""

from dataclasses import dataclass
from statistics import harmonic_mean, mean

from paceline.config import combinations
from paceline.costs import collectives, pipeline, stragglers, transfer
from paceline.costs.hardware import Profile
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds
from paceline.errors import JobError
from paceline.job import Job
from paceline.model.layout import lay_out
from paceline.model.spec import ModelSpec
from paceline.policies import BSP, SSP, Quorum
from paceline.simulate.prediction import cpu_costs
from paceline.simulate.prediction.cpu_costs import ComputeTime, ExchangeCosts, link_kind, relative_speed
from paceline.simulate.prediction.peak_memory import peak_memory_bytes
from paceline.store.events.prediction_error import StepProfile

CHUNK_MESSAGE_BYTES = 70
STEP_MESSAGE_BYTES = 200
"""The approximate size of the messages that accompany a chunk and a step, in each direction."""

TCP_GOODPUT = 1448 / 1514
"""The payload's share of a full Ethernet frame."""


@dataclass(frozen=True)
class Network:
    """The links that limit a job: the bits per second of each connection and of each worker's and server's host (0 is
    unlimited), the number of server hosts, and the one-way latency."""

    latency_s: float
    connection: float = 0.0
    worker: float = 0.0
    server: float = 0.0
    server_hosts: int = 1

    def transfer_s(self, job: Job, nbytes: float, workers: int, chunks: int) -> float:
        """Return the time in which `workers` workers each move `nbytes` to the servers, or back."""
        loads = [(nbytes / min(chunks, job.shards * job.lanes), self.connection)]
        if job.servers.placement == "colocated":
            loads.append((nbytes * (job.workers - 1) / job.workers, self.worker))
        else:
            loads += [(nbytes, self.worker), (nbytes * workers / min(chunks, self.server_hosts), self.server)]
        return max((transfer.time_s(Bytes(load), BitsPerSecond(rate)) for load, rate in loads if rate), default=0.0)


def predict(job: Job, profile: Profile, spec: ModelSpec, computing: ComputeTime) -> StepProfile:
    """Predict a worker's average step.

    Raises:
        JobError: The profile lacks a measurement, or the job uses a feature that the formulas do not cover.
    """
    combinations.require("prediction", job)
    if len(spec.optimizers) > 1:
        what = f"steps of {len(spec.optimizers)} optimizers that take turns are not predicted"
        raise JobError(what, "measure a short run instead")
    chunks = [chunk for chunk in lay_out(spec, job.shards, job.piece_bytes).chunks if chunk.kind != "frozen"]
    nbytes = sum(chunk.nbytes for chunk in chunks)
    count = max(1, len(chunks))
    every = job.interval.most
    cls = spec.optimizers[0].cls
    local_s = 0.0
    if job.uses_local_steps:  # Workers run the script's optimizer, and an exchange runs the outer one.
        local_s = cpu_costs.optimizer_s(profile, cls, chunks) / job.parallel.ranks
        cls = "SGD"
    on_servers = _steps_on_servers(job)
    estimate_costs = cpu_costs.server_costs if on_servers else cpu_costs.allreduce_costs
    costs = estimate_costs(job, profile, cls, chunks, computing.in_run.exchange)
    up_bytes = _compressed(nbytes, job.codec)
    down_bytes = _compressed(nbytes, job.codec_down)
    exchange = _Round(job, profile, computing, costs, count, local_s, up_bytes, down_bytes)

    step_s = exchange.seconds() / every
    compute_s = min(step_s, exchange.compute_s() / every)
    others_s = min(step_s - compute_s, exchange.straggler_wait_s() / every)
    update_s = min(step_s - compute_s - others_s, exchange.server_s(exchange.group) / every if on_servers else 0.0)
    if not on_servers:  # Only an emulated host counts its traffic with other workers.
        up_bytes = down_bytes = collectives.sent(Bytes(nbytes), Count(job.workers)) if job.network else 0.0
    elif link_kind(job) == "shm":
        up_bytes = down_bytes = 0.0
    message_bytes = STEP_MESSAGE_BYTES + on_servers * count * CHUNK_MESSAGE_BYTES
    bytes_in, bytes_out = (round((payload + message_bytes) / every) for payload in (down_bytes, up_bytes))
    exchange_s = max(0.0, step_s - compute_s - others_s - update_s)
    peaks = peak_memory_bytes(job, profile, spec)
    return StepProfile(step_s, compute_s, exchange_s, others_s, update_s, bytes_in, bytes_out, *peaks)


@dataclass(frozen=True)
class _Round:
    """The time from one exchange of a worker to its next. `local_s` is the optimizer's time in each local step."""

    job: Job
    profile: Profile
    computing: ComputeTime
    costs: ExchangeCosts
    chunks: int
    local_s: float
    up_bytes: float
    down_bytes: float

    @property
    def group(self) -> int:
        """The number of workers whose gradients make one update."""
        when = self.job.when
        workers = self.job.workers
        return workers if when in (BSP(), SSP(0)) else min(when.k, workers) if isinstance(when, Quorum) else 1

    def seconds(self) -> float:
        """Return the longer of one group's two phases and the time that all workers need of the busiest resource."""
        job = self.job
        costs = self.costs
        in_run = self.computing.in_run
        workers = self.job.workers
        network = _network(job, self.profile)
        phases = self._phases(network)
        latency_s = (2 if job.shards == 1 else 4) * network.latency_s  # Further servers report to the coordinator.
        path_s = latency_s + sum(self._on_cores(*phase) for phase in phases)

        updates = 1 if isinstance(job.when, Quorum) else workers // self.group
        serving_s = workers * (costs.stage_s + costs.reply_s) + updates * (costs.update_s + in_run.server_s)
        own_s = costs.push_s + costs.take_s + in_run.worker_s
        core_s = workers * (self._compute_core_s() + job.parallel.ranks * own_s) + serving_s
        busiest_s = max(sum(longest_s for longest_s, _ in phases), serving_s / self._servers())
        return max(path_s, self._on_cores(busiest_s, core_s), *self._transfers_s(network, workers))

    def compute_s(self) -> float:
        """Return a worker's mean time in the forward and backward passes, while all workers compute."""
        job = self.job
        computing = self.computing
        wanted = job.workers * job.parallel.ranks * computing.threads
        alone_s = job.interval.most * computing.seconds * mean(self._slowdowns()) + self._early_s()
        return alone_s / relative_speed(wanted, self.profile.host.cores or 1, computing.together)

    def straggler_wait_s(self) -> float:
        """Return the mean time for which a worker waits for slower ones."""
        return max(0.0, self._paced_s() - self.job.interval.most * self.computing.seconds * mean(self._slowdowns()))

    def server_s(self, workers: int) -> float:
        """Return the time in which a server sums, updates and returns its shard for `workers` workers."""
        return (self.costs.update_s + workers * self.costs.reply_s) / self._servers()

    def _phases(self, network: Network) -> list[tuple[float, float]]:
        """Return each phase's duration on idle cores, and the CPU time that it needs."""
        job = self.job
        costs = self.costs
        group = self.group
        ranks = self.job.parallel.ranks
        up_s, down_s = self._transfers_s(network, group)
        stage_s = group * costs.stage_s / self._servers()
        paced_s = self._paced_s()
        backward_s = paced_s * self.computing.backward if cpu_costs.sends_early(job) else 0.0
        forward_s = paced_s - backward_s
        hidden_s = min(forward_s, self.computing.seconds * (1 - self.computing.backward)) * (job.overlap == "full")
        hidden_core_s = group * hidden_s * self.computing.threads
        local_s = self.local_s * job.interval.most
        push_s = self._pipelined(backward_s + self._early_s() + costs.push_s, up_s, stage_s)
        pull_s = self._pipelined(self.server_s(group), down_s, costs.take_s + hidden_s)
        push_core_s = group * (self._compute_core_s() + ranks * costs.push_s + costs.stage_s) - hidden_core_s
        pull_core_s = costs.update_s + group * (costs.reply_s + ranks * costs.take_s) + hidden_core_s
        return [(forward_s - hidden_s + local_s + push_s, push_core_s), (pull_s, pull_core_s)]

    def _transfers_s(self, network: Network, workers: int) -> tuple[float, float]:
        """Return the links' time for the gradients of `workers` workers, and for their weights."""
        job = self.job
        if _steps_on_servers(job):
            up_s, down_s = (network.transfer_s(job, n, workers, self.chunks) for n in (self.up_bytes, self.down_bytes))
            return up_s, down_s
        if not network.worker:
            return 0.0, 0.0
        link = BitsPerSecond(network.worker), Seconds(network.latency_s)
        return collectives.ring_all_reduce(Bytes(self.up_bytes), Count(workers), *link), 0.0

    def _paced_s(self) -> float:
        """Return the compute time of the worker that sets the pace, with `job.slow` and random variation."""
        job = self.job
        slowdowns = sorted(self._slowdowns())
        seconds = job.interval.most * self.computing.seconds
        if self.group == 1 and not isinstance(job.when, Quorum):
            return seconds * (slowdowns[-1] if isinstance(job.when, SSP) else harmonic_mean(slowdowns))
        spread = Seconds(seconds * self.computing.jitter / job.interval.most**0.5)
        varied_s = stragglers.expected_kth(Count(job.workers), Count(self.group), Seconds(seconds), spread, "normal")
        return float(varied_s + seconds * (slowdowns[self.group - 1] - 1))

    def _slowdowns(self) -> list[float]:
        return [self.job.slow.get(rank, 1.0) for rank in range(self.job.workers)]

    def _early_s(self) -> float:
        return 0.0 if self.computing.is_observed else self.costs.early_s

    def _compute_core_s(self) -> float:
        """Return one worker's CPU time before the exchange. An emulated straggler sleeps, which needs none."""
        step_s = self.computing.seconds * self.computing.threads + self.local_s
        return self.job.parallel.ranks * self.job.interval.most * step_s + self._early_s()

    def _servers(self) -> int:
        """Return the number of threads that share the sums. In an all-reduce, each worker has one."""
        return min(self.job.shards, self.chunks) if _steps_on_servers(self.job) else self.job.workers

    def _pipelined(self, *stages_s: float) -> float:
        return float(pipeline.uneven_time(Count(self.chunks), tuple(Seconds(s / self.chunks) for s in stages_s)))

    def _on_cores(self, longest_s: float, core_s: float) -> float:
        """Return the duration of `core_s` of CPU time that takes `longest_s` with a core for every thread."""
        wanted = core_s / longest_s if longest_s else 0.0
        return longest_s / relative_speed(wanted, self.profile.host.cores or 1, self.computing.together)


def _steps_on_servers(job: Job) -> bool:
    """Return whether servers hold the weights. The ranks of a run's only worker keep their own shards."""
    is_alone = job.parallel.ranks > 1 and job.max_workers == 1 and not job.uses_local_steps
    return job.exchange.complete == "staged" and not is_alone


def _network(job: Job, profile: Profile) -> Network:
    """Return the emulated network, or the link that `paceline bench --peer` measured to a server's host, if any."""
    kind = "tcp" if link_kind(job) == "tcp" else "unix"
    latency_s = next((link.latency_s for link in profile.links if link.kind == kind), 0.0)
    if job.network and job.machines == 1:
        workers = [job.paths.of("worker", rank) for rank in range(job.workers)]
        server = job.paths.of("server", 0)
        latency_s += max(path.delay_s for path in (*workers, server))
        rates = (TCP_GOODPUT * min(path.bits_per_s for path in paths) for paths in (workers, [server]))
        return Network(latency_s, job.link_bits_per_s, next(rates), next(rates), job.shards)
    hosts = {job.servers.host(index) or job.host for index in range(job.shards)} if job.over_tcp else set()
    for link in profile.links:
        if link.name.rpartition(":")[0].strip("[]") in hosts:
            return Network(link.latency_s, job.link_bits_per_s, link.curve[-1][1], link.curve[-1][1], len(hosts))
    return Network(latency_s, job.link_bits_per_s)


def _compressed(nbytes: int, codec: str) -> float:
    if codec == "none":
        return nbytes
    from paceline import codecs  # This imports PyTorch.

    return nbytes * codecs.share(codec)
