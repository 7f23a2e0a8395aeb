"""The matrix's reference page, which `make docs` writes."""

from tests.matrix import idioms
from tests.matrix.cell import TOLERANCE
from tests.matrix.refusals import REFUSALS, declared
from tests.matrix.script import IDIOMS
from tests.matrix.settings import SETTINGS
from tests.matrix.true_warnings import TRUE_WARNINGS


def page(table):
    """Yield the page's paragraphs. `table` formats a header and rows."""
    cells = {name: [key for key, idiom in IDIOMS.items() if each.applies_to(idiom)] for name, each in SETTINGS.items()}
    outcomes = {name: [_outcome(name, idiom) for idiom in own] for name, own in cells.items()}
    everything = [outcome for own in outcomes.values() for outcome in own]
    yield "# Which loops give one process's result"
    yield (
        f"`make matrix` runs {len(IDIOMS)} idioms of training scripts under {len(SETTINGS)} settings. It compares the "
        f"final weights, and all that the script reads on the way, with one plain process, to {TOLERANCE:g}. Of the "
        f"{len(everything):,} cases, {everything.count('equal') / len(everything):.0%} are equal, and this page lists "
        "the others. The model is small, and runs on CPUs and, for a sample, on imitated GPUs. It has neither dropout "
        "nor batch norm, whose "
        "[differences are expected](paceline-check.md#expected-differences). To try your own script, use "
        "[`paceline check`](paceline-check.md)."
    )
    kinds = ("equal", "refused", "warned")
    rows = [(f"`{name}`", SETTINGS[name].description, *map(own.count, kinds)) for name, own in outcomes.items()]
    yield table(["Setting", "Meaning", "Equal", "Refused", "Warned"], rows)
    yield "## Refused"
    yield table(["Idiom", "Settings", "Error", "Instead"], _rows(cells, warns=False))
    yield "## Warned"
    yield (
        "These differ from one process. They look like scripts that are right, so paceline warns and goes on. "
        '`on_mismatch = "stop"` raises the error instead, where there is one.'
    )
    yield table(["Idiom", "Settings", "Error", "Instead"], _rows(cells, warns=True))
    yield "## Equal, with a true warning"
    yield "`make matrix` fails an equal case that prints any other warning."
    yield table(["Idioms", "The warning says", "Reason"], map(_true_warning, TRUE_WARNINGS))
    yield "## Equal under every setting that applies"
    listed = {name for each in REFUSALS for name in each.idioms.split()}
    for kind in idioms.KINDS:
        own = [each for name, each in IDIOMS.items() if each.__module__ == kind.__name__ and name not in listed]
        yield f"### {kind.__doc__.rstrip('.')}"
        yield "\n".join(f"- {each.__doc__}" for each in own)


def _true_warning(warning):
    named = " ".join(IDIOMS[name].__doc__ for name in warning.idioms.split() if name != "*")
    return named or "All, after a resume within an epoch.", warning.says, warning.reason


def _outcome(setting, idiom):
    found = declared(setting, [idiom])
    return "equal" if not found else "warned" if found[0].warns else "refused"


def _rows(cells, warns):
    for refusal in (each for each in REFUSALS if each.warns == warns):
        for name in refusal.idioms.split():
            settings = [f"`{each}`" for each in SETTINGS if each in refusal.settings.split() and name in cells[each]]
            error = f"`{refusal.error.__name__}`" if refusal.error else "none"
            yield IDIOMS[name].__doc__, ", ".join(settings), error, refusal.instead
