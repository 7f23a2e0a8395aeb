"""The base class of immutable records, such as the messages, events and actions of the protocols."""

from typing import dataclass_transform

from msgspec import Struct, field


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Record(Struct, frozen=True):
    """An immutable struct. Its subclasses are immutable too, and the decorator tells type checkers so."""
