"""The table of the kinds of ways. A new kind is one module with a `WayKind`, and one row here."""

from typing import Any

from paceline.machines.choice.kinds.alone import Alone
from paceline.machines.choice.kinds.base import WayKind
from paceline.machines.choice.kinds.divided import Divided
from paceline.machines.choice.kinds.everywhere import Everywhere
from paceline.machines.choice.kinds.pipeline import Pipelined
from paceline.machines.choice.kinds.turns import Turns

KINDS: dict[str, WayKind[Any]] = {
    "alone": Alone(),
    "divided": Divided(),
    "turns": Turns(),
    "pipeline": Pipelined(),
    "everywhere": Everywhere(),
}
"""By `Way.kind`, which checkpoints store. Among equally fast ways, an earlier kind wins."""
