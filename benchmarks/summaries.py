"""The short, rounded tables of `docs/speed.md`. Each function yields a header and then the rows."""

import functools
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks import report
from benchmarks.paced.jobs import INTERNET, LAN, SCENARIOS, SLOW_INTERNET, Link
from paceline.costs import late_sums
from paceline.costs.codecs import AUTO_CODECS, BITS

Lines = Iterator[Sequence[str]]

PLAIN = "one process"
SIDES = ("paceline", "DDP", "the host's limit")
HOOK_SIDES = ("DDP with the bf16 hook", "DDP with PowerSGD")
DTYPE_BITS = {"float32": 32, "bfloat16": 16}
FEWEST_BITS = 2
"""The smallest values that `--codec auto` sends."""
LATENCIES_PER_STEP = 3
WHOLE_JOBS = {
    "whole_lora": "LoRA on SmolLM2-135M",
    "whole_full": "Full fine-tuning of SmolLM2-135M",
    "whole_tiny": "A tiny model with short steps",
}


class Results:
    """Finds stored rows, and remembers on which dates they were measured."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.dates: set[str] = set()

    def names(self, benchmark: str) -> list[str]:
        """Return the names of the benchmark's stored rows."""
        return [row["name"] for row in report.load(benchmark, self._folder).get("rows", [])]

    def row(self, benchmark: str, words: str) -> report.Row:
        """Return the only row of the benchmark whose name contains `words`."""
        result = report.load(benchmark, self._folder)
        rows = [row for row in result.get("rows", []) if words in row["name"]]
        if len(rows) != 1:
            raise LookupError(f"{benchmark} has {len(rows)} stored rows with {words!r}, and a table needs exactly one")
        self.dates.add(result["date"])
        return rows[0]


def table(name: str, folder: Path) -> str:
    """Return one of `TABLES` as Markdown, with the dates of its measurements."""
    results = Results(folder)
    header, *rows = TABLES[name](results)
    if not rows:
        return "This benchmark has not been run."
    lines = [f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows)]
    if results.dates:
        lines += ["", f"Measured on {' and '.join(sorted(results.dates))}."]
    return "\n".join(lines)


def duration(seconds: float) -> str:
    """Round a time to about two digits."""
    if seconds < 0.1:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.2g} s" if seconds < 90 else f"{seconds / 60:.1f} min"


def _ratio(row: report.Row, digits: int = 1) -> str:
    low, high = (f"{bound:.{digits}f}" for bound in row["spread"])
    spread = " (one run)" if row["repetitions"] == 1 else f" ({low} to {high})" * (low != high)
    return f"**{row['ratio']:.{digits}f}×**{spread}"


def estimated_gain(step_s: float, parameters: float, bits: int, link: Link) -> float:
    """Return the speed of two equal machines against one: each does half of the work, and then sends its gradients."""
    shared_s = step_s / 2 + parameters * bits / link.bits_per_s + LATENCIES_PER_STEP * link.latency_s
    return max(1.0, step_s / shared_s)


def _estimate(scenario_name: str, step_s: float) -> str:
    """Return the estimate for a replayed job, or a dash if the job is not one of two equal machines that sleep."""
    scenario = SCENARIOS[scenario_name.strip("`")]
    if scenario.second_speed != 1 or not scenario.job.step_s:
        return "–"
    bits = FEWEST_BITS if scenario.compressed else DTYPE_BITS[scenario.job.dtype]
    return f"{estimated_gain(step_s, scenario.job.parameters, bits, scenario.link):.2f}×"


def _scenarios(results: Results, benchmark: str) -> list[str]:
    """Return the quoted names of a benchmark's stored scenarios, in the order of `SCENARIOS`."""
    stored = {name.partition(",")[0] for name in results.names(benchmark)}
    return [f"`{name}`" for name in SCENARIOS if f"`{name}`" in stored]


def your_gain(_results: Results) -> Lines:
    steps_s = (0.5, 2, 8)
    yield "Link", "Trained parameters", *(f"A step of {step_s:g} s" for step_s in steps_s)
    for label, link, gain_of in (
        ("1 Gbit/s", LAN, functools.partial(estimated_gain, bits=32)),
        ("100 Mbit/s", INTERNET, functools.partial(estimated_gain, bits=32)),
        ("100 Mbit/s, `--preset auto` (inexact)", INTERNET, _gain_with_preset),
        ("20 Mbit/s, `--preset auto` (inexact)", SLOW_INTERNET, _gain_with_preset),
    ):
        for millions in (5, 20, 100):
            gains = [gain_of(step_s, millions * 1e6, link=link) for step_s in steps_s]
            yield label, f"{millions} M", *(f"{gain:.1f}×" if gain >= 1.05 else "none" for gain in gains)


def _gain_with_preset(step_s: float, parameters: float, link: Link) -> float:
    """Return the speed to the same loss of the better of two bits on time and a late sum."""
    link_s_by_codec = {codec: parameters * BITS[codec] / link.bits_per_s for codec in AUTO_CODECS}
    lateness, late_s = late_sums.mildest(step_s / 2 + LATENCIES_PER_STEP * link.latency_s, link_s_by_codec, ranks=2)
    on_time = estimated_gain(step_s, parameters, FEWEST_BITS, link) / (1 + late_sums.extra_steps("int2"))
    return max(on_time, step_s / late_s / (1 + late_sums.extra_steps(*lateness)))


def gpu_pace(results: Results) -> Lines:
    yield "One step of", "One process takes", "Estimate", "paceline against one process", "paceline against DDP"
    for scenario in _scenarios(results, "paced"):
        plain, ddp = (results.row("paced", f"{scenario}, a step: {side} / paceline") for side in (PLAIN, "DDP"))
        step_s = plain["medians"][PLAIN]
        yield scenario, duration(step_s), _estimate(scenario, step_s), _ratio(plain, 2), _ratio(ddp, 2)


def other_loops(results: Results) -> Lines:
    yield "One step of", "paceline against one process", "paceline against DDP", "Outside the steps: paceline, DDP"
    for scenario in _scenarios(results, "paced_loops"):
        rows = [results.row("paced_loops", f"{scenario}, a step: {side} / paceline") for side in (PLAIN, "DDP")]
        outside_s = results.row("paced_loops", f"{scenario}, outside the steps: paceline / DDP")["medians"]
        yield scenario, *(_ratio(row, 2) for row in rows), ", ".join(map(duration, outside_s.values()))


def compressed_speed(results: Results) -> Lines:
    sides = PLAIN, *HOOK_SIDES
    yield "One step of", "One process takes", "Estimate", *(f"paceline against {side}" for side in sides)
    for scenario in _scenarios(results, "paced_compressed"):
        rows = [results.row("paced_compressed", f"{scenario}, a step: {side} / paceline") for side in sides]
        step_s = rows[0]["medians"][PLAIN]
        yield scenario, duration(step_s), _estimate(scenario, step_s), *(_ratio(row, 2) for row in rows)


def torchrun_programs(results: Results) -> Lines:
    yield "One step of", "One process takes", "`--ddp` against one process", "`--ddp` against DDP on Gloo"
    for scenario in _scenarios(results, "paced_ddp"):
        plain, ddp = (results.row("paced_ddp", f"{scenario}, a step: {side} / `--ddp`") for side in (PLAIN, "DDP"))
        yield scenario, duration(plain["medians"][PLAIN]), _ratio(plain, 2), _ratio(ddp, 2)


def compressed_quality(results: Results) -> Lines:
    precisions = "4 bits", "2 bits"
    yield "Task", *(f"Lost with {bits}" for bits in precisions)
    for task in dict.fromkeys(name.partition(",")[0] for name in results.names("compressed_loss")):
        rows = [results.row("compressed_loss", f"{task}, {bits}") for bits in precisions]
        yield task, *("{:.1f}% ({:.1f} to {:.1f})".format(row["ratio"], *row["spread"]) for row in rows)


def late_quality(results: Results) -> Lines:
    intervals = 2, 4, 16
    yield "Task", *(f"Every {interval} steps: lost, further steps" for interval in intervals)
    for task in dict.fromkeys(name.partition(",")[0] for name in results.names("late_loss")):
        cells = []
        for interval in intervals:
            lost, steps = (results.row("late_loss", f"{task}, every {interval} steps: {x}") for x in ("lost", "steps"))
            cells.append(f"{lost['ratio']:.1f}%, {steps['ratio'] - 1:+.0%}")
        yield task, *cells


def late_speed(results: Results) -> Lines:
    yield "One step of", "One process takes", "paceline against one process", "Outside the steps: paceline, one process"
    for scenario in _scenarios(results, "paced_preset"):
        row = results.row("paced_preset", f"{scenario}, a step: {PLAIN} / paceline")
        outside_s = results.row("paced_preset", f"{scenario}, outside the steps: paceline / {PLAIN}")["medians"]
        yield scenario, duration(row["medians"][PLAIN]), _ratio(row, 2), ", ".join(map(duration, outside_s.values()))


def whole_jobs(results: Results) -> Lines:
    yield "Job", "One process takes", "paceline", "DDP", "The host's limit"
    for benchmark, label in WHOLE_JOBS.items():
        rows = [results.row(benchmark, f"the whole job: {PLAIN} / {side}") for side in SIDES]
        yield label, duration(rows[0]["medians"][PLAIN]), *map(_ratio, rows)


def step_times(results: Results) -> Lines:
    yield "One step of", "One process", "paceline", "DDP", "The host's limit"
    for benchmark, label in WHOLE_JOBS.items():
        times = {side: results.row(benchmark, f"a step: {PLAIN} / {side}")["medians"] for side in SIDES}
        yield label, duration(times["paceline"][PLAIN]), *(duration(times[side][side]) for side in SIDES)


def other_recipes(results: Results) -> Lines:
    yield "One step of", "One process takes", "paceline"
    for label, benchmark in (
        ("LoRA as above, if the second machine has half the speed", "recipes_half_speed"),
        ("QLoRA with an 8-bit optimizer and gradient checkpointing", "recipes_qlora"),
        ("ResNet-50 on 32 images, at 1 Gbit/s and 0.5 ms", "recipes_resnet"),
    ):
        row = results.row(benchmark, f"{PLAIN} / `")
        yield label, duration(row["medians"][PLAIN]), _ratio(row)


def slow_links(results: Results) -> Lines:
    yield "Alternative", "It takes", "paceline's speed against it"
    for benchmark in "preset_commands", "preset_rivals":
        for name in results.names(benchmark):
            row = results.row(benchmark, name)
            [side] = row["medians"].keys() - {"paceline"}
            yield side, duration(row["medians"][side]), _ratio(row, 2)


def stragglers(results: Results) -> Lines:
    yield "Policy", "Compared with", "Throughput"
    for label, other, words in (
        ("`asp`, with a worker that is 5 times slower", "`bsp` with that worker, in examples", "`asp` /"),
        ("`quorum:3`, with that worker", "`bsp` with no slow worker, in updates", "`quorum:3`"),
        ("`bsp`, with a worker that stalls for 2.5 steps in 25", "itself without stalls", "`bsp` with stalls"),
        ("`ssp:3`, with those stalls", "itself without stalls", "`ssp:3` with stalls"),
    ):
        yield label, other, _ratio(results.row("straggler", words), 2)


def machine_memory(results: Results) -> Lines:
    yield "Job", "Each machine's limit", "Highest peak of a machine"
    for label, benchmark in (
        ("LoRA on 3 B parameters in bfloat16, on four machines", "large_lora"),
        ("QLoRA on that model, on two machines", "large_qlora"),
        ("Full fine-tuning of 0.5 B parameters in float32, on three machines", "large_full"),
    ):
        sizes_mb = results.row(benchmark, "highest peak")["medians"]
        yield label, *(f"{sizes_mb[key] / 1000:.1f} GB" for key in ("allowed", "measured"))


def split_memory(results: Results) -> Lines:
    yield "Split", "One plain process", "The larger of the two processes"
    for split in "fsdp", "pipeline":
        sizes_mb = results.row("split_memory", f"including the imports, the larger of 2 {split}")["medians"]
        yield f"`--{split} 2`", *(f"{sizes_mb[key] / 1000:.1f} GB" for key in (PLAIN, "rank"))


def one_host(results: Results) -> Lines:
    yield "paceline with", "Speed against DDP", "Against one process with two threads"
    for setting in "its defaults", "`--servers colocated --overlap full`", "`--via allreduce:links`":
        rows = [results.row("real_model", f"{side} / paceline with {setting}") for side in ("Gloo", "two threads")]
        yield setting, *map(_ratio, rows)


def checkpoints(results: Results) -> Lines:
    yield "Run", "Change in training time"
    for run in "`--workers 2 --preset auto`", "`--workers 2`, with a mirror", "`--machines 2 --pipeline 2`":
        yield run, f"{results.row('default_saving', run)['ratio'] - 1:+z.1%}"


def recovery(results: Results) -> Lines:
    yield "Runs with two faults each", "Runs that recovered"
    counts = results.row("faults", "survive")["medians"]
    yield f"{counts['all']:g}", f"{counts['survived']:g}"


def hospitals(results: Results) -> Lines:
    yield "Training", "Accuracy on all hospitals' test rows"
    row = results.row("federated_hospitals", "accuracy at all hospitals")
    yield "one process with all the data", f"{row['medians']['pooled training']:.1%}"
    yield "a federation that scales its features with `worker.statistics`", f"{row['ratio']:.1%}"
    yield "a federation whose sites each scale their own", f"{row['medians']['per-site scaling']:.1%}"


def simulation(results: Results) -> Lines:
    yield "paceline's processes", "Speed against Flower with two Ray actors"
    for count in "1", "2":
        yield count, _ratio(results.row("federated_flower", f"processes={count}"))


TABLES = {
    lines.__name__: lines
    for lines in (
        your_gain,
        gpu_pace,
        other_loops,
        compressed_speed,
        compressed_quality,
        late_quality,
        late_speed,
        torchrun_programs,
        whole_jobs,
        step_times,
        other_recipes,
        slow_links,
        stragglers,
        machine_memory,
        split_memory,
        one_host,
        checkpoints,
        recovery,
        hospitals,
        simulation,
    )
}
