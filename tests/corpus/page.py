"""The corpus's reference page, which `make docs` writes from the stored outcomes."""

import collections

from tests.corpus import results


def page(table):
    """Yield the page's paragraphs. `table` formats a header and rows."""
    rows = results.load()
    chosen = [row.outcomes["chosen"] for row in rows.values()]
    equal, shared = sum(each.result == "equal" for each in chosen), sum(each.uses_both for each in chosen)
    yield "# Which recipes use two machines"
    yield (
        f"`make corpus` trains {len(rows)} ordinary scripts on two [machines](../guides/two-machines.md), and "
        f"compares their weights and buffers with one plain process, to {results.TOLERANCE:g}. With the choice left to "
        f"paceline, {equal} are equal, and {shared} put both machines to work. The scripts are in "
        "`tests/corpus/recipes/`. They use the real libraries and tiny models, on CPUs, without dropout or gradient "
        "accumulation."
    )
    yield (
        "For the choice, layers sleep to imitate a step of 0.8 s, and the link counts as 1 Gbit/s with 0.5 ms. "
        "Another size or link may lead to another choice. The percentage is the busier machine's share of a step's "
        "multiplications, so 50% is the best, and more than 100% means that every step was audited. "
        "`turns` is tried only if a step calls a model several times."
    )
    yield table(
        ["Recipe", "Script", "Ways that work", "Automatic choice"],
        [(f"`{name}`", row.description, _working_ways(row), _choice(row)) for name, row in rows.items()],
    )
    reasons = collections.defaultdict(list)
    for name, row in rows.items():
        for way, outcome in row.outcomes.items():
            if outcome.result != "equal" or (way == "chosen" and not outcome.uses_both):
                result = "no gain" if outcome.result == "equal" else outcome.result
                reasons["automatic" if way == "chosen" else f"`{way}`", result, outcome.reason].append(f"`{name}`")
    yield (
        "Three whole programs in `tests/corpus/programs/` also run under `paceline run`, on machines that share no "
        "disk. They have an unprepared frozen model, a tracker, save hooks, sampling callbacks, an EMA and early "
        "stopping, and they load what they have saved."
    )
    yield "## Ways that do not work"
    yield "The reasons are paceline's own messages."
    yield table(["Recipes", "Way", "Result", "Reason"], [(", ".join(names), *key) for key, names in reasons.items()])


def _working_ways(row):
    ways = {way: each for way, each in row.outcomes.items() if way != "chosen" and each.result == "equal"}
    return ", ".join(f"`{way}` ({each.share:.0%})" for way, each in ways.items()) or "none"


def _choice(row):
    chosen = row.outcomes["chosen"]
    if chosen.result != "equal":
        return f"**{chosen.result}**"
    kinds = {"alone": "one machine", "pipeline": "`pipeline`", "in turn": "`turns`", "rows": "`shares`"}
    return f"{next(kind for word, kind in kinds.items() if word in chosen.way)} ({chosen.share:.0%})"
