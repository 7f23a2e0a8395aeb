"""The state of a run at one moment, as the terminal, the page and Prometheus show it."""

from __future__ import annotations

from msgspec import Struct

Points = list[tuple[float, float]]


class Finding(Struct):
    """A bottleneck. `kind` is straggler, network, server, data or staleness."""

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


class ServerState(Struct):
    """A server. `busy` is the share of recent time in which it was not waiting for a message."""

    server: int
    busy: float | None
    bytes_in: int
    bytes_out: int


class Chart(Struct):
    """Named curves over seconds of training or, in a federation, over rounds."""

    title: str
    series: dict[str, Points]


class Mark(Struct):
    """An entry of the timeline, on the charts' axis. `kind` is checkpoint, failure or info."""

    at: float
    kind: str
    text: str


class Snapshot(Struct):
    """A run. `figures` has the keys of `FIGURES` that apply, and `verdict` explains an empty list of `findings`."""

    name: str = ""
    status: str = "starting"
    settings: str = ""
    error: str = ""
    axis: str = "seconds"
    figures: dict[str, float] = {}
    findings: list[Finding] = []
    verdict: str = "There is too little data for a diagnosis."
    workers: list[WorkerState] = []
    servers: list[ServerState] = []
    charts: list[Chart] = []
    timeline: list[Mark] = []
    notes: list[str] = []
    scanning: bool = False

    @property
    def is_over(self) -> bool:
        return self.status not in ("starting", "running", "silent")


FIGURES = {
    "training_seconds": "Training time",
    "updates": "Updates",
    "rounds": "Rounds",
    "loss": "Loss",
    "examples_per_second": "Examples/s",
    "staleness": "Staleness",
    "sent_bytes": "Sent",
    "received_bytes": "Received",
    "checkpoints": "Checkpoints",
    "failures": "Failures",
    "epsilon": "Client-level ε",
    "example_epsilon": "Example-level ε",
}
"""The label of each headline figure, by its Prometheus name."""
