"""The ledgers of a site: one pair for each folder that it has had. The server keeps a copy, in case one is lost."""

from paceline.federated.messages import LedgerRows, Ledgers
from paceline.federated.privacy.accounting import Ledger


def merge(first: Ledgers, second: Ledgers) -> Ledgers:
    """Return the larger count of each release in each folder, so that no copy can lower the other.

    >>> merge({"a": ([(1.0, 0.5, 0, 3)], [])}, {"a": ([(1.0, 0.5, 0, 2)], []), "b": ([], [])})
    {'a': ([(1.0, 0.5, 0, 3)], []), 'b': ([], [])}
    """
    merged = {}
    for folder in first | second:
        (example, client), (other_example, other_client) = (each.get(folder, ([], [])) for each in (first, second))
        merged[folder] = _larger(example, other_example), _larger(client, other_client)
    return merged


def totals(ledgers: Ledgers) -> tuple[Ledger, Ledger]:
    """Return the example-level and the client-level ledger over all folders."""
    pairs = ledgers.values()
    return Ledger(row for rows, _ in pairs for row in rows), Ledger(row for _, rows in pairs for row in rows)


def _larger(first: LedgerRows, second: LedgerRows) -> LedgerRows:
    counts: dict[tuple[float, float, int], int] = {}
    for multiplier, rate, population, count in (*first, *second):
        counts[multiplier, rate, population] = max(count, counts.get((multiplier, rate, population), 0))
    return [(*release, count) for release, count in counts.items()]
