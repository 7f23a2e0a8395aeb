"""Counts and lists, as messages word them."""

from collections.abc import Collection, Iterable


def plural(count: int, noun: str) -> str:
    """Return a count with its noun.

    >>> plural(1, "site"), plural(1200, "site")
    ('1 site', '1,200 sites')
    """
    return f"{count:,} {noun}{'s' * (count != 1)}"


def first_few(names: Collection[str], most: int = 4) -> str:
    """List the first names, and count the others.

    >>> first_few("abcdef")
    'a, b, c, d and 2 more'
    """
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join([*names][:most]) + more


def with_and(items: Iterable[object]) -> str:
    """List one or more items.

    >>> with_and([1]), with_and([1, 2, 3])
    ('1', '1, 2 and 3')
    """
    *others, last = map(str, items)
    return f"{', '.join(others)} and {last}" if others else last
