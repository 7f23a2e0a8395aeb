"""The result of one check."""

from typing import Literal

import msgspec


class Finding(msgspec.Struct, frozen=True):
    """What a `step` found. `values` holds its measurements, with units in their names."""

    step: str
    status: Literal["ok", "warning", "failed"]
    detail: str
    fix: str = ""
    values: dict[str, float] = {}
