"""The job: every choice about a run in one frozen dataclass; from keywords, TOML or the command line, and back."""

from __future__ import annotations

import dataclasses
import functools
import os
import sys
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from paceline import presets
from paceline.cadence import Every, Outer
from paceline.costs.units import Seconds
from paceline.errors import JobError, nearest
from paceline.network import Paths
from paceline.placement import Servers, to_plain
from paceline.placement import parse as placed
from paceline.policies import BSP, REGISTRY, Policy, find, settings
from paceline.via import Via, parse

SLOWEST_BITS_PER_S = 10_000.0
MOST_LANES = 64


@dataclass(frozen=True)
class Job:
    """What to run and how workers keep pace.

    Raises JobError when a value is of the wrong type or out of range.

    >>> job(when="ssp:5", workers=4).when
    SSP(slack=5)
    """

    script: str = ""
    """The train function: `path/to/script.py:function` or `package.module:function`."""
    argv: list[str] = field(default_factory=list)
    """The script's command line, as its `sys.argv[1:]`: what stands behind `--`, as in `-- -e 5`."""
    when: Policy = field(default_factory=BSP)
    """The policy: when contributions make an update and when a worker may go on."""
    workers: int = 2
    """Worker processes. With a range, as "2:8", the run begins with the least, and takes in more up to the most."""
    most_workers: int = 0
    """The most workers at a time, where others may join later; 0: no more than it begins with."""
    via: str = "servers"
    """Where updates meet: on `servers`; among the workers, who sum gradients (`allreduce`); in one model that all
    workers of this host update without locks (`shared`, Hogwild); or nowhere, as each worker averages its own model
    with its neighbours' (`gossip:ring`, `exponential`, `complete`, `random`, or edges as `0-1,1-2`)."""
    every: int | str = 1
    """Steps that a worker makes alone between two exchanges. With 1 each step gives its gradient. Else the optimizers
    of the workers step, and they exchange how far they have come. It may grow, as in "2, 4 from 10%, 16 from 30%",
    which is "auto"; or "1, 8 from 500", by steps."""
    outer: str = ""
    """With `every`: the optimizer that steps by how far workers have come: "sgd:1.0" (the average), "nesterov:0.7,0.9",
    "adam:0.1", or a class of torch.optim, as "Adagrad:lr=0.1". By default the average below 8 steps, and from
    there on nesterov with a momentum that grows over the first exchanges."""
    parts: int = 1
    """With `every`: the model is exchanged in so many parts, each at other steps."""
    delay: int = 0
    """With `every`: so many steps after a part has left, its new values are taken in; until then the worker goes on."""
    mix: float = 1.0
    """With `every`: the weight with which new values are taken in; the rest is the worker's own."""
    merge: Literal["mean", "radial"] = "mean"
    """How the contributions to an update become one: their weighted mean; or, for those of many steps, the mean of
    their directions with the mean of their lengths, for each tensor ("radial")."""
    servers: Servers = field(default_factory=lambda: Servers(1))
    """How many servers there are, and where: a number, "colocated", or a table of `count`, `placement`, `hosts`."""
    assignment: Literal["auto", "dynamic", "fixed"] = "auto"
    """How an epoch's batches are handed out: to whoever asks, or to the workers in turn; "auto" is what the policy
    prefers ("fixed" for bsp, which is then bitwise reproducible)."""
    accumulate: int = 1
    """Micro-batches a step inside `with worker.accumulate():`."""
    seed: int = 0
    """The order of the examples, and `seed + rank` the worker's own random state."""
    on_loss: Literal["auto", "stop", "continue", "restart"] = "auto"
    """When a worker dies: end the run by name, go on with the others, or let another take its place (those that the run
    has started itself, it starts anew). With "restart", all begin again from the last cut when a server dies. "auto" is
    that for runs that others can join, or that have `replicas`, else "stop"."""
    on_nan: Literal["stop", "skip"] = "stop"
    """When a gradient is not finite: end the run by name, or leave that contribution out."""
    slow: dict[int, float] = field(default_factory=dict)
    """Workers made slower on purpose: `{3: 2.5}` makes each step of worker 3 take 2.5 times its compute time."""
    lease_s: float = 10.0
    """A process unheard for so long is lost."""
    start_s: float = 120.0
    """All workers must have called `prepare` by then."""
    piece_bytes: int = 4_000_000
    """The size of the pieces in which parameters are stored and moved."""
    link: Literal["auto", "shm", "unix", "tcp"] = "auto"
    """How the processes of one host talk: over Unix sockets or TCP; with "shm", gradients and parameters are in memory
    that both map and only messages cross a Unix socket. "auto" is "shm" where there is such memory."""
    link_bits_per_s: float = 0.0
    """Each connection sends no faster than that, to see what a slower network would do; 0 is no limit."""
    network: str = ""
    """To see what a slower network would do: each process is on a host of its own behind an interface of that rate, as
    "100mbit", or "100mbit, 2: 10mbit, servers: 1gbit" where some have others. Such hosts are network namespaces of this
    one, which take root and iproute2; without them, each connection sends no faster."""
    codec: str = "none"
    """What travels in place of what workers give: numbers of `half` the width, "int8", "int4" or "sign", the greatest
    ("topk:1%") or any ("randk:1%"), or products of thin matrices ("powersgd:4"). "auto" is "int8" where the path to the
    servers is slow enough for that, else "none"."""
    codec_down: str = "none"
    """What travels in place of new values from the servers: another of these codecs, of what has changed since the last
    ones. Workers then compute from values that are nearly the servers'; what is saved is exact."""
    lanes: int = 1
    """TCP connections between a worker and a server, for when one cannot fill the path."""
    overlap: Literal["none", "push", "full"] = "push"
    """What goes on while a worker computes: "push" lets gradients leave while backward still runs; with "full",
    moreover, a forward pass waits only for the parameters of the layer it has come to. Values are the same. With
    "full", parameters are only up to date in the model's forward and after it."""
    listen: str = ""
    """HOST:PORT at which others can join the run: the first server's, the next ones follow. Port 0 takes free ones."""
    host: str = "127.0.0.1"
    """The address that servers listen on with `link = "tcp"`."""
    port: int = 0
    """The first server's port, the next ones follow; 0 takes free ones."""
    tls: Literal["auto", "on", "off"] = "auto"
    """Whether what goes over TCP is encrypted, by TLS 1.3; "auto" does it where it may leave this host."""
    threads: int = 0
    """Torch threads a process; 0 shares the cores out among the workers."""
    save_every: int | str = 0
    """Save the whole run after so many updates (500), or so much time ("60s"), to go on from there with `--resume`; 0
    saves the final weights alone."""
    keep: int = 2
    """So many of the run's last cuts are kept."""
    replicas: Literal[0, 1] = 0
    """1: the whole run is in memory once more after each update, where no process's death loses it, and goes on from
    there when a server is lost."""
    name: str = ""
    """The run's folder below `runs`; empty makes one from the time and the policy."""
    runs: str = "runs"
    """Where run folders are made."""
    args: dict[str, Any] = field(default_factory=dict)
    """The script's own settings, as `worker.args`."""
    batch_size: int = 0
    """Overrides the batch size of each worker's prepared DataLoader; 0 keeps the script's."""
    autotune: bool = False
    """Measure step time and bandwidth in the first steps, and choose the interval, compression and overlap from them.
    `preset = "auto"` sets it."""

    def __post_init__(self) -> None:
        if isinstance(self.workers, str) and ":" in self.workers:
            for key, number in zip(("workers", "most_workers"), _range(self.workers), strict=True):
                object.__setattr__(self, key, number)
        for f in dataclasses.fields(self):
            checked = _value(Job, f.name, f.name, getattr(self, f.name), strict=False)
            object.__setattr__(self, f.name, checked)
        at_least = {
            "workers": 1,
            "accumulate": 1,
            "piece_bytes": 1,
            "threads": 0,
            "lanes": 1,
            "keep": 1,
            "batch_size": 0,
        }
        for key, low in at_least.items():
            if (value := getattr(self, key)) < low:
                raise JobError(f"{key} = {value}", f"{key} must be {low} or more")
        if self.merge != "mean" and self.via != "servers":
            what = f'merge = "{self.merge}" with via = "{self.via}": only servers see each contribution by itself'
            raise JobError(what, 'leave merge out, or set via = "servers"')
        self._check_autotune()
        self._check_cadence()
        self.paths.check(self)
        self._check_codecs()
        for key in ("lease_s", "start_s"):
            if not (value := getattr(self, key)) > 0:
                raise JobError(f"{key} = {value}", f"{key} must be more than 0 seconds")
        if not 0 <= self.port <= 65536 - self.shards:
            raise JobError(f"port = {self.port}", f"ports go from 1 to {65536 - self.shards} here, 0 takes free ones")
        if self.saves[0] < 0:
            raise JobError(f"save_every = {self.save_every}", 'give a number of updates, or a time, as "60s"')
        self._check_placement()
        if self.replicas and self.when_lost != "restart":
            what = f'replicas = {self.replicas} with on_loss = "{self.on_loss}": nobody would go on from them'
            raise JobError(what, 'set on_loss = "restart"')
        for rank, factor in self.slow.items():
            if not 0 <= rank < self.places:
                raise JobError(f"slow names worker {rank}", f"workers are 0 to {self.places - 1}")
            if not 1 <= factor < float("inf"):
                raise JobError(f"slow.{rank} = {factor}", "a worker can be made 1 or more times slower")
        if self.name and (self.name in (".", "..") or os.sep in self.name):
            raise JobError(f"name = {self.name!r}", "name is one folder's name; set `runs` for where it is made")

    def _check_placement(self) -> None:
        for key, is_set in (("servers.hosts", self.servers.hosts), ("listen", self.listen)):
            if is_set and self.link in ("shm", "unix"):
                raise JobError(f'link = "{self.link}" with {key}', 'hosts are reached over TCP: leave link at "auto"')
        host, _, port = self.listen.rpartition(":")
        if self.listen and not (host and port.isdecimal() and int(port) <= 65536 - self.shards):
            raise JobError(f"listen = {self.listen!r}", 'write it as HOST:PORT, as in "0.0.0.0:7000"')
        if self.servers.placement == "colocated" and self.is_open:
            what = "colocated servers in a run that others can join"
            raise JobError(what, 'workers that come and go carry none: set servers.placement = "dedicated"')
        if self.servers.placement == "colocated" and self.when_lost != "stop":
            raise JobError(
                f'on_loss = "{self.on_loss}" with colocated servers',
                'a worker takes its server with it: set on_loss = "stop", or servers.placement = "dedicated"',
            )
        if self.lanes > MOST_LANES:
            raise JobError(f"lanes = {self.lanes}", f"give 1 to {MOST_LANES}: more fill no path better")
        for key, value in self.exchange.settle(self).items():
            object.__setattr__(self, key, value)
        if not 0 <= self.link_bits_per_s < float("inf"):
            raise JobError(
                f"link_bits_per_s = {self.link_bits_per_s}", "give a rate in bits per second, 0 for no limit"
            )
        if self.link_bits_per_s and self.link == "shm":
            raise JobError("link_bits_per_s with shared memory", 'there is nothing to slow down: set link = "tcp"')
        if 0 < self.link_bits_per_s < SLOWEST_BITS_PER_S:
            what = f"link_bits_per_s = {self.link_bits_per_s:g}: the servers' beats alone take more"
            raise JobError(what, f"give {SLOWEST_BITS_PER_S:g} or more, 0 for no limit")
        for key, default in (("lanes", 1), ("host", "127.0.0.1"), ("port", 0)):
            if getattr(self, key) != default and not self.over_tcp:
                raise JobError(f"{key} = {getattr(self, key)!r} without TCP", f'{key} is for link = "tcp"')

    def _check_autotune(self) -> None:
        if not self.autotune:
            return
        given = {key: getattr(self, key) for key in presets.PLAIN if key != "autotune"} | {"when": label(self.when)}
        clashes = {key: value for key, value in given.items() if value != presets.PLAIN[key]}
        clashes |= {"overlap": self.overlap} if self.overlap == "full" else {}
        if clashes:
            settings = ", ".join(f"{key} = {value!r}" for key, value in clashes.items())
            raise JobError(
                f'preset = "auto" chooses how workers synchronise, and cannot be combined with {settings}',
                f"remove {', '.join(clashes)}, or remove the preset and set every, codec and delay yourself",
            )

    def _check_codecs(self) -> None:
        if (self.codec, self.codec_down) != ("none", "none"):
            from paceline import codecs  # with PyTorch, which not every command needs

            codecs.check(self)

    def _check_cadence(self) -> None:
        most = self.cadence.most
        if self.outer:
            Outer.parse(self.outer)
        if not self.steps_alone and (self.parts, self.delay, self.mix) != (1, 0, 1.0):
            raise JobError(
                "parts, delay or mix with every = 1", "they are for steps that a worker makes alone: set every"
            )
        if not 1 <= self.parts <= most:
            raise JobError(
                f"parts = {self.parts} with every = {self.every!r}", f"give 1 to {most}: one leaves at a step"
            )
        if not 0 <= self.delay * self.parts < max(2, most):
            what = f"delay = {self.delay} with every = {self.every!r} and {self.parts} parts"
            raise JobError(what, "a part must be back before the next one leaves: give less than every / parts")
        if not 0 < self.mix <= 1:
            raise JobError(f"mix = {self.mix}", "give more than 0, up to 1: the weight of the new values")

    @property
    def cadence(self) -> Every:
        """What `every` means."""
        return Every.parse(self.every)

    @property
    def steps_alone(self) -> bool:
        """Whether workers run their own optimizers, and exchange how far they have come."""
        return self.cadence.most > 1 or bool(self.outer)

    @property
    def paths(self) -> Paths:
        """What `network` means."""
        return Paths.parse(self.network)

    def pace(self, role: str, index: int) -> float:
        """At how many bits per second the links of this process send at most, where it has no host of its own; 0: at
        any rate."""
        return self.link_bits_per_s or self.paths.of(role, index).bits_per_s

    @property
    def exchange(self) -> Via:
        """What `via` means."""
        return parse(self.via)

    @property
    def shards(self) -> int:
        """How many servers there are."""
        return self.servers.number(self.workers)

    @property
    def places(self) -> int:
        """How many workers there can be at a time."""
        return max(self.workers, self.most_workers)

    @property
    def is_open(self) -> bool:
        """Whether workers can join that the run has not started itself."""
        return bool(self.listen) or self.places > self.workers

    @property
    def saves(self) -> tuple[int, float, bool]:
        """After how many updates, or after how many seconds, the run is saved, 0: never; and whether it is in memory
        once more after each."""
        every = self.save_every
        updates, seconds = (every, 0.0) if isinstance(every, int) else (0, float(Seconds(every)))
        return updates, seconds, bool(self.replicas)

    @property
    def over_tcp(self) -> bool:
        """Whether servers listen on TCP."""
        return self.link == "tcp" or bool(self.servers.hosts or self.listen)

    @property
    def shares_memory(self) -> bool:
        """Whether processes of one host exchange tensors in shared memory. A codec rules that out, so that results do
        not depend on the link."""
        return (
            (bool(self.listen) or not self.over_tcp)
            and not self.pace("worker", 0)
            and self.codec in ("none", "auto")
            and self.codec_down == "none"
            and (self.link == "shm" or (self.link == "auto" and sys.platform == "linux"))
        )

    def place(self, index: int) -> tuple[str, int]:
        """The host and port that server `index` listens on, over TCP."""
        host, port = self.host, self.port
        if self.listen:
            host, _, text = self.listen.rpartition(":")
            host, port = host.strip("[]"), int(text)
        return self.servers.host(index) or host, port + index if port else 0

    @property
    def when_lost(self) -> str:
        """`on_loss` with "auto" resolved: "stop", "continue" or "restart"."""
        return ("restart" if self.is_open or self.replicas else "stop") if self.on_loss == "auto" else self.on_loss

    @property
    def comes_back(self) -> bool:
        """Whether the run begins again from its last cut when a server is lost."""
        return self.when_lost == "restart" and any(self.saves)

    @property
    def dealing(self) -> str:
        """The assignment with "auto" resolved: "dynamic" or "fixed"."""
        return self.when.assignment if self.assignment == "auto" else self.assignment


def policy(value: Any) -> Policy:
    """A policy from any of its forms: itself, its short form, or a table with `kind`.

    Raises JobError for an unknown kind or setting (the nearest name is offered) and for a value out of range.

    >>> policy("quorum:3"), policy("asp:inverse"), policy({"kind": "ssp", "slack": 2})
    (Quorum(k=3, grace_s=0.0, late='drop'), ASP(staleness='inverse', lam=0.04), SSP(slack=2))
    """
    if isinstance(value, Policy):
        return value
    if isinstance(value, str):
        kind, _, rest = value.partition(":")
        cls = find(kind)
        names = list(settings(cls))
        words = [word.strip() for word in rest.split(",")] if rest else []
        given: dict[str, Any] = {}
        for i, word in enumerate(words):
            key, equals, text = word.partition("=")
            if not equals:
                if i >= len(names):
                    raise JobError(f"{value!r} has {len(words)} settings, {kind} has {len(names)}", _signature(cls))
                key, text = names[i], word
            given[key.strip()] = text.strip()
        strict = False
    elif isinstance(value, Mapping):
        given = dict(value)
        if "kind" not in given:
            raise JobError("the policy has no kind", f"set when.kind to one of {', '.join(REGISTRY)}")
        cls = find(str(given.pop("kind")))
        strict = any(not isinstance(item, str) for item in given.values())
    else:
        raise JobError(
            f"when = {value!r}", f'give a policy, "ssp:3" or a table with kind; known: {", ".join(REGISTRY)}'
        )
    values = {key: _value(cls, f"when.{key}", key, item, strict) for key, item in given.items()}
    missing = [key for key, default in settings(cls).items() if default is dataclasses.MISSING and key not in values]
    if missing:
        raise JobError(f"{cls.kind} needs {', '.join(missing)}", _signature(cls))
    return cls(**values)


def job(base: Job | None = None, **changes: Any) -> Job:
    """`base` with `changes`; policies may be in their short form. `preset` names settings that hold where no other is
    given (see `paceline.presets`).

    Raises JobError for an unknown key (the nearest name is offered) and for a value of the wrong type or out of range.
    """
    if name := changes.pop("preset", ""):
        changes = presets.settings(name, changes.get("workers", (base or Job()).workers)) | changes
    names = [f.name for f in dataclasses.fields(Job)]
    for key in changes:
        if key not in names:
            raise JobError(f"unknown setting {key!r}", nearest(key, names))
    return dataclasses.replace(base or Job(), **changes)


def load(path: str | os.PathLike[str], sets: tuple[str, ...] = ()) -> Job:
    """A job from a TOML file, with `path=value` settings on top; relative scripts are looked up beside the file.

    Raises JobError when the file is missing, is not TOML, or holds a wrong key or value, and for a plan that `train`
    cannot run, which says so in its table `not_yet`.
    """
    try:
        with open(path, "rb") as file:
            table = tomllib.load(file)
    except FileNotFoundError:
        raise JobError(f"no job file {os.fspath(path)!r}", "give the path of a TOML file") from None
    except tomllib.TOMLDecodeError as error:
        raise JobError(f"{os.fspath(path)} is not TOML: {error}", "see https://toml.io for the format") from None
    if isinstance(lacking := table.get("not_yet"), Mapping):
        parts, other = ", ".join(map(str, lacking.get("parts", []))), lacking.get("runs_in", "none")
        what = f"{os.fspath(path)} is a plan with {parts}: `paceline train` does not run that yet (runs in: {other})"
        raise JobError(what, f"the nearest that it runs: {lacking.get('nearest', 'none')}")
    script, colon, function = str(table.get("script", "")).rpartition(":")
    if script.endswith(".py") and not os.path.isabs(script):
        beside = os.path.join(os.path.dirname(os.path.abspath(path)), script)
        table["script"] = (beside if os.path.exists(beside) else script) + colon + function
    return job(**with_sets(table, sets))


def with_sets(table: dict[str, Any], sets: tuple[str, ...]) -> dict[str, Any]:
    """`table` with each `a.b=value` put in; a value is read as TOML, or else as text.

    A new `when.kind` starts from that policy's defaults. A `preset` holds over the table, other settings over that.

    >>> with_sets({"when": "bsp"}, ("when.kind=ssp", "when.slack=2", "args.lr=0.1"))
    {'when': {'kind': 'ssp', 'slack': 2}, 'args': {'lr': 0.1}}
    """
    result = {key: dict(value) if isinstance(value, Mapping) else value for key, value in table.items()}
    named = [text.partition("=")[2].strip() for text in sets if text.startswith("preset=")]
    sets = tuple(text for text in sets if not text.startswith("preset="))
    if named:
        result |= presets.settings(named[-1], with_sets(table, sets).get("workers", Job.workers))
    for text in sets:
        path, equals, value = text.partition("=")
        if not equals or not path.strip():
            raise JobError(f"--set {text!r}", "write it as path=value, as in --set when.slack=3")
        keys = path.strip().split(".")
        place: Any = result
        for depth, key in enumerate(keys[:-1]):
            inside = place.get(key, {})
            if key == "when" and depth == 0 and not isinstance(inside, Mapping):
                inside = to_table(policy(inside))
            if key == "servers" and depth == 0 and not isinstance(inside, Mapping):
                inside = {"count": placed(inside).count, "placement": placed(inside).placement}
            if not isinstance(inside, Mapping):
                raise JobError(f"--set {text!r}: {key} is not a table", f"set {key} itself")
            place[key] = dict(inside)
            place = place[key]
        if keys == ["when", "kind"]:
            place.clear()
        is_text = len(keys) == 1 and (_types(Job).get(keys[0]) is str or keys[0] == "workers")
        place[keys[-1]] = value.strip().strip('"') if is_text else _toml_value(value.strip())
    return result


def to_table(value: Job | Policy) -> dict[str, Any]:
    """A job or policy as plain values, as they stand in TOML."""
    if isinstance(value, Policy):
        return {"kind": value.kind, **{f.name: getattr(value, f.name) for f in dataclasses.fields(value)}}
    table = {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
    table["when"] = to_table(value.when)
    table["servers"] = to_plain(value.servers)
    table["slow"] = {str(rank): factor for rank, factor in value.slow.items()}
    return table


def to_toml(value: Job) -> str:
    """The job as a TOML document that `load` reads back to an equal job; a script's setting that is None, which TOML
    cannot say, is left out. Raises JobError for what is no plain value."""
    import tomlkit
    from tomlkit.exceptions import ConvertError

    table = to_table(value)
    table["args"] = {key: item for key, item in value.args.items() if item is not None}
    try:
        return tomlkit.dumps(table)
    except ConvertError:
        fix = "give numbers, text, lists and tables of them: the run keeps its job as TOML"
        raise JobError(f"args = {value.args!r}", fix) from None


def label(value: Policy) -> str:
    """A policy's short form, which `policy` reads back; settings at their defaults are left out, whole numbers are not.

    >>> label(policy("ssp:3")), label(policy("asp:compensate")), label(BSP())
    ('ssp:3', 'asp:compensate', 'bsp')
    """
    shown = [(getattr(value, f.name), f.default) for f in dataclasses.fields(value)]
    while shown and shown[-1][0] == shown[-1][1] and not isinstance(shown[-1][0], int):
        shown.pop()
    return f"{value.kind}:" + ",".join(str(item) for item, _ in shown) if shown else value.kind


def _range(text: str) -> tuple[int, int]:
    """
    >>> _range("2:8")
    (2, 8)
    """
    least, _, most = text.partition(":")
    if not (least.strip().isdecimal() and most.strip().isdecimal() and int(least) <= int(most)):
        raise JobError(f"workers = {text!r}", 'give a number, or a range from the least to the most, as "2:8"')
    return int(least), int(most)


def _signature(cls: type[Policy]) -> str:
    shown = [key if default is dataclasses.MISSING else f"{key}={default}" for key, default in settings(cls).items()]
    return f"its settings: {', '.join(shown) or 'none'}"


def _value(cls: type, where: str, key: str, value: Any, strict: bool) -> Any:
    """Check one field's value against its declared type."""
    types = _types(cls)
    if key not in types:
        raise JobError(f"unknown setting {where!r}", nearest(key, list(types)))
    if types[key] is Policy:
        return policy(value)
    if types[key] is Servers:
        return placed(value)
    value = os.fspath(value) if isinstance(value, os.PathLike) else value
    try:
        return msgspec.convert(value, types[key], strict=strict, str_keys=True)
    except msgspec.ValidationError as error:
        choices = [str(choice) for choice in get_args(types[key])] if get_origin(types[key]) is Literal else []
        fix = nearest(str(value), choices) if choices else str(error)
        raise JobError(f"{where} = {value!r}", fix) from None


@functools.cache
def _types(cls: type) -> dict[str, Any]:
    hints = get_type_hints(cls)
    return {f.name: hints[f.name] for f in dataclasses.fields(cls)}


def _toml_value(text: str) -> Any:
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text


__all__ = ["Job", "job", "label", "load", "policy", "to_table", "to_toml", "with_sets"]
