"""The settings of a run as one frozen dataclass, read from keywords, job files or command-line flags."""

import dataclasses
import functools
import os
import re
import sys
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from paceline.config import migration, presets, server_placement, validation, values
from paceline.config import parallel as parallelism
from paceline.config.backends import Machines, Via, parse
from paceline.config.hosts import in_project
from paceline.config.local_sgd import Every
from paceline.config.parallel import Parallel
from paceline.config.server_placement import Servers, to_plain
from paceline.config.values import label, policy
from paceline.costs.units import Seconds
from paceline.errors import JobError, nearest
from paceline.links.emulation import NetworkSpec
from paceline.policies import BSP, Policy
from paceline.utils.user_input import canonical, parse_nested, read_toml

_DEFAULT_POLICY = BSP()  # Its identity tells an omitted `when` from an explicit "bsp".

_NAMES_WORKERS = "_names_workers"
"""The attribute that tells whether a job was given `workers`, whose default depends on `machines`."""

_NAMES_VIA = "_names_via"
"""The attribute that tells whether a job was given a backend, rather than none or "auto"."""

_NAMES_SEED = "_names_seed"
"""The attribute that tells whether a job was given a `seed`. `paceline run` draws one otherwise."""

_NAMES_SAVE_EVERY = "_names_save_every"
"""The attribute that tells whether a job was given `save_every`, whose default depends on the command."""

MIN_AUTO_SAVE_S = 60.0
"""The shortest interval of `save_every = "auto"`."""

TEXT_KEYS = ("workers", "hosts", "env")
"""On the command line, these are text although their type is not."""


def _noting_given_keys(cls: Any) -> Any:
    """Let the constructor accept every spelling of its keys, and note which of them it was given."""
    init = cls.__init__

    @functools.wraps(init)
    def wrapper(self: Any, /, *positional: Any, **keys: Any) -> None:
        named = dict(zip(values.field_types(cls), positional, strict=False))
        keys = canonical_keys(keys)
        vars(self)[_NAMES_WORKERS] = "workers" in named | keys
        vars(self)[_NAMES_SEED] = "seed" in named | keys
        vars(self)[_NAMES_SAVE_EVERY] = "save_every" in keys
        for given in (named, keys):
            if str(given.get("via")).strip().lower() == "auto":
                del given["via"]
        vars(self)[_NAMES_VIA] = "via" in named | keys
        init(self, **named, **keys)

    cls.__init__ = wrapper
    return cls


@_noting_given_keys
@dataclass(frozen=True)
class Job:
    """All settings of a run. Each field is also a keyword of `launch`, a command-line flag and a key of a job file.

    Raises:
        JobError: A value has the wrong type, is out of range, or contradicts another setting.

    >>> job(when="ssp:5", workers=4).when
    SSP(slack=5)
    """

    script: str = ""
    """The train function: `path/to/script.py:function` or `package.module:function`."""
    argv: list[str] = field(default_factory=list)
    """The script's own command-line arguments, which it sees as `sys.argv[1:]`. Give them after `--`."""
    when: Policy = field(default_factory=lambda: _DEFAULT_POLICY)
    """The consistency policy: which gradients make an update, and how long workers wait for stragglers."""
    workers: int = 2
    """The number of workers. With a range such as "2:8", training starts with 2 and admits up to 8. The default is 2,
    but 1 with `machines` and under `paceline run`."""
    most_workers: int = 0
    """The maximum number of workers in an elastic run; 0 means the same as `workers`."""
    via: str = "servers"
    """The aggregation backend: parameter `servers`, `allreduce`, lock-free `shared` memory on one host (Hogwild), or
    `gossip:GRAPH`, where the graph is `ring`, `exponential`, `complete`, `random` or edges such as `0-1,1-2`. If it is
    omitted or "auto", synchronous workers that each have their own accelerator use `allreduce` instead of `servers`."""
    every: int | str = 1
    """The number of local steps between exchanges. With 1, every step exchanges gradients; with more, workers exchange
    model deltas (local SGD). A schedule is written "1, 8 from 500"; "auto" means "2, 4 from 10%, 16 from 30%"."""
    outer: str = ""
    """The outer optimizer of local SGD: "sgd:1.0" (averaging), "nesterov:0.7,0.9", "adam:0.1", or a torch.optim class
    such as "Adagrad:lr=0.1". The default averages below 8 local steps, and otherwise uses Nesterov momentum that grows
    over the first exchanges."""
    parts: int = 1
    """Local SGD exchanges the model in this many fragments, each at a different step."""
    delay: int = 0
    """The number of local steps that overlap an exchange before the worker applies its result."""
    mix: float = 1.0
    """The share of the global weights in a worker's model after an exchange; the rest stays local."""
    merge: Literal["mean", "radial"] = "mean"
    """How workers' updates are combined: their weighted mean, or "radial", which averages the directions and the norms
    of each tensor separately."""
    servers: Servers = field(default_factory=lambda: Servers(1))
    """The parameter servers: a number, "colocated", or a table with `count`, `placement` and `hosts`."""
    assignment: Literal["auto", "dynamic", "fixed"] = "auto"
    """How batches are dispatched: to whichever worker asks ("dynamic") or round-robin ("fixed"). "auto" follows the
    policy; bsp uses "fixed", which makes it bitwise reproducible. Under `preset = "auto"`, faster workers get larger
    batches with "auto"."""
    accumulate: int = 1
    """The number of micro-batches per step in loops that use `worker.accumulate()`."""
    seed: int = 0
    """Seeds a script that sets no seed itself. `paceline run` on `machines` draws a new one for each run by default.
    Several workers get their order of examples from it, and the random state `seed + rank`."""
    on_failure: Literal["auto", "stop", "continue", "restart"] = "auto"
    """What happens when a worker fails: "stop" the run, "continue" with the others, or "restart" it (in a served run,
    admit a replacement). "restart" also resumes from the last checkpoint when a server fails. "auto" means "restart"
    for joinable runs and with `replicas`, and otherwise "stop"."""
    on_nan: Literal["stop", "skip"] = "stop"
    """What happens when a gradient is not finite: "stop" the run, or "skip" that gradient."""
    slow: dict[int, float] = field(default_factory=dict)
    """Artificial stragglers: `{3: 2.5}` makes each step of worker 3 take 2.5 times as long."""
    lease_s: float = 10.0
    """The heartbeat timeout: a process that is silent for this many seconds counts as failed."""
    start_s: float = 120.0
    """The start-up timeout: all workers must connect within this many seconds. A connected worker that sends
    heartbeats has a day to call `prepare`, so it may download or tokenize data first."""
    piece_bytes: int = 4_000_000
    """The size of the chunks in which parameters are stored and moved."""
    link: Literal["auto", "shm", "unix", "tcp"] = "auto"
    """The transport within a host: Unix sockets, TCP, or shared memory ("shm"), which "auto" uses where available."""
    link_bits_per_s: float = 0.0
    """Limits the bandwidth of each connection, to imitate a slow network; 0 means no limit."""
    network: str = ""
    """Emulates a network's bandwidth and latency, as in "100mbit 20ms" or "100mbit, 2: 10mbit, servers: 1gbit". Each
    process gets a network namespace, which needs root and iproute2. Without them, only the bandwidth of each connection
    is limited. With `machines`, it applies to the links between them, and needs no root."""
    codec: str = "none"
    """Compression for gradients and model deltas. "auto" takes the most bits that hide the link, from exact down to 2.
    "16bit", "8bit", "4bit", "2bit" and "1bit" fix the bits. "auto" and "8bit", which is "int8", also cover the
    activations of a pipeline of `machines`. Parameter servers also take "topk:1%", "randk:1%", "sparse" and
    "powersgd:4"."""
    codec_down: str = "none"
    """Compression for the weight updates that servers send back. Workers then compute with approximate weights, and
    save those at the end. Without it, codec = "auto" chooses it too."""
    lanes: int = 1
    """The number of parallel TCP connections between a worker and a server, for links that one cannot fill."""
    overlap: Literal["none", "push", "full"] = "push"
    """How communication overlaps compute, without changing results. "push" sends gradients during the backward pass.
    "full" also receives weights during the next forward pass, so parameters are out of date until that pass uses them.
    """
    listen: str = ""
    """The HOST:PORT at which workers join. Further servers use the following ports; port 0 picks free ones."""
    advertise: str = ""
    """The addresses in the invitation, as HOST or HOST:PORT with commas. By default, all that `listen` covers."""
    host: str = "127.0.0.1"
    """The address that servers listen on with `link = "tcp"`."""
    port: int = 0
    """The first server's port. Further servers use the following ports; 0 picks free ones."""
    tls: Literal["auto", "on", "off"] = "auto"
    """Whether TCP links are encrypted with TLS 1.3. "auto" encrypts those that may leave this host."""
    threads: int = 0
    """PyTorch threads per process; 0 divides the cores among the workers, and lets servers use those that are free."""
    save_every: int | str = 0
    """The checkpoint interval, in updates (500) or as a time ("60s"). 0 saves only the final weights. "auto", the
    default of `run` and `serve`, saves once a minute, or less often if that would cost over 2% of the time."""
    keep: int = 2
    """The number of most recent checkpoints to keep."""
    copy_base: Literal["at_end", "always", "never"] = "always"
    """When a run on `machines` copies frozen weights that a pretrained model's files have too. "at_end" puts them only
    into the final weights, "always" also into the checkpoints, and "never" records only their source and hashes."""
    replicas: Literal[0, 1] = 0
    """1 writes an unsynced checkpoint after every update, from which the run recovers when a server fails."""
    name: str = ""
    """The name of the run's folder under `runs`. The default is made from the time and the policy, or "machines"."""
    runs: str = "runs"
    """The folder that holds run folders."""
    args: dict[str, Any] = field(default_factory=dict)
    """The script's own settings, as `worker.args`."""
    batch_size: int = 0
    """Overrides the batch size of each worker's prepared DataLoader; 0 keeps the script's."""
    autotune: bool = False
    """Time the steps and the link during the run, and take the mildest measure that hides the link. `preset = "auto"`
    sets it."""
    patch_torch: bool = True
    """Whether a worker patches PyTorch, so that plain clipping, saving and schedulers act as in one process. Without
    patches, use the explicit calls that docs/reference/patches.md lists."""
    reconnect_s: float = 600.0
    """Seconds for which a joined worker tries to reconnect after losing its link to the run. With 0, it exits."""
    parallel: Parallel = field(default_factory=Parallel)
    """Splits each worker's model over `fsdp` x `pipeline` x `tensor` processes: a table, or text such as
    "pipeline=2,micro_batches=8". Each of its keys is also a flag and a keyword."""
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"
    """Mixed precision with float32 master weights: "bf16", or "fp16" with dynamic loss scaling. "fp32" leaves the
    script's dtypes as they are."""
    recompute: int = 0
    """Activation checkpointing: true or 1 recomputes every block in the backward pass, and k every k-th block."""
    log_with: Literal["none", "tensorboard", "mlflow", "wandb"] = "none"
    """The experiment tracker that receives the settings and metrics. Its failure never stops training."""
    machines: int = 1
    """The number of machines that form one worker. The script sees one process. Unless `parallel` gives a split, they
    measure themselves, and take turns, divide each batch, form a pipeline or leave machines out, whichever is fastest.
    With a range such as "1:4", they may come and go. The default is 1, but `paceline run` without `workers` takes 2,
    or this machine and its `hosts`."""
    on_mismatch: Literal["auto", "stop", "warn", "ignore"] = "auto"
    """What happens when workers differ in their data, code, weights or hyperparameters, or when a script's loss or its
    changes to gradients may not average as in one process. "auto" warns, but refuses a worker that joins with other
    data, unless the script has read its rank or seed. Under "auto", `machines` never train with a difference. "stop"
    makes every finding an error, "warn" none, and "ignore" skips the checks."""
    stop_s: float = 60.0
    """After SIGTERM, SIGHUP or Ctrl-C, workers get this many seconds to reach their next batch, where the checkpoint is
    taken. Twice the longest time between two updates so far is added. A worker that takes longer counts as hung."""
    command: list[str] = field(default_factory=list)
    """The program of `paceline run` with its arguments, in place of `script`. Give it after `--`."""
    offer_project: bool = False
    """Let joining machines fetch the working directory, without its dotfiles, ignored files and keys."""
    scheduler_steps: Literal["auto", "per_worker"] = "auto"
    """How far a scheduler that accelerate has prepared advances in a step. "per_worker" is accelerate's rule under DDP,
    for a length that comes from the unprepared loader. "auto" advances it once, unless the script has multiplied its
    length by `num_processes`."""
    ddp: bool = False
    """Run a program that is written for torchrun, as `workers` ranks. paceline only starts them and carries their
    collectives, so the batch, the checkpoints and the result are the program's own."""
    max_restarts: int = 0
    """With `ddp`, how often all ranks start again after one has failed or a machine was lost, as under torchrun."""
    fewest_machines: int = 0
    """The minimum of a range of `machines`, which is then the maximum; 0 means that the run needs all of them."""
    hosts: list[str] = field(default_factory=list)
    """The other machines, which `paceline run` starts over ssh, as in "gpu2,me@rented:2222"."""
    remote_python: str = ""
    """The Python that has paceline on the `hosts`. Nothing is then installed there. By default, paceline finds or
    builds an environment with this machine's packages."""
    remote_folder: str = ""
    """The folder on the `hosts` that receives the project, its data and its environment."""
    remote_devices: int = 0
    """The most GPUs that train on each of the `hosts`. 0 means all."""
    send: list[str] = field(default_factory=list)
    """Files and folders of the project that the `hosts` get whatever their size, and although git ignores them. The
    flag may be repeated."""
    env: list[str] = field(default_factory=list)
    """The names of secret environment variables that the `hosts` get, as in "HF_TOKEN,WANDB_API_KEY". Their values are
    never stored. The program's other variables reach the hosts without it."""
    accept_changes: bool = False
    """Resume although the code, a file or variable that it reads, its arguments or its data have changed since the run
    was saved. This holds for one resume."""

    def __post_init__(self) -> None:
        fields = vars(self)  # The dataclass is frozen.
        if bounds := values.count_range("workers", self.workers):
            fields["workers"], fields["most_workers"] = bounds
        if bounds := values.count_range("machines", self.machines):
            fewest, most = bounds
            if not fewest:
                raise JobError(f"machines = {self.machines!r}", 'begin the range with 1 or more, as in "1:4"')
            fields["machines"] = most
            fields["fewest_machines"] = fewest if fewest < most else 0
        for key, kind in values.field_types(Job).items():
            if kind is not Parallel:
                fields[key] = values.convert(key, kind, fields[key])
        fields["send"] = [*map(in_project, self.send)]
        fields["parallel"] = parallelism.parse(self.parallel, self.machines)
        if self.machines > 1 and not fields[_NAMES_WORKERS]:
            fields["workers"] = 1
        if (self.codec, self.codec_down) != ("none", "none"):
            from paceline import codecs  # This imports PyTorch, which many commands do not need.

            for key in ("codec", "codec_down"):
                fields[key] = values.short_form(fields[key], codecs.REGISTRY, values.SYNONYMS["codec"])
            codecs.check(self)
        validation.check(self)
        for key, value in self.exchange.settle(self).items():
            self._refuse_if_overridden(key, value)
            fields[key] = value

    def _refuse_if_overridden(self, key: str, value: Any) -> None:
        given = shown(getattr(self, key))
        used = shown(value)
        is_default = self.when is _DEFAULT_POLICY if key == "when" else given == shown(getattr(Job(), key))
        if given != used and not is_default:
            what = f'{key} = {given} has no effect with via = "{self.via}", which uses {key} = {used}'
            raise JobError(what, f'leave {key} out or set it to {used}, or use via = "servers"')

    @property
    def interval(self) -> Every:
        """The parsed `every` setting."""
        return Every.parse(self.every)

    @property
    def uses_local_steps(self) -> bool:
        """Whether the job uses local SGD."""
        return self.interval.most > 1 or bool(self.outer)

    @property
    def paths(self) -> NetworkSpec:
        """The parsed `network` setting."""
        return NetworkSpec.parse(self.network)

    def pace(self, role: str, index: int) -> float:
        """Return the bandwidth limit of a process's connections in bits per second, or 0 for none."""
        return self.link_bits_per_s or (self.paths.of(role, index).bits_per_s if self.machines == 1 else 0.0)

    @property
    def exchange(self) -> Via:
        """The parsed `via` setting."""
        return parse(self.via)

    @property
    def backend(self) -> Via:
        """The declaration of the run's backend: that of `machines` if they form the only worker, or else `via`."""
        return Machines() if self.is_pooled else self.exchange

    @property
    def chooses_backend(self) -> bool:
        """Whether `via` was omitted or "auto". It then reads "servers", but the run may choose all-reduce."""
        return not vars(self)[_NAMES_VIA]

    @property
    def shards(self) -> int:
        """The number of servers."""
        return self.servers.number(self.workers)

    @property
    def max_workers(self) -> int:
        """The maximum number of workers at a time."""
        return max(self.workers, self.most_workers)

    @property
    def is_pooled(self) -> bool:
        """Whether several machines form the run's only worker."""
        return self.machines > 1 and self.max_workers == 1

    @property
    def has_elastic_machines(self) -> bool:
        """Whether `machines` is a range, so that the run's only worker may have fewer than `machines`."""
        return 0 < self.fewest_machines < self.machines

    @property
    def chooses_split(self) -> bool:
        """Whether the machines choose how to share the model's work. Several workers need equal pipelines."""
        return self.is_pooled and self.parallel.automatic

    @property
    def has_fixed_codec(self) -> bool:
        """Whether `codec` names a compression, and does not leave the choice to the run."""
        return self.codec not in ("none", "auto")

    @property
    def balances_batches(self) -> bool:
        """Whether faster workers get larger batches. Split workers cannot tell what would fit."""
        return self.autotune and self.assignment == "auto" and self.parallel.ranks == 1 and self.max_workers > 1

    @property
    def workers_codec(self) -> str:
        """The codec of the exchange between workers, or between a worker and the servers."""
        return "auto" if self.autotune else self.codec

    @property
    def sum_codec(self) -> str:
        """The codec of the gradient sum among the machines of a run's only worker. It may be "none" or "auto"."""
        may_hold_whole_model = self.parallel.automatic or self.parallel.shares or self.parallel.turns
        if not (self.is_pooled and may_hold_whole_model):
            return "none"
        return "auto" if self.autotune else self.codec

    @property
    def is_open(self) -> bool:
        """Whether workers can join from outside."""
        return bool(self.listen or self.command) or self.max_workers > self.workers

    @property
    def sends_reports(self) -> bool:
        """Whether workers report their position and state to the coordinator, for workers that enter the run later."""
        return self.when_lost == "restart" or self.is_open

    def reports_progress(self, servers_step: bool) -> bool:
        """Like `sends_reports`, but servers that step the optimizer also need them, to save without a hung worker."""
        return self.sends_reports or (servers_step and any(self.saves))

    @property
    def saves(self) -> tuple[int, float, bool]:
        """The checkpoint interval in updates and in seconds (0 for never), and whether every update is replicated."""
        every = f"{MIN_AUTO_SAVE_S}s" if self.saves_automatically else self.save_every
        updates, seconds = (every, 0.0) if isinstance(every, int) else (0, float(Seconds(every)))
        return updates, seconds, bool(self.replicas)

    @property
    def saves_automatically(self) -> bool:
        """Whether `save_every` is "auto". A script that cannot be checkpointed then trains on with a warning."""
        return self.save_every == "auto"

    @property
    def names_workers(self) -> bool:
        """Whether `workers` was given, rather than left to a default."""
        return bool(vars(self)[_NAMES_WORKERS])

    @property
    def names_seed(self) -> bool:
        """Whether `seed` was given, rather than left to the command's default."""
        return bool(vars(self)[_NAMES_SEED])

    @property
    def names_save_every(self) -> bool:
        """Whether `save_every` was given, rather than left to the command's default."""
        return bool(vars(self)[_NAMES_SAVE_EVERY])

    @property
    def over_tcp(self) -> bool:
        """Whether servers listen on TCP."""
        return self.link == "tcp" or bool(self.servers.hosts or self.listen or self.hosts)

    @property
    def shares_memory(self) -> bool:
        """Whether processes of one host exchange tensors in shared memory. A codec rules that out, so that results do
        not depend on the link."""
        return (
            (bool(self.listen or self.hosts) or not self.over_tcp)
            and not self.pace("worker", 0)
            and not self.has_fixed_codec
            and self.codec_down == "none"
            and (self.link == "shm" or (self.link == "auto" and sys.platform == "linux"))
        )

    def place(self, index: int) -> tuple[str, int]:
        """The host and port that server `index` listens on, over TCP."""
        host = self.host
        port = self.port
        if self.listen:
            host, _, text = self.listen.rpartition(":")
            host = host.strip("[]")
            port = int(text)
        return self.servers.host(index) or host, port + index if port else 0

    @property
    def when_lost(self) -> str:
        """`on_failure` with "auto" resolved: "stop", "continue" or "restart"."""
        if self.on_failure != "auto":
            return self.on_failure
        return "restart" if self.is_open or self.replicas else "stop"

    @property
    def restarts_servers(self) -> bool:
        """Whether the run resumes from its last checkpoint when a server fails."""
        return self.when_lost == "restart" and any(self.saves)

    @property
    def restarts_for_memory(self) -> bool:
        """Whether the run starts again in a smaller way when its first step runs out of memory."""
        return self.chooses_split and self.on_failure != "stop"

    @property
    def dealing(self) -> str:
        """The assignment with "auto" resolved: "dynamic" or "fixed"."""
        return self.when.assignment if self.assignment == "auto" else self.assignment


def shown(value: Any) -> str:
    """Return a setting's value as it is typed on the command line."""
    if isinstance(value, Servers):
        return value.placement if value.placement == "colocated" else str(to_plain(value))
    return label(value) if isinstance(value, Policy) else str(value)


def canonical_keys(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings under their field names. Raises JobError if two spellings of a key disagree."""
    result: dict[str, Any] = {}
    for typed, value in settings.items():
        if (key := _canonical_key(typed)) in result and result[key] != value:
            raise JobError(f"{typed} = {value!r} is also given as {result[key]!r} under another name", "give it once")
        result[key] = value
    return result


@functools.cache
def _canonical_key(key: str) -> str:
    return canonical(key, [*values.field_types(Job), "preset"])


def is_parallel_key(key: str) -> bool:
    """Return whether `key`, such as "fsdp", is short for a key of `parallel`."""
    return key not in values.field_types(Job) and parallelism.canonical_key(key) in values.field_types(Parallel)


def check_known(key: str) -> None:
    """Raise JobError, with the nearest name, unless `key` is a setting."""
    known = [*values.field_types(Job), *values.field_types(Parallel), "preset"]
    if canonical(key, known) not in known:
        meant = migration.RENAMED_KEYS.get(key, key)
        raise JobError(f"unknown setting {key!r}", nearest(meant, known))


def job(base: Job | None = None, **changes: Any) -> Job:
    """Return a job with some settings changed.

    Args:
        base: The job to start from; by default all settings have their defaults.
        **changes: Settings by name. `preset` names a group of settings, which the others override. A key of
            `parallel`, such as `fsdp`, changes only that key.

    Raises:
        JobError: A key is unknown or a value is invalid.
    """
    changes = canonical_keys(changes)
    if name := changes.pop("preset", ""):
        changes = presets.settings(name, changes.get("workers", (base or Job()).workers)) | changes
    names = [f.name for f in dataclasses.fields(Job)]
    if split := {key: changes.pop(key) for key in list(changes) if is_parallel_key(key)}:
        earlier = parallelism.given_settings(changes.get("parallel", (base or Job()).parallel))
        changes["parallel"] = earlier | parallelism.given_settings(split)
    for key in changes:
        check_known(key)
    if "machines" in changes:  # A fixed number replaces a range.
        changes.setdefault("fewest_machines", 0)
    base = base or Job()
    was_named = {"workers": base.names_workers, "save_every": base.names_save_every, "seed": base.names_seed}
    kept = {name: getattr(base, name) for name in names if was_named.get(name, True)}
    if base.chooses_backend:
        kept["via"] = "auto"
    return type(base)(**kept | changes)


def for_group(base: Job, machines: int) -> Job:
    """Return the job that so many of a range of `machines` follow. A split that the user has set needs all of them.

    >>> for_group(job(machines="1:3", turns="2,1,1"), 2).chooses_split
    True
    """
    if machines == base.machines:
        return base
    return job(base, parallel={"blocks": base.parallel.blocks, "replicate": base.parallel.replicate})


def load(path: str | os.PathLike[str], sets: tuple[str, ...] = ()) -> Job:
    """Read a job file. A relative script path is looked up beside the file first.

    The `job.toml` in a run's folder keeps the meaning that it had in the release that wrote it.

    Args:
        path: A TOML file.
        sets: Overrides of the form "key=value", such as "when.slack=2".

    Raises:
        JobError: The file is unreadable or invalid, or is a plan whose `not_yet` table lists unsupported features.
    """
    table = read_toml(path, "job file")
    if os.path.basename(path) == "job.toml" and Path(path).with_name("environment.json").exists():
        table = migration.migrate_job(table)
    table = canonical_keys(table)
    if isinstance(lacking := table.get("not_yet"), Mapping):
        parts = ", ".join(map(str, lacking.get("parts", [])))
        other = lacking.get("runs_in", "none")
        what = f"{os.fspath(path)} is a plan with {parts}: `paceline train` does not run that yet (runs in: {other})"
        raise JobError(what, f"the nearest that it runs: {lacking.get('nearest', 'none')}")
    script, colon, function = str(table.get("script", "")).rpartition(":")
    if script.endswith(".py") and not os.path.isabs(script):
        beside = os.path.join(os.path.dirname(os.path.abspath(path)), script)
        table["script"] = (beside if os.path.exists(beside) else script) + colon + function
    return job(**with_sets(table, sets))


def with_sets(table: dict[str, Any], sets: tuple[str, ...]) -> dict[str, Any]:
    """Return `table` with each `a.b=value` applied. A value is read as TOML, or else as text.

    A new `when.kind` starts from that policy's defaults. A preset overrides the table, and other values override both.

    >>> with_sets({"when": "bsp"}, ("when.kind=ssp", "when.slack=2", "args.lr=0.1"))
    {'when': {'kind': 'ssp', 'slack': 2}, 'args': {'lr': 0.1}}
    """
    result = {key: dict(value) if isinstance(value, Mapping) else value for key, value in canonical_keys(table).items()}
    if split := {key: result.pop(key) for key in list(result) if is_parallel_key(key)}:
        result["parallel"] = parallelism.given_settings(result.get("parallel")) | parallelism.given_settings(split)
    sets = tuple(re.sub(r"^[^.=]+", lambda key: _canonical_key(key[0]), text) for text in sets)
    named = [text.partition("=")[2].strip() for text in sets if text.startswith("preset=")]
    sets = tuple(text for text in sets if not text.startswith("preset="))
    if named:
        result |= presets.settings(named[-1], with_sets(table, sets).get("workers", Job.workers))
    if any(text.startswith("machines=") for text in sets):  # A fixed number replaces a range.
        result.pop("fewest_machines", None)
    for text in sets:
        path, equals, value = text.partition("=")
        if not equals or not path.strip():
            raise JobError(f"--set {text!r}", "write it as path=value, as in --set when.slack=3")
        keys = path.strip().split(".")
        if keys[0] == "parallel" and keys[1:]:
            keys[1] = parallelism.canonical_key(keys[1])
            result["parallel"] = parallelism.given_settings(result.get("parallel"))
        place: Any = result
        for depth, key in enumerate(keys[:-1]):
            inside = place.get(key, {})
            if key == "when" and depth == 0 and not isinstance(inside, Mapping):
                inside = to_table(policy(inside))
            if key == "servers" and depth == 0 and not isinstance(inside, Mapping):
                servers = server_placement.parse(inside)
                inside = {"count": servers.count, "placement": servers.placement}
            if not isinstance(inside, Mapping):
                raise JobError(f"--set {text!r}: {key} is not a table", f"set {key} itself")
            place[key] = dict(inside)
            place = place[key]
        if keys == ["when", "kind"]:
            place.clear()
        is_text = len(keys) == 1 and (values.field_types(Job).get(keys[0]) is str or keys[0] in TEXT_KEYS)
        place[keys[-1]] = value.strip().strip('"') if is_text else toml_value(value.strip())
    return result


def to_table(value: Job | Policy) -> dict[str, Any]:
    """Return a job or policy as the plain values of its TOML form."""
    if isinstance(value, Policy):
        return {"kind": value.kind, **{f.name: getattr(value, f.name) for f in dataclasses.fields(value)}}
    table = {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
    table["when"] = to_table(value.when)
    table["via"] = "auto" if value.chooses_backend else value.via
    table["servers"] = to_plain(value.servers)
    table["parallel"] = value.parallel.to_table()
    table["slow"] = {str(rank): factor for rank, factor in value.slow.items()}
    return table


def to_toml(value: Job) -> str:
    """Return the job as TOML that `load` reads back. Script arguments that are None are omitted.

    Raises:
        JobError: `args` holds a value that TOML cannot represent.
    """
    import tomlkit
    from tomlkit.exceptions import ConvertError

    table = to_table(value)
    table["args"] = {key: item for key, item in value.args.items() if item is not None}
    try:
        return tomlkit.dumps(table)
    except ConvertError:
        fix = "give numbers, text, lists and tables of them: the run keeps its job as TOML"
        raise JobError(f"args = {value.args!r}", fix) from None


_BARE_POINT = re.compile(
    r"""(?P<string>"{3}.*?"{3}|'{3}.*?'{3}|"(?:\\.|[^"\\])*"|'[^']*')"""
    r"|(?<![\w.])(?:(?P<leading>\.(?=\d))|\d[\d_]*\.(?=[eE][+-]?\d|[\s,\]}]|$))",
    re.DOTALL,
)
"""Matches a decimal point that lacks a digit on one side, or else a string, which must stay as it is."""


def toml_value(text: str) -> Any:
    """Read a flag's value as TOML, or else as text. As in Python, a number may start or end with its point.

    >>> [toml_value(text) for text in (".1", "1.", "-.5", "1e-3", "1.e2", "[.9, '.9']", "007", "1.2.3", "v1.", ".")]
    [0.1, 1.0, -0.5, 0.001, 100.0, [0.9, '.9'], '007', '1.2.3', 'v1.', '.']
    """
    padded = _BARE_POINT.sub(lambda found: found["string"] or ("0." if found["leading"] else found[0] + "0"), text)
    try:
        return parse_nested(f"value = {padded}", tomllib.loads, f"{text[:20]}...")["value"]
    except ValueError:
        return text


__all__ = ["Job", "job", "label", "load", "policy", "to_table", "to_toml", "with_sets"]
