"""The events that paceline reads from its logs.

A class's name in snake case is its `kind` in the log, and it declares only the fields that are read. Every field has a
default, so that the logs of all releases decode. docs/reference/file-formats.md#events describes the format.
"""

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from paceline.protocol.actions import LEFT_WITH_CHECKPOINT

ACTIVITIES = {"computing": "compute_s", "sending": "send_s", "waiting": "wait_s", "no data": "idle_s"}
"""Maps each activity to the field of `Step` that holds its duration."""

EPSILONS = ("epsilon", "example_epsilon")

MEMORY_PERIOD_S = 5.0


class TypedEvent(Struct):
    """An event at the Unix time `t`. One of an unknown kind, or with fields of other types, has only this class."""

    t: float


class _Tagged(TypedEvent, tag_field="kind", tag=lambda name: re.sub(r"\B(?=[A-Z])", "_", name).lower()):
    """An event whose `kind` selects its class."""


class Traffic(_Tagged):
    """An event with the bytes that its process has moved since it started."""

    bytes_in: int = 0
    bytes_out: int = 0


# Any process


class Start(_Tagged):
    rounds: int = 0
    threads: int = 1


class Resume(_Tagged):
    pause_s: float = 0.0
    round: int = 0
    rounds: int = 0


class Error(_Tagged):
    type: str = ""
    message: str = ""
    fix: Any = ""  # A script's own exception may have an attribute of this name.

    @property
    def outcome(self) -> str:
        """What displays say of the process. One that has left with a checkpoint after SIGTERM has not failed."""
        return "suspended" if self.type == "Suspended" else "failed"


class End(Traffic):
    """The launcher writes the first four fields, and a server the others. A worker also has `peak_bytes`."""

    status: str = "unknown"
    error: str | None = None
    type: str = ""
    stolen: float = 0.0
    updates: int = 0
    apply_s: float = 0.0
    idle_s: float = 0.0
    cpu_s: float = 0.0
    peak_bytes: int = 0


class Status(_Tagged):
    """A change of `protocol.status.Status`. Server 0 logs the run's, and the launcher logs its own part in an end."""

    state: str = ""
    detail: str = ""


class DeviceMemory(Struct, array_like=True):
    name: str
    used_bytes: int
    total_bytes: int


class Memory(_Tagged):
    """The memory of a server or worker process. A split worker's leader also logs that of each other `rank`."""

    rank: int = 0
    host: str = ""
    pid: int = 0
    resident_bytes: int = 0
    available_bytes: int = 0
    total_bytes: int = 0
    devices: list[DeviceMemory] = []


# The launcher


class Job(_Tagged):
    argv: list[str] = []
    when: dict[str, Any] = {}
    via: str = "servers"
    every: int | str = 1
    codec: str = "none"
    autotune: bool = False
    machines: int = 1
    fewest_machines: int = 0
    ddp: bool = False
    workers: int = 0
    lease_s: float | None = 0.0  # JSON stores infinity as None.


class Hosts(_Tagged):
    network: str = ""


class Again(_Tagged):
    """The run restarts after it has `lost` a process."""

    lost: str = ""
    how: str = ""
    type: str = ""


class Prediction(_Tagged):
    """`account` is an encoded `StepProfile`, and `computing` the source of its compute time."""

    computing: str = ""
    account: dict[str, Any] = {}


# Workers


class Loader(_Tagged):
    batch_size: int = 0


class Model(_Tagged):
    """`spec` is an encoded `ModelSpec`."""

    spec: dict[str, Any] = {}


class Pretrained(_Tagged):
    """The description of a Hugging Face model, for `paceline export`."""

    model: dict[str, Any] = {}
    training_stage: int = 0


class Position(Struct, array_like=True, frozen=True):
    """How far a loop has come.

    Attributes:
        unit: What the loop counts: "step", "epoch" or "round".
        number: The current one, from 1.
        total: Their number, or 0 if it is unknown.
        share: The completed share of the current one, or None if its length is unknown.
        is_common: Whether the workers draw from one epoch, so that the foremost one has the run's position.
    """

    unit: str
    number: int
    total: int
    share: float | None = 1.0
    is_common: bool = False

    @property
    def done(self) -> float:
        """The number of completed units."""
        return self.number - 1 + (self.share or 0.0)


class Progress(_Tagged):
    """The end of an iteration of `worker.epochs`."""

    position: Position | None = None


class Step(Traffic):
    """A finished step of one optimizer group. `lr` is the highest of its param groups, and `min_lr` any lower one."""

    step: int = 0
    epoch: int = 0
    optimizer_index: int = msgspec.field(default=0, name="part")
    weight: float = 0.0
    version: int = 0
    staleness: int = 0
    discarded: bool = False
    compute_s: float = 0.0
    send_s: float = 0.0
    wait_s: float = 0.0
    idle_s: float = 0.0
    others_s: float = 0.0
    dispatch_s: float = 0.0
    cpu_s: float = 0.0
    rows: float | None = msgspec.field(default=None, name="examples")
    lr: float | None = None
    min_lr: float | None = None
    position: Position | None = None

    @property
    def seconds(self) -> float:
        return sum((self.compute_s, self.send_s, self.wait_s, self.idle_s))

    @property
    def examples(self) -> float:
        """The rows of the dataset. The log has them only if they differ from the weight."""
        return self.weight if self.rows is None else self.rows


class Log(_Tagged):
    """A call of `worker.log`. JSON stores a value that is not finite as None."""

    step: int = 0
    values: dict[str, float | None] = {}


class Now(_Tagged):
    doing: str = ""


class StageSpan(Struct, array_like=True):
    """One computation of a pipeline rank. Times count from the start of the step's first span."""

    rank: int
    stage: int
    micro_batch: int
    kind: str
    start_s: float
    end_s: float


class StageBlocks(Struct, array_like=True):
    """The host of a pipeline rank, and the number and the first and last names of its blocks."""

    rank: int
    host: str
    count: int
    first: str
    last: str


class Pipeline(_Tagged):
    """A sampled step. It has no spans if `machines` have ceased to form a pipeline."""

    step: int = 0
    spans: list[StageSpan] = []
    stages: list[StageBlocks] = []


class Arrangement(_Tagged):
    """The way that `machines` have chosen. Later events have its measured step. `idle` explains unused machines."""

    step: int = 0
    way: str = ""
    flags: str = ""
    predicted_s: float = 0.0
    measured_s: float = 0.0
    choosing_s: float = 0.0
    idle: list[str] = []
    candidates: list[str] = []
    """The lines that compare the machines and the ways."""
    is_joined: bool = False
    predicted_bytes: list[int] = []
    """Each machine's expected peak memory, above what it had used without the model before `prepare`."""
    text: str = ""
    """The choice or the measurement, in a sentence. A choice that only corrects the shares has none."""
    computing: int = 0
    """The number of machines that run the script."""
    alone_s: float | None = 0.0
    """Beside `measured_s`, the estimated step of the fastest machine that fits the model, or None if none does."""
    bottleneck: str = ""
    """Beside `measured_s`, a sentence that names the largest loss of time."""


class RepeatedWork(_Tagged):
    """The part of a step that `machines` do not share. `lines` has the advice, if that part is large."""

    step_s: float = 0.0
    repeated_s: float = 0.0
    lines: list[str] = []


# Servers


class Load(Traffic):
    seconds: float = 0.0
    busy: float = 0.0


class Code(_Tagged):
    """The hashes of the script and its local imports when training began or resumed, by file name."""

    files: dict[str, str] = {}


class Machine(_Tagged):
    """One of the `machines` has arrived."""

    host: str = ""
    device: str = ""


class Rank(Traffic):
    """A report of one `process` of a run with `ddp`. `protocol.messages.RankReport` describes the fields."""

    rank: int = 0
    host: str = ""
    process: str = ""
    calls: int = 0
    waited_s: float = 0.0
    waited_for_s: dict[int, float] = {}
    call: str = ""
    missing: list[int] = []


class MachineTraffic(_Tagged):
    """The bytes that all `machines` have sent to each other. A resume continues from its checkpoint's count."""

    nbytes: int = 0


class Contribution(Struct, array_like=True):
    worker: int
    step: int
    weight: float
    staleness: int


class Update(_Tagged):
    """An update of one optimizer group."""

    version: int = 0
    optimizer_index: int = msgspec.field(default=0, name="part")
    contributions: list[Contribution] = msgspec.field(default_factory=list, name="parts")
    rows: list[float] = msgspec.field(default_factory=list, name="examples")

    @property
    def examples(self) -> list[float]:
        """The rows of the dataset in each contribution. The log has them only if they differ from the weights."""
        weights = [each.weight for each in self.contributions]
        return self.rows if len(self.rows) == len(weights) else weights


class Epoch(_Tagged):
    epoch: int = 0
    examples: int = 0
    used: int = 0
    skipped: int = 0


class Plan(_Tagged):
    """The choice of `preset="auto"`."""

    every: int | str = 1
    codec: str = "none"
    stays_local: bool = False


class Slot(_Tagged):
    """The rank `worker` was given to a process whose host name and working folder are `origin`."""

    worker: int = 0
    origin: str = ""


class Join(_Tagged):
    worker: int = 0
    incarnation: int = 0


class Leave(_Tagged):
    worker: int = 0
    reason: str = ""

    @property
    def outcome(self) -> str:
        """What displays say of the worker, unless its own log records how it ended."""
        return {"finished": "finished", LEFT_WITH_CHECKPOINT: "suspended"}.get(self.reason, "lost")


class Discard(_Tagged):
    worker: int = 0
    reason: str = ""


class MissingData(_Tagged):
    worker: int = 0


class EndedEarly(_Tagged):
    """Ctrl-C on the last joined worker has ended the run, whose launcher still ends with the status "ok"."""


class Backend(_Tagged):
    """The backend that a job without `via` has chosen, if that is not the servers."""

    via: str = ""


class TrainingStage(_Tagged):
    """A later training phase begins. The class name gives the stored `kind`."""

    index: int = 0


class Notice(_Tagged):
    text: str = ""


class Cut(_Tagged):
    """The checkpoint with the number `cut`. The class name gives the stored `kind`."""

    cut: int = 0


class CutFailed(_Tagged):
    cut: int = 0
    text: str = ""


# A federation's server


class Connected(_Tagged):
    client: str = ""


class Disconnected(_Tagged):
    client: str = ""


class ClientEvent(_Tagged):
    round: int = 0
    client: str = ""
    reason: str = ""
    phase: str = "train"


class ClientUpdate(ClientEvent, tag="update"):
    """A valid update. A masked one has no `weight`."""

    seconds: float = 0.0
    weight: float | None = None
    metrics: dict[str, float | None] = {}


class Dropout(ClientEvent):
    """A client did not answer. One whose limits forbid the task explains that in `detail`."""

    detail: str = ""


class Rejected(ClientEvent):
    """A client's answer was invalid."""


class Revoked(ClientEvent):
    """A client's key was revoked."""


class RefusedMetric(ClientEvent):
    """A client's value was left out of a metric."""

    metric: str = ""


class Initial(_Tagged):
    """A client supplied the untrained model."""

    client: str = ""


class Check(_Tagged):
    """The `clients` were compared before training. A difference has the subject, a site, its value and the others'.
    The data of the `changed` sites differs from that in the statistics."""

    round: int = 0
    passed: bool = False
    clients: list[str] = []
    differences: list[list[Any]] = []
    changed: list[str] = []


class Statistics(_Tagged):
    """Statistics were pooled over `clients` sites, of which `withheld` left out values because of their `min_count`."""

    name: str = ""
    clients: int = 0
    withheld: int = 0
    masked: bool = False


class Outcome(_Tagged):
    """The end of a round, an evaluation or the run. `fields` is the whole event, which users and trackers get."""

    round: int = 0
    reason: str = ""
    metrics: dict[str, float | None] = {}
    fields: dict[str, Any] = {}

    @property
    def privacy(self) -> dict[str, Any]:
        """The stated guarantee, if any, or why it was `withdrawn`. An infinite ε is None."""
        return {key: self.fields[key] for key in (*EPSILONS, "delta", "not_covered", "withdrawn") if key in self.fields}


class Round(Outcome):
    """An attempt at a round. Earlier releases wrote no `attempt`, and never repeated a round."""

    status: str = "applied"
    attempt: int | None = None
    skipped: bool = False
    offline: list[str] | None = None
    updates: int = 0
    seconds: float = 0.0
    bytes_up: int = 0
    bytes_down: int = 0

    @property
    def closed(self) -> int:
        """The number of rounds that will not be attempted again."""
        return self.round - (self.status != "applied" and self.attempt is not None and not self.skipped)


class Evaluation(Outcome):
    """The metrics of the global model."""

    is_best: bool = False


class Finish(Outcome):
    failure: str | None = None
    skipped: int = 0
    failing_sites: int = 0

    def status(self, has_all_rounds: bool) -> str:
        """Return how the run ended. Earlier releases gave the reason "completed" even if no round was applied."""
        if self.failure and self.reason != "paused":
            return "failed"
        return "incomplete" if self.reason == "completed" and not (has_all_rounds or self.skipped) else self.reason


def applied_rounds(attempts: Iterable[Round], closed: int) -> int:
    """Count the applied rounds among the first `closed`. A server killed after its checkpoint writes no event."""
    statuses = {each.round: each.status for each in attempts if each.round <= closed}
    return closed - sum(status != "applied" for status in statuses.values())


_TRAINING = msgspec.json.Decoder(
    (Start | Resume | Error | End | Job | Hosts | Again | Prediction)
    | (Loader | Model | Pretrained | Step | Log | Now | Pipeline | Arrangement | RepeatedWork)
    | (Load | Update | Epoch | Plan | Join | Leave | Discard | MissingData | Notice | Cut | CutFailed)
    | (TrainingStage | Backend | Memory | Progress | Slot | Status | Machine | MachineTraffic | Code | EndedEarly)
    | Rank,
    strict=False,
)
_FEDERATED = msgspec.json.Decoder(
    (Start | Resume | Connected | Disconnected | Initial | Check | Statistics)
    | (ClientUpdate | Dropout | Rejected | Revoked | RefusedMetric | Round | Evaluation | Finish),
    strict=False,
)
_UNKNOWN = msgspec.json.Decoder(TypedEvent)


def decode(path: Path, lines: Iterable[bytes]) -> Iterator[TypedEvent]:
    """Decode lines of the log `path`, and skip those that are not events, such as a killed process's last line."""
    decode_line = (_FEDERATED if path.stem == "server" else _TRAINING).decode
    for line in lines:
        try:
            event = decode_line(line)
            if isinstance(event, Outcome):
                event.fields = msgspec.json.decode(line)
        except msgspec.DecodeError, UnicodeDecodeError:
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                yield _UNKNOWN.decode(line)
        else:
            yield event


def kind_of(event_type: type[TypedEvent]) -> str:
    """Return the `kind` that stands for a class in the log."""
    return str(event_type.__struct_config__.tag)
