"""The text report, and the phrases that it shares with the progress lines and the plots."""

import math
import shlex
import statistics
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from paceline.costs.units import Bytes, Seconds
from paceline.federated.boundary import BudgetError, is_out_of_budget
from paceline.federated.settings import Settings
from paceline.federated.statistics.result import OTHER_ROWS
from paceline.utils.phrases import first_few, plural

EPSILONS = {"epsilon": "client-level ε", "example_epsilon": "example-level ε"}
MAX_NAMES = 4
MAX_SITES = 20
WORST_SITES = 5
"""A report lists up to `MAX_SITES` sites. Of more, it lists only the worst."""
MAX_CLASSES = 12

Summary = dict[str, Any]
Rows = Iterator[tuple[str, str]]


def report(summary: Summary, settings: Settings) -> str:
    """Format the result of `FederatedRun.summary`."""
    rows = [*_metric_rows(summary), *_privacy_rows(summary), *_setup_rows(summary, settings), *_run_rows(summary)]
    width = min(max(14, *(len(name) for name, _ in rows)), 28)
    sections = [
        _cause(summary),
        [f"{name:<{width}} {value}" for name, value in rows if value],
        *(_confusion_table(name, matrix) for name, matrix in confusion_matrices(summary).items()),
        _site_table(summary, settings),
    ]
    blocks = ["\n".join(printable(f"  {line}".rstrip()) for line in lines) for lines in sections if lines]
    return headline(summary) + "\n" + "\n\n".join(blocks)


def headline(summary: Summary) -> str:
    who = f"{summary['clients']:,} {'simulated clients' if summary['simulated'] else 'sites'}"
    if not summary["requested_rounds"] and not summary["rounds"]:
        return f"evaluation only, {who}: {summary['status']}"
    applied = "{applied_rounds:,} of {requested_rounds:,} requested rounds applied".format_map(summary)
    failing = summary["failing_sites"]
    but = f", but {plural(failing, 'site')} failed in most rounds" if failing else ""
    return f"{summary['algorithm']}, {who}, {summary['rounds']:,} rounds: {summary['status']} ({applied}){but}"


def privacy(event: dict[str, Any]) -> str:
    spent = ", ".join(f"{label} {event[key]:.4g}" for key, label in EPSILONS.items() if event.get(key) is not None)
    return spent and f"{spent} at δ {event['delta']:g} (weights only)"


def withdrawal(event: dict[str, Any]) -> str:
    return f"the example-level ε is withdrawn: {event['withdrawn']}"


def check(event: dict[str, Any]) -> str:
    when = f" before round {event['round']:,}" if event["round"] else ""
    sites = first_few(dict.fromkeys(row[1] for row in event["differences"]))
    result = "passed" if event["passed"] else "failed" + (sites and f" at {sites}")
    if event["differences"] and all(is_out_of_budget(row[2]) for row in event["differences"]):
        result = f"found too little privacy budget at {sites}"
    return f"{result}{when}, with {plural(len(event['clients']), 'site')} asked"


def pooled(name: str, event: dict[str, Any]) -> str:
    withheld = f", of which {event['withheld']:,} withheld values below their min_count" if event["withheld"] else ""
    how = ", masked" if event["masked"] else ", in the run of initial_weights" if event.get("inherited") else ""
    return f"{name} from {plural(event['clients'], 'site')}{withheld}{how}; exact, and not covered by ε"


def best(chosen: dict[str, Any]) -> str:
    return "after round {round}, with {metric} {value:.4g}".format_map(chosen)


def confusion_matrices(summary: Summary) -> dict[str, list[list[int]]]:
    """Select the pooled confusion matrices. An array that a script has given the same name holds floats."""
    return {
        name: array
        for name, array in summary["arrays"].items()
        if name.endswith("confusion") and isinstance(array[0], list) and isinstance(array[0][0], int)
    }


def printable(text: str) -> str:
    """Replace control characters, because clients choose the names of their metrics."""
    return "".join(character if character.isprintable() else "?" for character in text)


def _cause(summary: Summary) -> list[str]:
    lines: list[str] = summary["failure"].splitlines()
    if summary["fix"]:
        lines.append(f"To remove the cause: {summary['fix']}")
    if summary["status"] == "paused":
        folder = summary["folder"]
        command = "simulate" if summary["simulated"] else "serve"
        lines.append(f"To continue: paceline federate {command} --resume {shlex.quote(folder)}")
        if summary["simulated"]:
            lines.append(f"In Python, repeat the call to simulate with resume={folder!r}")
    return lines


def _metric_rows(summary: Summary) -> Rows:
    number = summary["metrics_round"]
    model = summary["model_round"]
    if summary["coverage"] and number < model:
        yield "metrics", f"of the model after round {number:,}; the model after round {model:,} was not evaluated"
    for name, mean in summary["metrics"].items():
        values = [metrics[name] for metrics in summary["client_metrics"].values() if name in metrics]
        spread = f"; across clients {_spread(values)}" if len(values) > 1 else ""
        yield name, f"{mean:.4g} {_coverage(summary['coverage'][name])}{spread}"
    for name in summary["arrays"]:
        yield name, f"an array {_coverage(summary['coverage'][name])}"
    if not summary["coverage"]:
        if summary["refused_metrics"] or any(site["metrics"] for site in summary["sites"].values()):
            yield "metrics", "none in the last evaluation" if number is not None else "none; there was no evaluation"
        elif not summary["training_metrics"]:
            yield "metrics", "none" + "; clients declare them with worker.report()" * (number is not None)
    for name, mean in summary["training_metrics"].items():
        yield f"train {name}", f"{mean:.4g} {_coverage(summary['training_coverage'][name])}"
    if chosen := summary["best"]:
        yield "best model", best(chosen) + (f" {_coverage(chosen['coverage'])}" if chosen["coverage"] else "")
    yield from _counted("refused metric", summary["refused_metrics"])


def _coverage(coverage: dict[str, Any]) -> str:
    share = coverage["share"]
    sites = "from {sites:,} of {of:,} sites".format_map(coverage)
    amount = "an unknown share" if share is None else _percent(share)
    missing = first_few([f"{name} ({reason})" for name, reason in coverage["missing"].items()])
    is_sample = len(coverage["missing"]) > MAX_SITES
    return f"{sites}, {amount} of the {coverage['basis']}" + (
        f", without {missing}" if missing and not is_sample else ""
    )


def _percent(share: float) -> str:
    """Round down, so that only all data is 100%.

    >>> _percent(0.9999), _percent(0.29), _percent(0.0004)
    ('99.9%', '29%', 'under 0.1%')
    """
    return "under 0.1%" if 0 < share < 0.001 else f"{math.floor(share * 1000 + 1e-9) / 10:g}%"


def _privacy_rows(summary: Summary) -> Rows:
    if spent := privacy(summary):
        yield "privacy", spent
        yield "not covered", ", ".join(summary.get("not_covered", ()))
    if summary.get("withdrawn"):
        yield "privacy", withdrawal(summary)


def _setup_rows(summary: Summary, settings: Settings) -> Rows:
    if checks := summary["checks"]:
        widest = max(reversed(checks), key=lambda each: len(each["clients"]))  # Later ones may ask only one site.
        for each in [widest] if widest is checks[-1] else [widest, checks[-1]]:
            yield "check", check(each)
            if not (summary["failure"] and each is checks[-1]):  # Otherwise the cause of the pause has the table.
                for what, site, has, others in each["differences"][:MAX_SITES]:
                    yield "difference", f"{what} at {site}: {has}" + (f"; others have {others}" if others else "")
    yield from (("statistics", pooled(name, event)) for name, event in summary["statistics"].items())
    if changed := sorted({site for each in checks for site in each["changed"]}):
        yield "changed data", f"{first_few(changed)}: {OTHER_ROWS}"
    if site := summary["initial_site"]:
        given = f"{settings.initial_weights}, with the shapes of site {site}"
        yield "initial model", given if settings.initial_weights else f"from site {site}"


def _run_rows(summary: Summary) -> Rows:
    if outcomes := summary["outcomes"]:
        label = "rounds" if outcomes.keys() == {"applied"} else "attempts"
        yield label, ", ".join(f"{count:,} {status}" for status, count in outcomes.items())
        if count := summary["noise_only_rounds"]:
            yield "only noise", f"{count:,} of the applied rounds had no update"
        yield "updates", "{updates:,} of {sampled:,}; {dropouts:,} dropouts, {rejected:,} rejected".format_map(summary)
    yield "traffic", f"{Bytes(summary['bytes_up'])} up, {Bytes(summary['bytes_down'])} down"
    yield "virtual time" if summary["simulated"] else "time", str(Seconds(summary["seconds"]))
    yield "busy seconds", _spread(summary["busy_s"].values())
    failures = dict(summary["failures"])
    yield "budget spent", first_few(failures.pop(f"dropout ({BudgetError.__name__})", ()))
    yield from _counted("failures", failures)
    for site, reason in list(summary["refused_tasks"].items())[:MAX_NAMES]:
        yield "refused task", f"{site}: {reason}"
    yield "folder", summary["folder"]


def _counted(label: str, by_reason: dict[str, dict[str, int]]) -> Rows:
    for reason, sites in list(by_reason.items())[:MAX_SITES]:
        yield label, f"{sum(sites.values()):,} × {reason}: {first_few(sites)}"
    if len(by_reason) > MAX_SITES:
        yield label, f"{len(by_reason) - MAX_SITES:,} more kinds are in summary() and --json"


def _confusion_table(name: str, matrix: list[list[int]]) -> list[str]:
    if len(matrix) > MAX_CLASSES:
        return [f"The {name} matrix has {len(matrix)} classes. It is in the plot, in summary() and in --json."]
    header = [name, *(f"predicted {column}" if len(matrix) <= 4 else str(column) for column in range(len(matrix)))]
    return _table([header, *([f"label {label}", *(f"{n:,}" for n in row)] for label, row in enumerate(matrix))])


def _site_table(summary: Summary, settings: Settings) -> list[str]:
    sites = summary["sites"]
    caption = []
    found = dict.fromkeys(name for site in sites.values() for name in site["metrics"])
    metrics = sorted(found, key=lambda name: name not in (settings.maximize, settings.minimize))[:MAX_NAMES]
    if len(sites) > MAX_SITES:
        metric, sign = next(((name, sign) for name in metrics if (sign := _direction(name, settings))), ("", 0))

        def rank(name: str) -> tuple[int, float]:
            site = sites[name]
            return -site["missed"] - site["rejected"], sign * site["metrics"].get(
                metric, sign * math.inf
            ) if sign else 0

        order = "missed and rejected rounds" + (metric and f", then by {metric}")
        caption = [f"The worst {WORST_SITES} of {len(sites):,} sites by {order}. All are in summary() and --json."]
        sites = {name: sites[name] for name in sorted(sites, key=rank)[:WORST_SITES]}
    counts = ["joined", "missed", "rejected"] if summary["outcomes"] else []
    rows = [["site", *counts, *metrics, ""]]
    for name, site in sites.items():
        values = [f"{site['metrics'][each]:.4g}" if each in site["metrics"] else "-" for each in metrics]
        is_old = site["metrics"] and site["metrics_round"] < summary["model_round"]
        notes = ["revoked"] * site["revoked"] + ([f"metrics of round {site['metrics_round']:,}"] if is_old else [])
        rows.append([name, *(f"{site[key]:,}" for key in counts), *values, ", ".join(notes)])
    return caption + _table(rows) if sites and (counts or metrics) else []


def _direction(metric: str, settings: Settings) -> int:
    """Return 1 if more is better, -1 if less is, and 0 if that is unknown. This only orders the table of sites."""
    if metric in (settings.maximize, settings.minimize):
        return 1 if metric == settings.maximize else -1
    return 1 if metric.endswith(("acc", "accuracy", "auc")) else -1 if metric.endswith("loss") else 0


def _table(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])]) for row in rows]


def _spread(values: Collection[float]) -> str:
    return f"min {min(values):.4g}, median {statistics.median(values):.4g}, max {max(values):.4g}" if values else ""
