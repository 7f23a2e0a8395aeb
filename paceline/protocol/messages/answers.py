"""What the sequencer says to workers."""

from __future__ import annotations

from msgspec import Struct, field

from paceline.protocol.messages.core import Message
from paceline.protocol.messages.workers import Gpu


class Provide(Message, frozen=True):
    """Your initial values are everybody's: upload these pieces."""

    pieces: tuple[int, ...]


class WriteArchive(Message, frozen=True):
    """Write your frozen parameters and buffers to the run folder, and answer with `ArchiveWritten`."""


class Archived(Message, frozen=True):
    """The digests of the tensors in the frozen-weight archive, by name."""

    digests: dict[str, str]


class Member(Struct, frozen=True):
    """One of the workers that sum among themselves, and where the others reach it."""

    rank: int
    incarnation: int
    address: str
    host: str
    gpu: Gpu | None = None


class Group(Message, frozen=True):
    """Who sums together from now on, by rank; sums of an earlier generation that are not through are void, and are made
    again. The members of the ranks `new` first take values, buffers and the optimizers' state from `source`."""

    generation: int
    members: tuple[Member, ...]
    source: int
    new: tuple[int, ...] = ()


class Average(Message, frozen=True):
    """Training has ended: all these members take the average of their models."""

    group: Group


class Fill(Message, frozen=True):
    """Take part in the group's next sum of `part` with zeros, announce it as `step` with weight 0, and make the update
    that follows. The step is below -1, as it is none of the script's. In gossip: take part in all rounds up to `step`.
    """

    step: int
    part: int = 0


class Go(Message, frozen=True):
    """Begin the next step, from `version` of `part`. `step` is the finished one (-1 at the start), `staleness` and
    `discarded` what became of its contribution. The first also says how many `rounds` of batches an epoch has, and how
    many workers are on each of the `hosts`. With `stop` there is no next step: training ends here. With a `group`, that
    one sums from now on."""

    step: int
    version: int
    staleness: int = 0
    discarded: str = ""
    rounds: int = 0
    hosts: dict[str, int] = field(default_factory=dict)
    everything: bool = False
    """Not the part's values alone come, but those of all parts, at `versions`, and frozen parameters too."""
    stop: bool = False
    part: int = 0
    versions: tuple[int, ...] = ()
    group: Group | None = None
    norm: float | None = None
    """Of the averaged gradient, where it was clipped by that."""


class Now(Message, frozen=True):
    """The values of all parts, at these `versions`, are on their way: the answer to `Fetch`."""

    versions: tuple[int, ...]
    everything: bool = False


class Granted(Message, frozen=True):
    """A batch: these ranges of the epoch's order; and the newest values, for a worker that stood still."""

    grant: int
    epoch: int
    ranges: tuple[tuple[int, int], ...]
    now: Now | None = None


class Empty(Message, frozen=True):
    epoch: int


class Over(Message, frozen=True):
    epoch: int
    stop: bool = False
    """Training ends here."""
    now: Now | None = None
    """The values with which all go on."""


class CutDue(Message, frozen=True):
    """A cut is to be made: take your own state with each batch, and say so, until `SaveCut` comes. The run ends with
    the `last`, for which others are to hear now of all that steps have brought."""

    cut: int
    last: bool = False


class Halt(Message, frozen=True):
    """Change nothing of the shared model, as it is about to be copied for a cut; or `over`: go on."""

    over: bool = False


class Bye(Message, frozen=True):
    """The worker may end; the one told to `save` gets the final values of all parts, at `versions`, first and
    writes them."""

    save: bool
    versions: tuple[int, ...] = ()


class Lapsed(Message, frozen=True):
    """This worker's lease ran out: it was taken for lost, and may join again as its next incarnation."""


class Abort(Message, frozen=True):
    """The run ends with an error (to everybody)."""

    error: str
    what: str
    fix: str
