"""The cells that do not equal one process, with what paceline must say in each. `make docs` publishes this table."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Refusal:
    """Under each of `settings`, each of `idioms` raises `error` with `says` in its text. Without an error, it warns."""

    idioms: str
    settings: str
    error: type[Exception] | None
    says: str
    instead: str


REFUSALS = []


def declared(setting, idioms):
    """Return the refusals of these idioms under a setting."""
    return [each for each in REFUSALS if setting in each.settings.split() and set(idioms) & set(each.idioms.split())]
