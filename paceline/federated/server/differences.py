"""Compare the sites' descriptions, and format a table of who differs in what. The majority is the reference."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from paceline.federated.adapter import LAYOUT
from paceline.federated.declaration import Declaration
from paceline.federated.messages import Description, Query
from paceline.utils.phrases import first_few

MAX_PER_SITE = 5
MAX_ROWS = 30
MAX_NAMES = 3
MAX_CELL = 300


class Difference(NamedTuple):
    """One row of the table."""

    what: str
    site: str
    has: str
    others: str


def compare(descriptions: Mapping[str, Description], same_script: bool, trained: Declaration) -> list[Difference]:
    """Return the differences. A site that has stopped at a statistic has not described its model yet.

    `trained` is the declaration of the initial weights. It replaces the majority in each part that all sites declare.
    """

    def each[Value](
        part: Callable[[Description], Value], only_if_known: bool = False
    ) -> Iterator[tuple[str, Value, Value]]:
        values = {site: part(description) for site, description in descriptions.items()}
        return _outliers({site: value for site, value in values.items() if value or not only_if_known})

    rows: list[Difference] = []
    if same_script:
        scripts = {site: pair for site, *pair in each(lambda d: d.function, True)}
        scripts |= {site: pair for site, *pair in each(lambda d: d.script, True)}
        rows += [
            Difference("script", site, f"SHA-256 {a[:12]}", f"SHA-256 {b[:12]}") for site, (a, b) in scripts.items()
        ]
    for part in "columns", "labels", "units":
        declared = {site: getattr(description.declaration, part) for site, description in descriptions.items()}
        if (required := getattr(trained, part)) and all(declared.values()):
            found = [row for site, own in declared.items() for row in _declared(part, site, own, required)]
            rows += [row._replace(others=row.others and f"initial_weights: {row.others}") for row in found]
        else:
            rows += [row for site, own, others in _outliers(declared) for row in _declared(part, site, own, others)]
    explained = {row.site for row in rows}
    for site, query, other in each(lambda d: d.query):
        if site not in explained:
            rows.append(Difference("statistics", site, _query(query), _query(other)))
    descriptions = {site: description for site, description in descriptions.items() if description.query is None}
    for site, a, b in each(lambda d: d.tensors | {name: f"frozen, hash {h[:8]}" for name, h in d.frozen.items()}):
        rows += _entries("tensor", site, a, b)
    for site, a, b in each(lambda d: _adapter(d.adapter)):
        rows += _entries("adapter's", site, a, b)
    return sorted(rows, key=lambda row: row.site)


def table(rows: Sequence[Difference]) -> str:
    """Align the rows under a header. Sites have chosen much of the text, so it is shortened and made printable."""
    cells = [["site", "what", "has", "the others have"]]
    cells += [[printable(text) for text in (row.site, row.what, row.has, row.others)] for row in rows[:MAX_ROWS]]
    widths = [min(max(len(line[column]) for line in cells), 50) for column in range(4)]
    lines = ["  " + "  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]
    return "\n".join(lines + [f"  and {len(rows) - MAX_ROWS:,} more"] * (len(rows) > MAX_ROWS))


def printable(text: str) -> str:
    return "".join(each if each.isprintable() else "?" for each in text[:MAX_CELL]) + "..." * (len(text) > MAX_CELL)


def listed(names: Sequence[str]) -> str:
    return first_few(names, MAX_NAMES)


def _outliers[Value](values: Mapping[str, Value]) -> Iterator[tuple[str, Value, Value]]:
    """Yield each site that lacks the most common value, with its own and that one. In a tie, all sites differ."""
    keys = {site: msgspec.msgpack.encode(value, order="sorted") for site, value in values.items()}
    ranked = Counter(keys[site] for site in sorted(keys)).most_common(2)
    if len(ranked) == 2:
        (first, most), (second, fewer), value_of = *ranked, {key: values[site] for site, key in keys.items()}
        for site, key in keys.items():
            if key != first or most == fewer:
                yield site, values[site], value_of[second if key == first else first]


def _declared(part: str, site: str, own: Any, others: Any) -> list[Difference]:
    if part == "units":
        return _entries("unit of", site, own, others)
    return [] if own == others else [Difference(part, site, *_names(own, others))]


def _names(own: Sequence[str], others: Sequence[str]) -> tuple[str, str]:
    if not own or not others:
        return listed([*map(repr, own)]) or "none", listed([*map(repr, others)]) or "none"
    if (mine := set(own)) != (theirs := set(others)):
        extra = [repr(n) for n in own if n not in theirs]
        missing = [repr(n) for n in others if n not in mine]
        changes = [f"{word} {listed(names)}" for word, names in (("with", extra), ("without", missing)) if names]
        return f"{len(own)}, {', '.join(changes)}", f"{len(others)}: {listed([*map(repr, others)])}"
    at = next((index for index, (a, b) in enumerate(zip(own, others, strict=False)) if a != b), 0)
    return f"another order: {own[at]!r} in place {at + 1}", f"{others[at]!r} in place {at + 1}"


def _entries(kind: str, site: str, own: Mapping[str, str], others: Mapping[str, str]) -> list[Difference]:
    names = [name for name in {**own, **others} if own.get(name) != others.get(name)]
    rows = [Difference(f"{kind} {n}", site, own.get(n, "none"), others.get(n, "none")) for n in names[:MAX_PER_SITE]]
    return rows + [Difference(f"{len(names) - MAX_PER_SITE:,} more of that kind", site, "", "")] * (
        len(names) > len(rows)
    )


def _query(query: Query | None) -> str:
    if query is None:
        return "no further call"
    if query.classes:
        return f"{query.name!r} of the classes {list(query.classes)}"
    bins = f", with {len(query.edges[0])} edges of hash {query.digest[:8]}" if query.edges else ""
    return f"{query.name!r} of {query.shape[0] if query.shape else 1} columns{bins}"


def _adapter(config: str) -> dict[str, str]:
    try:
        table = msgspec.json.decode(config or "{}", type=dict[str, Any])
        return {key: repr(value) for key, value in table.items() if key != LAYOUT}  # It follows from the tensors.
    except msgspec.DecodeError, RecursionError:
        return {"config": config}
