"""What workers say to the sequencer."""

from __future__ import annotations

from typing import Any

from msgspec import Struct, field

from paceline.protocol.messages.autotune import LinkSpeed
from paceline.protocol.messages.core import Message
from paceline.state.spec import ModelSpec


class DataSpec(Struct, frozen=True):
    """The data of an epoch: how many examples, and how many this worker takes at a time; `examples = 0`: each worker
    brings its own. Batches that a loader's own sampler makes are dealt whole: each counts as one example here."""

    examples: int = 0
    batch: int = 1
    drop_last: bool = False


class Gpu(Struct, frozen=True):
    """What a worker's model is on: a name that no other device has, and where those meet that sum from GPU to GPU."""

    name: str
    address: str


class Register(Message, frozen=True):
    """A worker's model, optimizers and data are prepared. `host`: the machine that it is on (see `wire.pulse`);
    `address`: where the other workers reach it, where they exchange among themselves; `gpu`: what else it can do so
    over."""

    spec: ModelSpec
    data: DataSpec
    address: str = ""
    host: str = ""
    gpu: Gpu | None = None
    link: LinkSpeed | None = None
    digests: dict[str, str] = field(default_factory=dict)
    """The hash of each parameter and buffer, by name."""
    near: tuple[int, ...] = ()
    """The servers on this worker's host."""
    has_folder: bool = True
    """Whether this worker writes to the run folder directly."""


class ArchiveWritten(Message, frozen=True):
    """The frozen-weight archive is in the run folder, unless there was a `problem`."""

    problem: str = ""


class Digest(Message, frozen=True):
    """A worker has taken everybody's values: a hash over them, "" where they are not those that the run began with."""

    digest: str
    generation: int = 0
    """Of the group in which it took them."""


class Order(Message, frozen=True):
    """How many examples `epoch` has, and a hash of their order, the same on every worker ("": it has none)."""

    epoch: int
    examples: int
    digest: str = ""


class Take(Message, frozen=True):
    """The next batch of `epoch`, please; see `members.ledger.Take`."""

    epoch: int
    wait: bool


class GiveBack(Message, frozen=True):
    """Batches that this worker has not used: left out for good (`skip`), or the next that it takes. So are those that
    it was granted `since` this one, which it has not heard of."""

    grants: tuple[int, ...]
    skip: bool = False
    since: int | None = None


class Leave(Message, frozen=True):
    """This worker takes no more of `epoch`."""

    epoch: int


class Stop(Message, frozen=True):
    """Let the run end well, for all workers, after the step that is under way."""


class Begun(Message, frozen=True):
    """The gradient of this step is on its way into the group's sum: whoever has none is to fill in."""

    step: int
    part: int = 0
    generation: int = 0
    round: int = 0
    """Of gossip, in this generation."""


class Parted(Message, frozen=True):
    """The links of this group broke, though nobody may be lost."""

    generation: int


class Announce(Message, frozen=True):
    """A contribution to `part`: its gradient goes to the shards, or is in the group's sum. `groups` are the optimizer's
    hyperparameters as they stand; without `pushed` there is no gradient (it was not finite, or of no weight)."""

    step: int
    version: int
    weight: float
    grants: tuple[int, ...]
    groups: tuple[dict[str, Any], ...]
    max_norm: float | None = None
    max_value: float | None = None
    pushed: bool = True
    applied: bool = False
    """The worker has made this step on the shared model itself."""
    redone: dict[int, int] = field(default_factory=dict)
    """How many pieces were pushed again, by shard, as their gradients had changed after they were sent."""
    table_lrs: tuple[float, ...] = ()
    """The learning rate of each sparse table as it stands."""
    changed: bool = False
    """The script has changed values or the optimizer's state; the shards have them as `Edit` and `EditState`."""
    total: float = 0.0
    """The sum of the gradient's elements, by which equal gradients are known."""
    given: str = ""
    """A digest of what the model was given in this step, by which equal data are known. Only in the first steps."""
    part: int = 0
    generation: int = 0
    """Of the group that has summed it."""


class Changed(Message, frozen=True):
    """The script has changed values or the optimizer's state, and looks at them, or ends, before it contributes. It
    `repeats` what another worker has done, where that was found out without the sequencer."""

    repeats: bool = False


class Fetch(Message, frozen=True):
    """The newest values, please (worker to sequencer)."""


class FetchState(Message, frozen=True):
    """The optimizer's state, please."""


class CaughtUp(Message, frozen=True):
    """This worker's script has come to where the run was resumed: what it changes in the model from now on is new."""


class Taken(Message, frozen=True):
    """This worker has taken its own state for a cut, as it stood before the batch that it has in hand now. `edits`: a
    digest of what its script has changed in its copy of the model, where there are copies."""

    cut: int
    edits: float = 0.0


class Halted(Message, frozen=True):
    """This worker has said of all that it has changed in the shared model, and changes nothing until it may go on."""


class Awaited(Message, frozen=True):
    """This worker has computed on since its contribution to `part`, which was made from this version, and has nothing
    to do now until that is answered."""

    part: int
    version: int


class Suspend(Message, frozen=True):
    """The machines will be taken away: save the run, and end it."""


class Finished(Message, frozen=True):
    """The train function has returned."""

    early: bool = False
    """This worker leaves before its script has ended: the others go on."""


class Interrupted(Message, frozen=True):
    """The user wants the run to end: who does not react may be lost."""


class Saved(Message, frozen=True):
    """The final weights are on disk."""


class Failed(Message, frozen=True):
    """This process ends with an error; `error` is the class's name in `paceline.errors`."""

    error: str
    what: str
    fix: str
