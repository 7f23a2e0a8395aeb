"""The stored outcomes. Reading them needs none of the recipes' libraries."""

import json
from pathlib import Path
from typing import NamedTuple

PATH = Path(__file__).with_name("results.json")
TOLERANCE = 1e-4
MAX_SHARE = 0.8
"""Both machines count as working if neither computes more of a step than this."""


class Outcome(NamedTuple):
    """The end of one run.

    Attributes:
        result: "equal" or "wrong" against one process, "refused" with a ModelError, or "failed" with another error.
        way: What the machines chose, in their own words.
        share: The busier machine's share of a step's multiplications.
        reason: Why the result is not equal, or why one machine did nearly all the work.
    """

    result: str
    way: str = ""
    share: float = 1.0
    reason: str = ""

    @property
    def uses_both(self):
        return self.result == "equal" and self.share <= MAX_SHARE


class Row(NamedTuple):
    description: str
    outcomes: dict[str, Outcome]


def load():
    """Return each recipe's row."""
    stored = json.loads(PATH.read_text("utf-8"))
    return {
        name: Row(row.pop("description"), {way: Outcome(*fields) for way, fields in row.items()})
        for name, row in stored.items()
    }


def store(rows):
    """Write one line for each outcome, so that a diff shows what has changed."""

    def entry(name, row):
        fields = {"description": row.description, **row.outcomes}
        lines = ",\n".join(f'    "{key}": {json.dumps(value)}' for key, value in fields.items())
        return f'  "{name}": {{\n{lines}\n  }}'

    PATH.write_text("{\n" + ",\n".join(entry(*each) for each in rows.items()) + "\n}\n", "utf-8")
