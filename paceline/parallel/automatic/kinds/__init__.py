"""The table of the kinds of ways. A new kind is one module with a `WayKind`, and one row here."""

from typing import Any

from paceline.parallel.automatic.kinds.alone import Alone
from paceline.parallel.automatic.kinds.base import WayKind
from paceline.parallel.automatic.kinds.divided import Divided
from paceline.parallel.automatic.kinds.everywhere import Everywhere
from paceline.parallel.automatic.kinds.pipeline import Pipelined
from paceline.parallel.automatic.kinds.turns import Turns

KINDS: dict[str, WayKind[Any]] = {
    "alone": Alone(),
    "divided": Divided(),
    "turns": Turns(),
    "pipeline": Pipelined(),
    "everywhere": Everywhere(),
}
"""By `Way.kind`, which checkpoints store. Among equally fast ways, an earlier kind wins."""
