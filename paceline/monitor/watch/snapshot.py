"""The state of a run at one moment, as the terminal, the page and Prometheus show it."""

from msgspec import Struct

from paceline.store.events.time_left import Estimate

Points = list[tuple[float, float]]

MAX_CURVES = 8
MAX_METRICS = 1000


class Finding(Struct):
    """A bottleneck. `kind` is straggler, network, server, data, staleness or bubble."""

    kind: str
    title: str
    evidence: str
    advice: str


class WorkerState(Struct):
    """A worker. `steps` and the bytes are totals; the other figures describe its recent steps."""

    worker: int
    status: str
    steps: int = 0
    loss: float | None = None
    step_s: float = 0.0
    staleness: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0
    shares: dict[str, float] = {}
    bubble: float | None = None


class RankState(Struct):
    """A rank of a run with `ddp`. Its calls and bytes are totals.

    Attributes:
        waiting: The share of the last `window_s` seconds in which its program has waited for a call.
        waits_most_for: The rank whose messages it has lacked for longest in that time.
        call: The call for which it waits now, if any.
        missing: The ranks whose messages that call still needs.
    """

    rank: int
    host: str
    calls: int
    bytes_in: int
    bytes_out: int
    window_s: float
    waiting: float
    waits_most_for: int | None
    call: str
    missing: list[int]


class ServerState(Struct):
    """A server. `busy` is the share of recent time in which it was not waiting for a message."""

    server: int
    busy: float | None
    bytes_in: int
    bytes_out: int


class DeviceState(Struct):
    """An accelerator. `used_bytes` is what one process's allocator holds on it."""

    name: str
    used_bytes: int
    total_bytes: int


class MemoryState(Struct):
    """A process's last sample. `available_bytes` is what it can still get of its host's `total_bytes`."""

    process: str
    host: str
    resident_bytes: int
    available_bytes: int
    total_bytes: int
    devices: list[DeviceState]


class StageState(Struct):
    """A pipeline rank. It is `idle` for a share of the step. A span has its kind, micro-batch, start and end."""

    rank: int
    idle: float
    host: str = ""
    blocks: str = ""
    spans: list[tuple[str, int, float, float]] = []


class PipelineState(Struct):
    """A worker's last sampled `step`, whose passes took `seconds`. `bubble` is the mean idle share of its stages."""

    worker: int
    step: int
    seconds: float
    bubble: float
    stages: list[StageState]


class Chart(Struct):
    """Named curves.

    Attributes:
        series: The curves over seconds of training or, in a federation, over rounds.
        by_step: The same curves over steps. A federation has none.
        kind: "metric", "learning_rate" or "system".
        metric: The name under which the script has logged a metric.
        last: The latest value of a metric or the learning rate.
        has_gaps: Whether a metric had values that are not finite, which the curves leave out.
    """

    title: str
    series: dict[str, Points]
    by_step: dict[str, Points] = {}
    kind: str = "system"
    metric: str = ""
    last: float | None = None
    has_gaps: bool = False


class Mark(Struct):
    """An entry of the timeline, `at` a point of the snapshot's `axis`. `kind` is checkpoint, failure or info."""

    at: float
    kind: str
    text: str
    step: float | None = None


class Snapshot(Struct):
    """A run. `figures` has the keys of `FIGURES` that apply, and `verdict` explains an empty list of `findings`.

    `state` and `detail` are those of `protocol.status.Status`, or "silent". The coarser `status` is "running" from the
    first step until the run has an outcome.
    """

    name: str = ""
    state: str = ""
    detail: str = ""
    status: str = "starting"
    settings: str = ""
    error: str = ""
    axis: str = "seconds"
    progress: Estimate | None = None
    figures: dict[str, float] = {}
    metrics: dict[str, float] = {}
    """The last value of each logged metric."""
    findings: list[Finding] = []
    verdict: str = "There is too little data for a diagnosis."
    workers: list[WorkerState] = []
    ranks: list[RankState] = []
    servers: list[ServerState] = []
    memory: list[MemoryState] = []
    pipelines: list[PipelineState] = []
    charts: list[Chart] = []
    timeline: list[Mark] = []
    choice: list[str] = []
    """The lines that explain how `machines` have chosen to share the work."""
    notes: list[str] = []
    scanning: bool = False
    is_pooled: bool = False
    """Whether several machines form the only worker. Displays then speak of machines."""

    @property
    def is_over(self) -> bool:
        return self.status not in ("starting", "running", "silent")


FIGURES = {
    "training_seconds": "Training time",
    "updates": "Updates",
    "rounds": "Rounds",
    "loss": "Loss",
    "learning_rate": "Learning rate",
    "examples_per_second": "Examples/s",
    "staleness": "Staleness",
    "sent_bytes": "Sent",
    "received_bytes": "Received",
    "machine_bytes": "Between machines",
    "checkpoints": "Checkpoints",
    "failures": "Failures",
    "epsilon": "Client-level ε",
    "example_epsilon": "Example-level ε",
}
"""The label of each headline figure, by its Prometheus name."""
