"""Run the sides of each scenario alternately, and compare them."""

import functools
import statistics
import sys
from collections import Counter
from collections.abc import Iterable, Iterator

from benchmarks.harness import interleave, row
from benchmarks.paced import jobs
from benchmarks.paced.jobs import POWERSGD_EXACT_STEPS, POWERSGD_RANK, POWERSGD_WARMUP_STEPS, SCENARIOS, Scenario
from benchmarks.paced.runs import CARRIED, SIDES, SSH, Measurement, final_sum, measure, printed_speedup, printed_step_s
from benchmarks.pooled.runs import CommandFailed
from benchmarks.report import Row

CARRIED_TARGETS = {"litgpt_8b_lora": 0.95, "diffusers_flux1_qlora_100mbit": 1.7}
"""By scenario, the least speed of the steps under `--ddp`, as a multiple of DDP's on Gloo."""
SSH_SCENARIOS = ("unsloth_8b_alpaca", "diffusers_flux1_qlora_100mbit")
SSH_TARGET = 0.9
"""The least speed of the steps through ssh, as a multiple of their speed on a direct link."""
PRINTED_TOLERANCE = 0.1
"""The largest relative error of the step and of the speed-up that paceline prints."""
RESULT_TOLERANCE = {"float32": 0.001, "bfloat16": 0.02}
"""The sides add their gradients in different orders, and bfloat16 rounds each sum and each norm to 8 bits."""


def paced(long: bool = False) -> Iterator[Row]:
    """Trainer jobs at a GPU's pace on two machines, against one process and DDP. It takes about 50 minutes.

    The sums are exact here. `paced_compressed` has the jobs with `--codec auto`.
    """
    return _run_scenarios(jobs.EXACT_SCENARIOS, long)


def paced_loops(long: bool = False) -> Iterator[Row]:
    """Five kinds of loop at a GPU's pace on two to eight machines, against one process and DDP.

    It takes about two hours.
    """
    return _run_scenarios(jobs.LOOP_SCENARIOS, long)


def paced_compressed(long: bool = False) -> Iterator[Row]:
    """The jobs of `paced` with `--codec auto` on slow links, against one process and DDP's bf16 and PowerSGD hooks.

    It takes about 40 minutes.
    """
    return _run_scenarios(jobs.COMPRESSED_SCENARIOS, long)


def paced_preset(long: bool = False) -> Iterator[Row]:
    """The jobs of `paced` with `--preset auto`, mostly at 20 Mbit/s, against one process. It takes about 45 minutes."""
    return _run_scenarios(jobs.PRESET_SCENARIOS, long)


def paced_ddp(long: bool = False) -> Iterator[Row]:
    """Two jobs of `paced` in Trainer's own distributed mode: `paceline run --ddp` against Gloo and one process.

    The job on the slow link has `--codec auto`. It takes about 10 minutes.
    """
    for name, target in CARRIED_TARGETS.items():
        scenario = SCENARIOS[name]
        baselines = ["plain", "ddp", *(["bf16"] if scenario.compressed else [])]
        cases = {side: functools.partial(measure, name, scenario, side) for side in [*baselines, CARRIED]}
        runs = interleave(cases, 5 if long else 3)
        facts = [*_job_facts(scenario), f"DDP and `--ddp` have buckets of {scenario.bucket_mb} MB"]
        how = "; ".join([*facts, *(_sum_facts(runs[CARRIED]) if scenario.compressed else [])])
        carried_s = [run.paired_step_s for run in runs[CARRIED]]
        for side in baselines:
            yield row(
                f"`{name}`, a step: {SIDES[side]} / {SIDES[CARRIED]}",
                ([run.paired_step_s for run in runs[side]], carried_s),
                target if side == "ddp" else None,
                how=how,
                higher_is_better=True,
                cases=(SIDES[side], SIDES[CARRIED]),
            )


def paced_ssh(long: bool = False) -> Iterator[Row]:
    """Two jobs at 100 Mbit/s: `paceline run --hosts` through a real sshd, against `paceline join` on a direct link.

    The first job's sum is exact, and the second has `--codec auto`. It takes about 20 minutes.
    """
    for name in SSH_SCENARIOS:
        scenario = SCENARIOS[name]
        cases = {side: functools.partial(measure, name, scenario, side) for side in ("paceline", SSH)}
        runs = interleave(cases, 5 if long else 3)
        facts = _job_facts(scenario._replace(baseline_steps=None))
        yield row(
            f"`{name}`, a step: direct link / {SIDES[SSH]}",
            ([run.steady_step_s for run in runs["paceline"]], [run.steady_step_s for run in runs[SSH]]),
            SSH_TARGET,
            how="; ".join([*facts, *(_sum_facts(runs[SSH]) if scenario.compressed else [])]),
            higher_is_better=True,
            cases=("direct link", SIDES[SSH]),
        )


def _run_scenarios(scenarios: dict[str, Scenario], long: bool) -> Iterator[Row]:
    """Yield the rows of all scenarios, the worst first. If some scenarios fail, raise after the rows of the others."""
    rows: list[Row] = []
    failures = []
    for name, scenario in scenarios.items():
        cases = {side: functools.partial(measure, name, scenario, side) for side in scenario.sides}
        try:
            runs = interleave(cases, 5 if long else 3)
        except CommandFailed as failure:
            failure.add_note(f"The scenario was {name}.")
            failures.append(failure)
            continue
        rows += compare(name, scenario, runs)
        # No row can be printed before all are known, so these lines show the progress.
        print(name, *summary(runs), sep="\n  ", file=sys.stderr, flush=True)
    yield from worst_first(rows)
    if failures:
        raise ExceptionGroup("Some scenarios failed.", failures)


def worst_first(rows: Iterable[Row]) -> list[Row]:
    """Sort rows: those that miss their target, those that meet it, and those without one.

    The first two groups are sorted by the ratio of result and target. Within each, times come before errors, because
    an error of twice its tolerance is not comparable with a step that takes twice as long.
    """

    def badness(one: Row) -> tuple[bool, bool, float]:
        shortfall = one["target"] / one["ratio"] if one["higher_is_better"] else one["ratio"] / one["target"]
        return not one["passed"], one["unit"] == "s", shortfall

    rows = list(rows)
    with_target = [one for one in rows if one["target"] is not None]
    return sorted(with_target, key=badness, reverse=True) + [one for one in rows if one["target"] is None]


def summary(runs: dict[str, list[Measurement]]) -> Iterator[str]:
    """Yield a line with the medians of each side, and one with what paceline printed in each of its runs."""
    for side, measured in runs.items():
        step_s = statistics.median(run.steady_step_s for run in measured)
        outside_s = statistics.median(run.outside_steps_s for run in measured)
        cpu_s = statistics.median(run.cpu_s for run in measured)
        yield (
            f"{SIDES[side]}: a step {step_s:.3f} s, outside the steps {outside_s:.1f} s, "
            f"CPU in a step {cpu_s:.2f} s ({_cpu_by_host(measured)})"
        )
    for index, run in enumerate(runs.get("paceline", [])):
        step_s = run.steady_step_s
        line = f"paceline printed a step of {_or_nothing(printed_step_s(run.output), 's')} (measured {step_s:.3g} s)"
        line += f" and a speed-up of {_or_nothing(printed_speedup(run.output), '×')}"
        if "plain" in runs:
            line += f" (measured {runs['plain'][index].steady_step_s / step_s:.2f} ×)"
        yield line


def _or_nothing(value: float | None, unit: str) -> str:
    return "nothing" if value is None else f"{value:g} {unit}"


def _cpu_by_host(runs: list[Measurement]) -> str:
    """Return the median CPU seconds in a step of each host, such as "0.31 + 0.28"."""
    hosts = zip(*(run.hosts_cpu_s for run in runs), strict=True)
    return " + ".join(f"{statistics.median(cpu_s):.2f}" for cpu_s in hosts)


def compare(name: str, scenario: Scenario, runs: dict[str, list[Measurement]]) -> Iterator[Row]:
    """Yield a scenario's rows. `runs` has equally many measurements for each of its sides."""
    how = _method(scenario, runs)
    at_least = functools.partial(row, how=how, higher_is_better=True)
    at_most = functools.partial(row, how=how, higher_is_better=False)
    ours = runs["paceline"]

    def within(label: str, errors: list[float], tolerance: float) -> Row:
        percents = [100 * error for error in errors], [100 * tolerance] * len(errors)
        return at_most(f"`{name}`, {label} / {100 * tolerance:g}%", percents, 1, "%", cases=("found", "tolerance"))

    def printed_rows(figure: str, unit: str, printed: list[float | None], measured: list[float]) -> Iterator[Row]:
        pairs = [(claim, found) for claim, found in zip(printed, measured, strict=True) if claim is not None]
        if pairs:
            values = [claim for claim, _ in pairs], [found for _, found in pairs]
            yield at_most(f"`{name}`, {figure}: printed / measured", values, None, unit, cases=("printed", "measured"))
            yield within(f"error of the printed {figure}", list(map(_error, *values)), PRINTED_TOLERANCE)

    steps_s = [run.steady_step_s for run in ours]
    for side in scenario.baselines:
        theirs = runs[side]
        label = SIDES[side]
        yield at_least(
            f"`{name}`, a step: {label} / paceline",
            ([run.steady_step_s for run in theirs], steps_s),
            scenario.target_against(side),
            cases=(label, "paceline"),
        )
        yield at_most(
            f"`{name}`, outside the steps: paceline / {label}",
            ([run.outside_steps_s for run in ours], [run.outside_steps_s for run in theirs]),
            scenario.outside_target if side == "ddp" else None,
            cases=("paceline", label),
        )
        yield at_most(
            f"`{name}`, CPU time in a step: paceline / {label}",
            ([run.cpu_s for run in ours], [run.cpu_s for run in theirs]),
            None,
            cases=("paceline", label),
        )

    speedups = [plain.steady_step_s / step_s for plain, step_s in zip(runs["plain"], steps_s, strict=True)]
    yield from printed_rows("step", "s", [printed_step_s(run.output) for run in ours], steps_s)
    yield from printed_rows("speed-up", "×", [printed_speedup(run.output) for run in ours], speedups)

    if scenario.compressed or scenario.has_preset:
        return  # A compressed sum changes the results.
    expected = runs["plain"][0]
    errors = []
    for run in runs["ddp"] + ours:
        errors.append(_error(run.loss, expected.loss))
        if run.gradient_norm is not None and expected.gradient_norm is not None:
            errors.append(_error(run.gradient_norm, expected.gradient_norm))
    yield within("largest error of a loss or gradient norm", [max(errors)], RESULT_TOLERANCE[scenario.job.dtype])


def _error(found: float, expected: float) -> float:
    return abs(found / expected - 1)


def _job_facts(scenario: Scenario) -> list[str]:
    job = scenario.job
    facts = [
        f"{jobs.LOOPS[scenario.loop]} on {scenario.hosts} machines",
        f"{job.layers} layers, and {job.parameters:,} trained values in {job.tensors} {job.dtype} tensors",
        f"{scenario.steps} steps of {job.passes} x {job.rows} x {job.tokens} (passes, rows, tokens)",
    ]
    if scenario.baseline_steps:
        facts.append(f"one process and DDP take {scenario.baseline_steps} steps")
    if job.step_s:
        facts.append(f"a step on the GPU takes {job.step_s:g} s")
    if scenario.second_speed != 1:
        facts.append(f"the second machine has {scenario.second_speed:g} of the first one's speed")
    return [*facts, str(scenario.link)]


def _sum_facts(runs: list[Measurement]) -> list[str]:
    counts = Counter(final_sum(run.output) for run in runs)
    return [f"the last sum of `--codec auto` was {name} in {n} of {len(runs)} runs" for name, n in counts.items()]


def _method(scenario: Scenario, sides: dict[str, list[Measurement]]) -> str:
    runs = sides["paceline"]
    facts = [*_job_facts(scenario), f"DDP has buckets of {scenario.bucket_mb} MB"]
    if "powersgd" in scenario.baselines:
        facts.append(
            f"PowerSGD has rank {POWERSGD_RANK} and buckets of {scenario.powersgd_bucket_mb} MB, and first takes "
            f"{POWERSGD_EXACT_STEPS} more steps uncompressed and {POWERSGD_WARMUP_STEPS} to warm up"
        )
    if scenario.compressed:
        facts += _sum_facts(runs)
    for way, count in Counter(run.ways[-1] for run in runs if run.ways).items():
        facts.append(f"paceline ended with `{way}` in {count} of {len(runs)} runs")
    if silent := sum(printed_speedup(run.output) is None for run in runs):
        facts.append(f"paceline printed no speed-up in {silent} of {len(runs)} runs")
    for side in scenario.sides:
        if side != "plain":
            facts.append(f"the hosts of {SIDES[side]} use {_cpu_by_host(sides[side])} s of CPU time in a step")
    return "; ".join(facts)
