"""The summaries by which workers are compared. Most travel inside other messages; see `protocol/agreement/`."""

# ruff: noqa: RUF012 - msgspec copies an empty default for each instance.

from typing import Any

from paceline.protocol.messages.base import Message
from paceline.utils.records import Record

Summary = tuple[float, float]
"""A weighted sum of some numbers, and the magnitude that its rounding error is relative to."""


class DataSample(Record):
    """The fingerprint of a dataset's contents and order."""

    length: int
    fields: dict[str, tuple[list[Summary], list[Summary]]]
    """Two reads of each field of the sampled examples. They differ by the noise of random augmentation."""
    blocks: dict[str, list[Summary]] = {}
    """For a dataset that consists of tensors, each tensor in equal blocks of examples."""
    is_stored: bool = False
    """Whether reading an example runs none of the script's code, so that it cannot be random."""


class Setup(Record):
    """What a process runs. Only entries that two processes both have are compared."""

    files: dict[str, tuple[str, str]] = {}
    """The file name and content hash of the script and its local imports, by module name."""
    arguments: list[str] | None = None
    versions: dict[str, str] = {}
    string_hash: int = 0
    """The hash of a fixed string, which tells whether sets of strings have the same order."""
    data: DataSample | None = None
    """Set if the training data is divided, so that all must have the same."""
    may_differ: bool = False
    """Whether other data on another worker can be right, as with augmentation that the script seeds for each."""
    is_alone: bool = False
    """Whether the run has no other process to agree with. Its `files` then serve only a later resume."""
    accepts_changes: bool = False
    """Whether the user lets a resume continue with other `files` than its checkpoint's."""


class WeightSample(Record):
    """The digests of a process's parameters at one check. A digest is 0 if its tensor is not compared."""

    number: int
    versions: tuple[int, ...]
    """The updates in these weights. It is empty if the sample has only tensors that no update changes."""
    sampled: list[int]
    """A digest of some elements of each tensor."""
    whole: list[int] = []
    """At some checks, a digest of all elements of each tensor that `sampled` does not cover."""
    norms: list[float] = []
    """The norms of the sampled elements, for a comparison with other `hardware`."""
    hardware: str = ""
    """What has computed the weights, unless they are copies."""
    optimizer_steps: float = 0.0
    """The step count in the state of an optimizer that every worker steps."""


Clocks = tuple[int, int, float]
"""A worker's own steps, the run's updates, and the worker's position in the data in epochs."""


class Span(Record):
    """Settings that had these `values` at each of a worker's steps from `first` to `last`."""

    values: dict[str, Any]
    first: Clocks
    last: Clocks


class RandomStates(Message, tag="RandomStates"):
    """The hash of each global generator that a worker's first steps have drawn from. These must differ."""

    hashes: dict[str, str]


class UnweightedRows(Message, tag="UnweightedRows"):
    """The rows in the first step of a worker that has neither a loader nor a stated weight."""

    rows: int


class Mismatch(Message, tag="Mismatch"):
    """A warning from the coordinator that this worker differs from another."""

    text: str
