"""The `parallel` setting: how each worker splits its model over several ranks."""

import dataclasses
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from paceline.config import tensor_styles, values
from paceline.errors import JobError, nearest
from paceline.utils.user_input import canonical

DIMENSIONS = ("pipeline", "fsdp", "tensor")
"""The dimensions of a worker's rank mesh, outermost first. Tensor ranks communicate most, so they are neighbours."""

MICRO_BATCHES_PER_RANK = 4
"""The default, which keeps the bubble below a fifth of a step."""

SPLIT_KEYS = ("shares", "turns", "cuts", "micro_batches", "schedule")
"""The keys that describe a split of `machines`, which then do not choose one."""

WHOLE_MODEL_KEYS = ("shares", "turns")
"""With these, each machine holds the whole model."""

MAX_RANKS = 65_536


@dataclass(frozen=True)
class Parallel:
    """How each worker splits its model. A worker consists of `fsdp * pipeline * tensor` processes, called ranks.

    Raises:
        JobError: A value has the wrong type, is out of range, or contradicts another one.

    >>> Parallel(fsdp=2, pipeline=4).ranks
    8
    """

    fsdp: int = 1
    """The number of ranks that shard weights, gradients and optimizer state. Each reads its own batch."""
    pipeline: int = 1
    """The number of ranks that each hold a part of the model's blocks."""
    tensor: int = 1
    """The number of ranks that split the matrix multiplications inside each block."""
    micro_batches: int = 0
    """The number of micro-batches into which a pipeline divides a batch; 0 chooses it from the number of stages."""
    schedule: Literal["auto", "gpipe", "interleaved", "1f1b"] = "auto"
    """The pipeline schedule. "auto" is GPipe under `loss.backward()`, and 1F1B under `worker.backward()`."""
    blocks: tuple[str, ...] = ()
    """The names of the model's repeated blocks. By default they are found automatically."""
    tensor_plan: dict[str, str] = dataclasses.field(default_factory=dict, hash=False)
    """Tensor-parallel styles by layer name. It replaces the model's own `tp_plan` and the built-in rules."""
    cuts: tuple[int, ...] = ()
    """The index of the first block of each pipeline stage after the first. By default, stages are balanced."""
    replicate: tuple[str, ...] = ()
    """The names of embeddings or heads that all pipeline stages hold, because the model uses their weights directly."""
    shares: tuple[float, ...] = ()
    """With `machines`, each one holds the whole model in place of a stage, and computes this share of each batch."""
    automatic: bool = False
    """Whether `machines` measure themselves, and choose turns, a divided batch, a pipeline or fewer machines. It is
    their default if no other key but `blocks` or `replicate` is given."""
    turns: tuple[float, ...] = ()
    """With `machines`, each one holds the whole model, and computes this share of a step's accumulated passes."""

    def __post_init__(self) -> None:
        fields = vars(self)  # The dataclass is frozen.
        for key in ("blocks", "cuts", "replicate", "shares", "turns"):
            if isinstance(fields[key], str | int):
                fields[key] = str(fields[key]).replace(",", " ").split()
        fields["tensor_plan"] = tensor_styles.parse_table(fields["tensor_plan"])
        for key, kind in values.field_types(Parallel).items():
            fields[key] = values.convert(f"parallel.{key}", kind, fields[key])
        for key in DIMENSIONS:
            if fields[key] < 1:
                raise JobError(f"parallel.{key} = {fields[key]}", "give a number of ranks, 1 or more")
        if self.ranks > MAX_RANKS:
            raise JobError(f"parallel = {self} needs {self.ranks:,} ranks per worker", f"use at most {MAX_RANKS:,}")
        if self.micro_batches < 0:
            raise JobError(f"parallel.micro_batches = {self.micro_batches}", "give 1 or more, or 0 for the default")
        if self.cuts:
            self._check_cuts()
        for key in WHOLE_MODEL_KEYS:
            if not all(0 < share < math.inf for share in fields[key]):
                fix = "give a positive number for each machine, such as 3,1"
                raise JobError(f"parallel.{key} = {list(fields[key])}", fix)
        given = [key for key in SPLIT_KEYS if fields[key] not in ((), 0, "auto")]
        if self.automatic and given:
            raise JobError(f"parallel.automatic with parallel.{given[0]}, which it chooses", "leave one of them out")
        if self.turns and (other := [key for key in given if key != "turns"]):
            raise JobError(
                f"parallel.turns computes whole passes, so it excludes parallel.{other[0]}", "leave one of them out"
            )
        if self.shares and (self.cuts or self.schedule != "auto"):
            raise JobError("parallel.shares with a pipeline's cuts or schedule", "leave one of them out")

    def _check_cuts(self) -> None:
        what = f"parallel.cuts = {list(self.cuts)}"
        stages = len(self.cuts) + 1
        if self.cuts[0] < 1 or list(self.cuts) != sorted(set(self.cuts)):
            raise JobError(what, "give increasing block indices, 1 or more")
        if self.pipeline == 1:
            raise JobError(f"{what} without a pipeline", f"set parallel.pipeline = {stages}")
        if self.schedule == "interleaved" and (stages % self.pipeline or stages == self.pipeline):
            fix = f"give {2 * self.pipeline - 1} cuts for two stages per rank, or {3 * self.pipeline - 1} for three"
            raise JobError(f"{what} makes {stages} stages, which {self.pipeline} ranks cannot interleave", fix)
        if self.schedule != "interleaved" and stages != self.pipeline:
            fix = f"give {self.pipeline - 1}, one for each stage after the first"
            raise JobError(f"{what} has {len(self.cuts)} cuts for pipeline = {self.pipeline}", fix)

    @property
    def ranks(self) -> int:
        """The number of processes in one worker."""
        return self.fsdp * self.pipeline * self.tensor

    def to_table(self) -> dict[str, Any]:
        """Return the settings that differ from their defaults, as plain values."""
        defaults = vars(Parallel())
        changed = {key: value for key, value in dataclasses.asdict(self).items() if value != defaults[key]}
        if self.automatic or self.shares or self.turns:  # `machines` implies them.
            changed = {key: value for key, value in changed.items() if key not in ("pipeline", "automatic")}
        return {key: list(value) if isinstance(value, tuple) else value for key, value in changed.items()}

    def __str__(self) -> str:
        table = self.to_table()
        lists = {key: ",".join(map(str, value)) for key, value in table.items() if isinstance(value, list)}
        return ",".join(f"{key}={value}" for key, value in (table | lists).items()) or "none"


def canonical_key(typed: str) -> str:
    """Return the field of `Parallel` that `typed` spells, or else `typed` itself."""
    return canonical(typed, values.field_types(Parallel))


def given_settings(value: Any) -> dict[str, Any]:
    """Return the settings that a table or a short form names, under their field names. Raises JobError.

    >>> given_settings("Pipeline=2, micro-batches=8")
    {'pipeline': '2', 'micro_batches': '8'}
    """
    if isinstance(value, Parallel):
        return value.to_table() | ({"automatic": True} if value.automatic and value.pipeline == 1 else {})
    if value is None or (isinstance(value, str) and value.strip().lower() in ("", "none", "off")):
        return {}
    if isinstance(value, str) and re.match(r"\s*[\w-]+\s*[=:]", value):
        words = re.split(r"(?:^|[,\s])\s*([\w-]+)\s*[=:]\s*", value.strip())
        pairs = list(zip(words[1::2], words[2::2], strict=True))
    elif isinstance(value, Mapping):
        pairs = list(value.items())
    else:
        fix = 'give a table such as {"fsdp": 2}, or text such as "pipeline=2,micro_batches=8"'
        raise JobError(f"parallel = {value!r}", fix)
    known = list(values.field_types(Parallel))
    given = dict[str, Any]()
    for typed, item in pairs:
        if (key := canonical_key(str(typed))) not in known:
            raise JobError(f"unknown setting 'parallel.{key}'", nearest(key, known))
        if given.setdefault(key, item) != item:
            raise JobError(f"parallel.{key} is given as both {given[key]!r} and {item!r}", "give it once")
    return given


def parse(value: Any, machines: int = 1) -> Parallel:
    """Return the split that a `Parallel`, a table or a short form describes. Raises JobError.

    >>> str(parse("cuts=4", machines=2))
    'pipeline=2,cuts=4'
    >>> parse(None, machines=2).automatic
    True
    """
    given = given_settings(value)
    if given.get("shares") and "pipeline" in given:
        raise JobError("parallel.shares divides the batch, and parallel.pipeline the model", "leave one of them out")
    if given.get("turns") and "pipeline" in given:
        raise JobError("parallel.turns shares the passes, and parallel.pipeline the model", "leave one of them out")
    if 1 < machines <= MAX_RANKS and all(str(given.get(key, 1)) == "1" for key in DIMENSIONS):
        return Parallel(**{"automatic": given.keys().isdisjoint(SPLIT_KEYS), **given, "pipeline": machines})
    return Parallel(**given)
