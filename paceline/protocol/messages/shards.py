"""What the sequencer and the shards say to each other: orders, and what came of them; and server 0 to itself."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from paceline.policies.core import Key
from paceline.protocol.messages.core import Message
from paceline.state.spec import ModelSpec


class Setup(Message, frozen=True):
    """The model this job trains, and how its pieces are laid out."""

    spec: ModelSpec
    shards: int
    piece_bytes: int
    has_archive: bool = False
    """Whether frozen parameters and initial buffers are in the archive, and are not uploaded."""


class HoldsInitial(Message, frozen=True):
    """A joining worker already holds the initial values of these pieces."""

    worker: int
    incarnation: int
    pieces: tuple[int, ...]


class SetUp(Message, frozen=True):
    """The shard has laid out its pieces."""


class Initialised(Message, frozen=True):
    """All initial values of the shard's pieces are here."""


class Staged(Message, frozen=True):
    """All of the shard's pieces of these contributions are here, in whole; with each comes how many of them it had to
    take again."""

    contributions: tuple[tuple[Key, int], ...]


Terms = tuple[tuple[Key, float, float], ...]
"""What a gradient is the sum of, in this order: key, coefficient, lam."""


class Reduce(Message, frozen=True):
    """The squared norm of this sum, please (`Reduced`), before the `Update` that it is for."""

    version: int
    terms: Terms
    part: int = 0


class Reduced(Message, frozen=True):
    """The squared L2 norm of what the shard holds of the averaged gradient."""

    version: int
    squared_norm: float
    part: int = 0


class Update(Message, frozen=True):
    """Make the sum of `coefficient * gradient` over `terms` the optimizer's step that gives `version` of `part`, and
    send the new values to the workers `to`, piece by piece as they are ready."""

    version: int
    terms: Terms
    groups: tuple[dict[str, Any], ...]
    lr_scale: float = 1.0
    grad_scale: float = 1.0
    max_value: float | None = None
    table_lrs: tuple[float, ...] = ()
    part: int = 0
    to: tuple[int, ...] = ()
    remember: bool = False
    """Keep the values that these workers get, to know later what they computed from."""
    together: int = 1
    """From now on, tell of contributions when so many are here."""


class Hurry(Message, frozen=True):
    """Fewer contributions may come than the last update says: tell of each at once."""


class Drop(Message, frozen=True):
    """A contribution that will be in no update."""

    key: Key


class Send(Message, frozen=True):
    """Send the values of these parts, which are at these `versions` by now, to `workers`; frozen ones too when
    `everything`."""

    workers: tuple[int, ...]
    versions: dict[int, int]
    everything: bool = False
    remember: bool = False


class Adopt(Message, frozen=True):
    """What a worker's script has changed holds from now on; without `use`, it is dropped."""

    worker: int
    use: bool


class SendState(Message, frozen=True):
    """Send the optimizer's state to a worker."""

    worker: int


class Forget(Message, frozen=True):
    """A worker's incarnation is gone, with all that it has staged but these contributions."""

    worker: int
    incarnation: int
    but: tuple[Key, ...] = ()


class Keep(Message, frozen=True):
    """Write the rows of all sparse tables to disk."""


class Kept(Message, frozen=True):
    """They are written."""


class SaveCut(Message, frozen=True):
    """Save your part of this cut. Shards: all as it stands at this place among the orders; of buffers that go with
    every part, those of the part `newest`, which was updated last. Workers: the own state that was taken last."""

    cut: int
    newest: int = 0


class Copied(Message, frozen=True):
    """The shard has a copy of the shared model, which workers may change again."""


class Part(Struct, frozen=True):
    """A file of a cut: its size, and the CRC-32 of its bytes."""

    file: str
    nbytes: int
    crc32: int


class CutSaved(Message, frozen=True):
    """A process has its part of a cut on disk, in these files (to the sequencer), or what was in the way."""

    cut: int
    parts: tuple[Part, ...] = ()
    problem: str = ""


class Due(Message, frozen=True):
    """The update of `part` that follows this version is to wait for others no longer. Server 0 says so to itself, when
    time has passed."""

    part: int
    version: int


class Close(Message, frozen=True):
    """The run is over."""
