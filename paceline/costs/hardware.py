"""A hardware profile: devices, links and measured models of a host, as frozen dataclasses.

Units are in the names: bytes and bytes per second are decimal (1 GB = 1e9 bytes), a link's rates are bits per second,
`flops` are floating-point operations per second, times are seconds. `spread` holds the 10th and the 90th percentile of
measured figures, by the figure's name, as in `{"latency_s": (1e-5, 2e-5), "curve.1000": (1e9, 2e9)}`.
"""

import datetime
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal, get_args

from paceline.costs.groups import Groups
from paceline.errors import JobError, nearest

Spread = dict[str, tuple[float, float]]

Kind = Literal["shm", "unix", "tcp", "nvlink", "fabric", "pcie", "rdma", "ethernet", "wan"]
"""Link technology. `fabric` is any accelerator interconnect other than NVLink."""

DTYPES = {"fp64": "float64", "fp32": "float32", "tf32": "tfloat32", "fp16": "float16", "bf16": "bfloat16"}

REACHED = 0.8
"""The assumed fraction of peak for large matmuls when no measurement exists."""


@dataclass(frozen=True)
class Host:
    """The measured machine. `load` is the load average before measuring, and `stolen` is the fraction of CPU steal
    during it. High values of either make the measurements too low."""

    cpu: str = ""
    cores: int = 0
    memory_bytes: int = 0
    system: str = ""
    python: str = ""
    torch: str = ""
    load: float = 0.0
    stolen: float = 0.0

    def __post_init__(self) -> None:
        _not_negative(self, "cores", "memory_bytes", "load", "stolen")


@dataclass(frozen=True)
class Device:
    """A CPU or GPU. Raises JobError if a value is out of range.

    Attributes:
        cores: CPU cores; 0 for a GPU.
        copy_bytes_per_s: Copy bandwidth, counting each byte once.
        matmul_flops: Achieved throughput of the whole device by dtype, such as `{"float32": 1e11}`.
        peak_flops: The vendor's dense peak by dtype.
        price_per_hour: The price in any consistent currency.
        attention_flops: Causal fused-attention throughput by kernel, over forward and backward.
        sustained: The fraction of `matmul_flops` sustained in training, if known.
    """

    name: str
    kind: Literal["cpu", "gpu"]
    cores: int
    memory_bytes: int
    copy_bytes_per_s: float
    matmul_flops: dict[str, float] = field(default_factory=dict)
    price_per_hour: float | None = None
    spread: Spread = field(default_factory=dict)
    peak_flops: dict[str, float] = field(default_factory=dict)
    memory_bytes_per_s: float | None = None
    power_w: float | None = None
    source: str = ""
    attention_flops: dict[str, float] = field(default_factory=dict)
    sustained: float | None = None

    def __post_init__(self) -> None:
        _choice("kind", self.kind, ("cpu", "gpu"))
        _not_negative(self, "cores", "memory_bytes", "price_per_hour")
        _positive(self, "copy_bytes_per_s", "memory_bytes_per_s", "power_w")
        _positive(self, "matmul_flops", "peak_flops", "attention_flops")
        for dtype, flops in self.peak_flops.items():
            if self.matmul_flops.get(dtype, 0.0) > flops:
                what = f"matmul_flops.{dtype} = {self.matmul_flops[dtype]:g} is above the peak of {flops:g}"
                raise JobError(what, "give the dense peak, and a measured throughput below it")
        if self.sustained is not None and not 0 < self.sustained <= 1:
            raise JobError(f"sustained = {self.sustained}", "give a fraction above 0 and at most 1")
        _check_spread(self.spread)

    def reached_flops(self, dtype: str, share: float = REACHED) -> float:
        """Return measured matmul throughput, or else `share` of the peak. Raises JobError if neither is known."""
        if dtype in self.matmul_flops:
            return self.matmul_flops[dtype]
        if dtype in self.peak_flops:
            return share * self.peak_flops[dtype]
        known = sorted({*self.matmul_flops, *self.peak_flops})
        raise JobError(f"{self.name} has no rate of {dtype} matmuls", nearest(dtype, known))


@dataclass(frozen=True)
class Switch:
    """In-switch reduction, as in NVSwitch, whose all-reduce time is independent of the device count."""

    setup_s: float
    bits_per_s: float

    def __post_init__(self) -> None:
        _not_negative(self, "setup_s")
        _positive(self, "bits_per_s")

    def reduce_s(self, nbytes: float) -> float:
        """Seconds of an all-reduce.

        >>> Switch(1.0, 80.0).reduce_s(10)
        2.0
        """
        return self.setup_s + 8 * nbytes / self.bits_per_s


@dataclass(frozen=True)
class Link:
    """A communication link. Raises JobError if a value is out of range.

    `latency_s` is half the median one-byte round trip. `curve` holds (payload bytes, bits per second) for back-to-back
    payloads, excluding latency. A larger payload must not take less time than a smaller one.
    """

    name: str
    kind: Kind
    latency_s: float
    curve: tuple[tuple[int, float], ...]
    spread: Spread = field(default_factory=dict)
    source: str = ""
    switch: Switch | None = None

    def __post_init__(self) -> None:
        _choice("kind", self.kind, get_args(Kind))
        _not_negative(self, "latency_s")
        if not self.curve:
            raise JobError("curve is empty", "give pairs of payload bytes and bits per second, as [[1000, 1e9]]")
        last_bytes = 0
        last_s = 0.0
        for payload_bytes, bits_per_s in self.curve:
            _at_least("curve's payload", payload_bytes, 1)
            _above_zero(f"curve's rate of {payload_bytes} bytes", bits_per_s)
            if payload_bytes <= last_bytes:
                raise JobError(f"curve has {payload_bytes} bytes after {last_bytes}", "sort it by payload, each once")
            taken_s = 8 * payload_bytes / bits_per_s
            if taken_s < last_s * (1 - 1e-9):
                what = (
                    f"curve: {payload_bytes} bytes take {taken_s:.3g} s, less than the {last_s:.3g} s of {last_bytes}"
                )
                raise JobError(what, "correct the rates so that larger payloads take longer")
            last_bytes = payload_bytes
            last_s = taken_s
        _check_spread(self.spread)

    def transfer_s(self, nbytes: float) -> float:
        """Seconds from when a payload is sent until all of it has arrived. Raises JobError for less than 0 bytes.

        >>> Link("a", "tcp", 0.5, ((1, 8.0), (100, 80.0))).transfer_s(10)  # 1 B takes 1 s, 100 B take 10 s
        3.6622776601683795
        """
        return self.latency_s + self.busy_s(nbytes)

    def busy_s(self, nbytes: float) -> float:
        """Seconds that a payload keeps the link from the next one: the transfer without the latency.

        Between the payloads of the curve the time is interpolated in log space; outside, the rate is that of the
        nearest. Raises JobError for less than 0 bytes.
        """
        if not nbytes >= 0:
            raise JobError(f"{nbytes} bytes over link {self.name!r}", "a payload has 0 bytes or more")
        low_bytes, low_rate = self.curve[0]
        if nbytes <= low_bytes:
            return 8 * nbytes / low_rate
        for high_bytes, high_rate in self.curve[1:]:
            if nbytes <= high_bytes:
                low_s = 8 * low_bytes / low_rate
                high_s = 8 * high_bytes / high_rate
                share = math.log(nbytes / low_bytes) / math.log(high_bytes / low_bytes)
                return min(max(low_s * (high_s / low_s) ** share, low_s), high_s)
            low_bytes = high_bytes
            low_rate = high_rate
        return 8 * nbytes / low_rate


@dataclass(frozen=True)
class InRun:
    """Overhead in a run of one worker and one server. `computing` and `exchange` are slowdown factors relative to
    isolated measurements. `worker_s` and `server_s` are CPU time per step off the critical path, which matters when
    cores are shared. Raises JobError if a value is out of range."""

    computing: float = 1.0
    exchange: float = 1.0
    worker_s: float = 0.0
    server_s: float = 0.0

    def __post_init__(self) -> None:
        _positive(self, "computing", "exchange")
        _not_negative(self, "worker_s", "server_s")


@dataclass(frozen=True)
class Model:
    """A model's measured step on one device. Raises JobError if a value is out of range.

    `together` is the relative core speed when all cores run the model. `crowded` is the extra slowdown factor when
    three processes share a core. These and `in_run` are None if not measured.
    """

    name: str
    device: str
    parameters: int
    parameters_bytes: int
    threads: int
    forward_s: float
    backward_s: float
    optimizer_s: float
    optimizer: str = ""
    spread: Spread = field(default_factory=dict)
    together: float | None = None
    in_run: InRun | None = None
    crowded: float | None = None

    def __post_init__(self) -> None:
        _not_negative(self, "parameters", "parameters_bytes", "threads", "forward_s", "backward_s", "optimizer_s")
        _positive(self, "together", "crowded")
        _check_spread(self.spread)

    @property
    def jitter(self) -> float:
        """The relative standard deviation of forward plus backward time, or 0 if unknown."""
        ends = [self.spread.get(key, (0.0, 0.0)) for key in ("forward_s", "backward_s")]
        low_s, high_s = (sum(end[i] for end in ends) for i in (0, 1))
        return deviation(low_s, self.forward_s + self.backward_s, high_s)

    @property
    def step_s(self) -> float:
        """Forward, backward and optimizer together."""
        return self.forward_s + self.backward_s + self.optimizer_s


def deviation(low: float, middle: float, high: float) -> float:
    """Estimate the relative standard deviation of a normal variable from its 10th, 50th and 90th percentiles.

    >>> round(deviation(9.0, 10.0, 11.0), 3)
    0.078
    """
    return max(0.0, (high - low) / (2 * 1.2816 * middle)) if middle else 0.0


@dataclass(frozen=True)
class Work:
    """A linear model of single-thread time: per step, per tensor and per byte. Raises JobError if negative."""

    step_s: float = 0.0
    tensor_s: float = 0.0
    byte_s: float = 0.0

    def __post_init__(self) -> None:
        _not_negative(self, "step_s", "tensor_s", "byte_s")


@dataclass(frozen=True)
class Exchange:
    """Exchange costs over one link type: the worker pushes gradients (`push`) and loads weights (`take`); the server
    receives gradients (`stage`) and sends weights (`send`)."""

    name: str
    push: Work
    stage: Work
    send: Work
    take: Work

    def __post_init__(self) -> None:
        _choice("name", self.name, ("shm", "unix", "tcp"))


@dataclass(frozen=True)
class Serving:
    """Link-independent server costs: `sum` per contribution, and `update` by optimizer name. `together` is the relative
    core speed when all cores are busy. `worker_bytes` and `server_bytes` are resident memory without a model. Raises
    JobError if a value is out of range."""

    sum: Work
    update: dict[str, Work]
    together: float = 1.0
    worker_bytes: int = 0
    server_bytes: int = 0

    def __post_init__(self) -> None:
        _positive(self, "together")
        _not_negative(self, "worker_bytes", "server_bytes")


@dataclass(frozen=True)
class Profile:
    """A host's hardware and measurements. Raises JobError if two entries of one list share a name."""

    name: str
    measured_on: datetime.date
    host: Host = field(default_factory=Host)
    devices: tuple[Device, ...] = ()
    links: tuple[Link, ...] = ()
    models: tuple[Model, ...] = ()
    exchanges: tuple[Exchange, ...] = ()
    serving: Serving | None = None
    groups: Groups | None = None

    def __post_init__(self) -> None:
        for key in ("devices", "links", "models", "exchanges"):
            for name, count in Counter(item.name for item in getattr(self, key)).items():
                if count > 1:
                    raise JobError(f"{key} holds {name!r} {count} times", "give each a name of its own")

    def device(self, name: str) -> Device:
        """The device called `name`. Raises JobError, with the nearest name, where there is none."""
        return _named("device", name, self.devices)

    def link(self, name: str) -> Link:
        """The link called `name`. Raises JobError, with the nearest name, where there is none."""
        return _named("link", name, self.links)

    def exchange(self, name: str) -> Exchange:
        """The exchange over the link `name`. Raises JobError, with the nearest name, where there is none."""
        return _named("exchange", name, self.exchanges)

    def model(self, name: str) -> Model:
        """The model called `name`. Raises JobError, with the nearest name, where there is none."""
        return _named("model", name, self.models)


def _named[T](kind: str, name: str, items: Iterable[T]) -> T:
    known = {getattr(item, "name", ""): item for item in items}
    if name not in known:
        raise JobError(f"the profile has no {kind} {name!r}", nearest(name, list(known)))
    return known[name]


def _not_negative(entry: object, *keys: str) -> None:
    for key, value in _figures(entry, keys):
        _at_least(key, value, 0)


def _positive(entry: object, *keys: str) -> None:
    for key, value in _figures(entry, keys):
        _above_zero(key, value)


def _figures(entry: object, keys: Iterable[str]) -> Iterator[tuple[str, float]]:
    """Yield the name and the value of each figure in these fields. A field may be a table of figures, or unset."""
    for key in keys:
        value = getattr(entry, key)
        if isinstance(value, dict):
            yield from ((f"{key}.{name}", each) for name, each in value.items())
        elif value is not None:
            yield key, value


def _at_least(key: str, value: float, low: float) -> None:
    if not low <= value < math.inf:
        raise JobError(f"{key} = {value}", f"{key} is {low} or more")


def _above_zero(key: str, value: float) -> None:
    if not 0 < value < math.inf:
        raise JobError(f"{key} = {value}", f"{key} is more than 0")


def _choice(key: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise JobError(f"{key} = {value!r}", nearest(str(value), list(choices)))


def _check_spread(spread: Spread) -> None:
    for key, (low, high) in spread.items():
        if not 0 <= low <= high < math.inf:
            raise JobError(f"spread of {key} = [{low}, {high}]", "give the 10th percentile, then the 90th")
