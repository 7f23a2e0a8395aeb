"""The commands that help to choose a policy: `policies` lists them, and `simulate` compares them."""

import dataclasses
import inspect
import json
from typing import Annotated

from cyclopts import Parameter

from paceline.cli.shared import Json, plain_console
from paceline.errors import JobError

MAX_SIMULATED_PUSHES = 10_000_000


def policies(*, json_: Json = False, markdown: Annotated[bool, Parameter(negative=())] = False) -> int:
    """List the policies with their settings."""
    rows = _policy_rows()
    if json_:
        print(json.dumps(rows, indent=2))
    elif markdown:
        print(policies_markdown(), end="")
    else:
        from rich.table import Table

        table = Table("policy", "settings", "what it does", box=None, pad_edge=False)
        for row in rows:
            table.add_row(row["kind"], row["settings"], row["summary"])
        plain_console().print(table)
    return 0


def policies_markdown() -> str:
    """The table of policies, from their declarations."""
    lines = [f"| `{row['kind']}` | {row['settings']} | {row['summary']} |\n" for row in _policy_rows()]
    return "| policy | settings | what it does |\n|---|---|---|\n" + "".join(lines)


def _policy_rows() -> list[dict[str, str]]:
    from paceline.policies import REGISTRY, settings

    rows = []
    for kind, cls in REGISTRY.items():
        shown = [
            key if default is dataclasses.MISSING else f"{key} = {json.dumps(default)}"
            for key, default in settings(cls).items()
        ]
        summary = " ".join((inspect.getdoc(cls) or "").split("\n\n")[0].split())
        rows.append({"kind": kind, "settings": ", ".join(shown) or "-", "summary": summary})
    return rows


def simulate(
    *,
    workers: int = 4,
    servers: int = 1,
    via: Annotated[str, Parameter(help="The backend: servers, or allreduce (bsp only).")] = "servers",
    when: Annotated[list[str] | None, Parameter(negative=(), help="A policy, as ssp:3; repeatable.")] = None,
    examples: Annotated[
        int | None, Parameter(help="Examples in an epoch; default: 10,000, or 25 batches of each worker.")
    ] = None,
    batch: Annotated[int, Parameter(help="Examples in a worker's batch.")] = 32,
    epochs: int = 1,
    every: Annotated[str, Parameter(help="Steps between two exchanges, as in a job.")] = "1",
    compute_s: Annotated[str, Parameter(help="Compute time of a batch, as 0.1 or 100ms.")] = "0.1",
    slow: Annotated[dict[str, float] | None, Parameter(help="Slower workers, as --slow.3 5.0.")] = None,
    parameters_bytes: Annotated[str, Parameter(help="Size of the model, in bytes or with a unit.")] = "4MB",
    bandwidth_bits_per_s: Annotated[str, Parameter(help="Bandwidth of each link.")] = "1Gbit/s",
    latency_s: Annotated[str, Parameter(help="One-way latency of each link.")] = "0.5ms",
    json_: Json = False,
) -> int:
    """Predict the throughput and staleness of each policy by running the protocol on virtual time."""
    from rich.table import Table

    from paceline import job as jobs
    from paceline.config.values import convert
    from paceline.simulate import simulate as run

    examples = max(10_000, 25 * batch * workers) if examples is None else examples
    if (pushes := max(workers, examples // max(1, batch)) * epochs * servers) > MAX_SIMULATED_PUSHES:
        what = f"the simulation has {pushes:,} batches times servers, and the limit is {MAX_SIMULATED_PUSHES:,}"
        raise JobError(what, "reduce --workers, --servers, --examples or --epochs")
    rows = []
    policies = ["bsp", f"quorum:{max(1, workers - 1)}", "ssp:3", "asp"]
    for text in when or (policies if convert("via", str, via) == "servers" else ["bsp"]):
        job = jobs.job(when=text, workers=workers, servers=servers, via=via, slow=slow or {}, every=every)
        result = run(
            job,
            examples=examples,
            batch=batch,
            epochs=epochs,
            compute_s=convert("compute_s", float, compute_s),
            parameters_bytes=convert("parameters_bytes", int, parameters_bytes),
            bandwidth_bits_per_s=convert("bandwidth_bits_per_s", float, bandwidth_bits_per_s),
            latency_s=convert("latency_s", float, latency_s),
        )
        count = sum(result.staleness.values())
        mean = sum(tau * n for tau, n in result.staleness.items()) / count if count else 0.0
        rows.append(
            {
                "policy": jobs.label(job.when),
                "seconds": round(result.seconds, 3),
                "updates": result.updates,
                "examples_per_s": round(result.examples / result.seconds, 1) if result.seconds else 0.0,
                "mean_staleness": round(mean, 2),
                "max_staleness": max(result.staleness, default=0),
            }
        )
    if json_:
        print(json.dumps(rows, indent=2))
    else:
        table = Table(*rows[0], box=None, pad_edge=False)
        for row in rows:
            table.add_row(*[str(value) for value in row.values()])
        plain_console().print(table)
    return 0
