"""The `servers` setting: how many parameter servers run, and where."""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

from paceline.errors import JobError, nearest
from paceline.utils.user_input import canonical

Placement = Literal["dedicated", "colocated", "spread"]


@dataclass(frozen=True)
class Servers:
    """Parameter servers, over which the model's chunks are balanced by bytes.

    Raises JobError when a value is of the wrong type or out of range.
    """

    count: int = 0
    """The number of servers. 0 means one, or one per host if they are spread, or one per worker if colocated."""
    placement: Placement = "dedicated"
    """Where servers run. "dedicated": separate processes on the first host. "spread": separate processes on all `hosts`
    in turn. "colocated": inside each worker, which shards the optimizer state like ZeRO stage 1."""
    hosts: tuple[str, ...] = ()
    """The addresses that servers listen on, over TCP."""

    def __post_init__(self) -> None:
        if type(self.count) is not int or self.count < 0:
            raise JobError(f"servers.count = {self.count!r}", "give a number of servers, 1 or more")
        object.__setattr__(self, "placement", canonical(str(self.placement), get_args(Placement)))
        if self.placement not in get_args(Placement):
            fix = nearest(str(self.placement), list(get_args(Placement)))
            raise JobError(f"servers.placement = {self.placement!r}", fix)
        if isinstance(self.hosts, str):
            raise JobError(f"servers.hosts = {self.hosts!r}", f"give a list, as in hosts = [{self.hosts!r}]")
        object.__setattr__(self, "hosts", tuple(self.hosts))
        if not all(isinstance(host, str) and host for host in self.hosts):
            raise JobError(f"servers.hosts = {list(self.hosts)!r}", 'give addresses, as in hosts = ["10.0.0.1"]')
        if self.placement == "spread" and not self.hosts:
            raise JobError('servers.placement = "spread" without hosts', 'give servers.hosts = ["10.0.0.1", ...]')
        if self.placement == "colocated" and self.hosts:
            raise JobError("servers.hosts with colocated servers", "they run on the workers: leave hosts out")

    def number(self, workers: int) -> int:
        """Return the number of servers for this many workers. Raises JobError if `count` contradicts it."""
        if self.placement == "colocated":
            if self.count not in (0, workers):
                what = f"{self.count} colocated servers for {workers} workers"
                raise JobError(what, "each worker hosts one: leave servers.count out")
            return workers
        return self.count or (len(self.hosts) if self.placement == "spread" else 1)

    def host(self, index: int) -> str:
        """The address that server `index` listens on; "" where none is given."""
        if not self.hosts:
            return ""
        return self.hosts[index % len(self.hosts)] if self.placement == "spread" else self.hosts[0]


def parse(value: Any) -> Servers:
    """Parse a Servers object, a number, a placement, "number,placement" or a table.

    >>> parse(2), parse("colocated").placement, parse("3,dedicated").count
    (Servers(count=2, placement='dedicated', hosts=()), 'colocated', 3)
    """
    if isinstance(value, Servers):
        return value
    if isinstance(value, bool):
        raise JobError(f"servers = {value!r}", "give a number of servers, or a table with count and placement")
    if isinstance(value, int):
        if value < 1:
            raise JobError(f"servers = {value}", "servers must be 1 or more")
        return Servers(value)
    if isinstance(value, str):
        words = [word.strip() for word in value.split(",")]
        if words[0].isdecimal():
            return Servers(int(words[0]), *words[1:2])  # type: ignore[arg-type]
        return Servers(0, words[0])  # type: ignore[arg-type]
    if isinstance(value, Mapping):
        known = [f.name for f in dataclasses.fields(Servers)]
        for key in value:
            if key not in known:
                raise JobError(f"unknown setting 'servers.{key}'", nearest(str(key), known))
        if value.get("count") == 0 and "placement" not in value:
            raise JobError("servers.count = 0", "servers.count must be 1 or more, or left out")
        return Servers(**value)
    raise JobError(f"servers = {value!r}", "give a number of servers, or a table with count and placement")


def to_plain(value: Servers) -> int | dict[str, Any]:
    """Return the TOML form, which is a number where that suffices."""
    if value == Servers(value.count or 1):
        return value.count or 1
    return {"count": value.count, "placement": value.placement, "hosts": list(value.hosts)}


def servers(count: int = 0, placement: Placement = "dedicated", hosts: Sequence[str] = ()) -> Servers:
    """Servers for `launch(..., servers=servers(placement="colocated"))`; see `Servers`."""
    return Servers(count, placement, tuple(hosts))
