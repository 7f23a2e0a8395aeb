"""Run the sides of each scenario alternately, and compare them."""

import functools
from collections import Counter
from collections.abc import Iterator

from benchmarks.harness import interleave, row
from benchmarks.paced.jobs import POWERSGD_EXACT_STEPS, POWERSGD_RANK, POWERSGD_WARMUP_STEPS, SCENARIOS, Scenario
from benchmarks.paced.runs import CARRIED, SIDES, SSH, Measurement, final_sum, measure, printed_speedup
from benchmarks.report import Row

CARRIED_TARGETS = {"litgpt_8b_lora": 0.95, "diffusers_flux1_qlora_100mbit": 1.7}
"""By scenario, the least speed of the steps under `--ddp`, as a multiple of DDP's on Gloo."""
SSH_SCENARIOS = ("unsloth_8b_alpaca", "diffusers_flux1_qlora_100mbit")
SSH_TARGET = 0.9
"""The least speed of the steps through ssh, as a multiple of their speed on a direct link."""
OUTSIDE_STEPS_TARGET = 1.4
SPEEDUP_TOLERANCE = 0.1
RESULT_TOLERANCE = {"float32": 0.001, "bfloat16": 0.02}
"""The sides add their gradients in different orders, and bfloat16 rounds each sum and each norm to 8 bits."""


def paced(long: bool = False) -> Iterator[Row]:
    """Trainer jobs at a GPU's pace on two machines, against one process and DDP. It takes about 50 minutes.

    The sums are exact here. `paced_compressed` has the jobs with `--codec auto`.
    """
    return _run_scenarios(long, compressed=False)


def paced_compressed(long: bool = False) -> Iterator[Row]:
    """The jobs of `paced` with `--codec auto` on slow links, against one process and DDP's bf16 and PowerSGD hooks.

    It takes about 40 minutes.
    """
    return _run_scenarios(long, compressed=True)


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


def _run_scenarios(long: bool, compressed: bool) -> Iterator[Row]:
    for name, scenario in SCENARIOS.items():
        if scenario.compressed == compressed:
            cases = {side: functools.partial(measure, name, scenario, side) for side in scenario.sides}
            yield from compare(name, scenario, interleave(cases, 5 if long else 3))


def compare(name: str, scenario: Scenario, runs: dict[str, list[Measurement]]) -> Iterator[Row]:
    """Yield a scenario's rows. `runs` has equally many measurements for each of its sides."""
    how = _method(scenario, runs["paceline"])
    at_least = functools.partial(row, how=how, higher_is_better=True)
    at_most = functools.partial(row, how=how, higher_is_better=False)

    def within(label: str, errors: list[float], tolerance: float) -> Row:
        percents = [100 * error for error in errors], [100 * tolerance] * len(errors)
        return at_most(f"`{name}`, {label} / {100 * tolerance:g}%", percents, 1, "%", cases=("found", "tolerance"))

    steps_s = {side: [run.steady_step_s for run in runs[side]] for side in scenario.sides}
    paceline_s = steps_s.pop("paceline")
    for side, baseline_s in steps_s.items():
        label = f"`{name}`, a step: {SIDES[side]} / paceline"
        target = scenario.plain_target if side == "plain" else scenario.ddp_target
        yield at_least(label, (baseline_s, paceline_s), target, cases=(SIDES[side], "paceline"))
    if scenario.compressed:
        # The sides differ in their uncompressed first steps and in their results, so only steady steps are compared.
        return

    outside_s = [run.outside_steps_s for run in runs["paceline"]], [run.outside_steps_s for run in runs["ddp"]]
    label = f"`{name}`, outside the steps: paceline / DDP"
    yield at_most(label, outside_s, OUTSIDE_STEPS_TARGET, cases=("paceline", "DDP"))

    printed, measured = [], []
    for plain, ours in zip(runs["plain"], runs["paceline"], strict=True):
        if speedup := printed_speedup(ours.output):
            printed.append(speedup)
            measured.append(plain.steady_step_s / ours.steady_step_s)
    if printed:
        label = f"`{name}`, speed-up: printed / measured"
        yield at_most(label, (printed, measured), None, "×", cases=("printed", "measured"))
        yield within("error of the printed speed-up", list(map(_error, printed, measured)), SPEEDUP_TOLERANCE)

    expected = runs["plain"][0]
    largest = max(
        max(_error(run.loss, expected.loss), _error(run.gradient_norm, expected.gradient_norm))
        for run in runs["ddp"] + runs["paceline"]
    )
    yield within("largest error of a loss or gradient norm", [largest], RESULT_TOLERANCE[scenario.job.dtype])


def _error(found: float, expected: float) -> float:
    return abs(found / expected - 1)


def _job_facts(scenario: Scenario) -> list[str]:
    job = scenario.job
    facts = [
        f"{job.layers} layers, and {job.parameters:,} trained values in {job.tensors} {job.dtype} tensors",
        f"{scenario.steps} steps of {job.passes} x {job.rows} x {job.tokens} (passes, rows, tokens)",
    ]
    if scenario.baseline_steps:
        facts.append(f"one process and DDP take {scenario.baseline_steps} steps")
    if job.step_s:
        facts.append(f"the published step takes {job.step_s:g} s")
    if scenario.second_speed != 1:
        facts.append(f"the second machine has {scenario.second_speed:g} of the first one's speed")
    return [*facts, str(scenario.link)]


def _sum_facts(runs: list[Measurement]) -> list[str]:
    counts = Counter(final_sum(run.output) for run in runs)
    return [f"the last sum of `--codec auto` was {name} in {n} of {len(runs)} runs" for name, n in counts.items()]


def _method(scenario: Scenario, runs: list[Measurement]) -> str:
    facts = [*_job_facts(scenario), f"DDP has buckets of {scenario.bucket_mb} MB"]
    if scenario.compressed:
        facts.append(
            f"PowerSGD has rank {POWERSGD_RANK} and buckets of {scenario.powersgd_bucket_mb} MB, and first takes "
            f"{POWERSGD_EXACT_STEPS} more steps uncompressed and {POWERSGD_WARMUP_STEPS} to warm up"
        )
        facts += _sum_facts(runs)
    for way, count in Counter(run.ways[-1] for run in runs if run.ways).items():
        facts.append(f"paceline ended with `{way}` in {count} of {len(runs)} runs")
    if silent := sum(printed_speedup(run.output) is None for run in runs):
        facts.append(f"paceline printed no speed-up in {silent} of {len(runs)} runs")
    return "; ".join(facts)
