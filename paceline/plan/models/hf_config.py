"""Read and type-check the values of a Hugging Face `config.json`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline.errors import JobError
from paceline.plan.models.transformer import MAX_DIMENSION
from paceline.user_input import read_json


@dataclass(frozen=True)
class Config:
    """A parsed config, with its path for error messages."""

    path: Path
    values: dict[str, Any]

    def number(self, *keys: str, default: int | None = None) -> int:
        """Read a non-negative integer from the first key present. Raises JobError if invalid or missing."""
        for key in keys:
            if (value := self.values.get(key)) is not None:
                if not re.fullmatch(r"-?\d{1,18}(\.0)?", str(value)):
                    raise JobError(f"{self.path}: {key} = {value!r}", "give a whole number")
                if not 0 <= float(value) <= MAX_DIMENSION:
                    raise JobError(f"{self.path}: {key} = {value}", f"give 0 to {MAX_DIMENSION:,}")
                return int(float(value))
        if default is None:
            raise JobError(f"{self.path} has no {keys[0]}", "add it to the config")
        return default

    def switch(self, key: str, default: bool = False) -> bool:
        """True or false. Raises JobError for anything else."""
        value = self.values.get(key)
        if value is not None and not isinstance(value, bool):
            raise JobError(f"{self.path}: {key} = {value!r}", "give true or false")
        return default if value is None else value


def read(path: Path) -> Config:
    """The config in a file. Raises JobError when it cannot be read."""
    values = read_json(path, "model config")
    if not isinstance(values, dict):
        raise JobError(f"{path} is not a JSON object", "give a model's config.json")
    for key in ("architectures", "layer_types"):
        if not isinstance(values.get(key), list | None):
            raise JobError(f"{path}: {key} = {values[key]!r}", "give a list of names")
    return Config(path, values)
