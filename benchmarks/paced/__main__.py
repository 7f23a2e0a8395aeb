"""Run one scenario of the `paced` benchmarks, and print every step's time and paceline's output.

`all_weights` and the scenarios whose names end in `mbit` run paceline with `--codec auto`, and those that end in
`auto` with `--preset auto`.
"""

import argparse
import functools
from pathlib import Path

from benchmarks.harness import interleave
from benchmarks.paced.comparison import compare, summary, worst_first
from benchmarks.paced.jobs import LOOPS, MAX_HOSTS, SCENARIOS, Scenario
from benchmarks.paced.runs import EXACT, PACELINE_SIDES, RANK_SIDES, SIDES, Measurement, final_sum, measure


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.paced", description=__doc__)
    parser.add_argument("scenario", choices=SCENARIOS)
    parser.add_argument("--loop", choices=LOOPS, help="the kind of training loop; by default, the scenario's")
    parser.add_argument(
        "--hosts",
        type=int,
        choices=range(2, MAX_HOSTS + 1),
        help="the number of machines; all sides get more passes if DDP cannot divide a step among them",
    )
    parser.add_argument("--sides", help=f"some of {','.join(SIDES)}; by default, those of the scenario's benchmark")
    parser.add_argument("--steps", type=int, help="the number of steps on every side")
    parser.add_argument("--flags", default="", help='more flags for `paceline run`, such as "--turns 1,1"')
    parser.add_argument("--bucket-mb", type=int, nargs="+", help="bucket sizes for DDP, which are tried in turn")
    parser.add_argument("--repeats", type=int, default=1, help="the number of runs of each side")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the logs and run folders here")
    options = parser.parse_args()
    options.sides = options.sides.split(",") if options.sides else SCENARIOS[options.scenario].sides
    if not set(options.sides) <= SIDES.keys():
        parser.error(f"--sides takes some of {','.join(SIDES)}")
    return options


def run_and_print(options: argparse.Namespace, scenario: Scenario, side: str) -> Measurement:
    buckets = f", buckets of {scenario.bucket_mb_of(side)} MB" if side in RANK_SIDES else ""
    print(SIDES[side] + buckets, flush=True)
    run = measure(options.scenario, scenario, side, options.flags, options.keep)
    if side in PACELINE_SIDES:
        for line in run.output.splitlines():
            print(f"  | {line}")
        print(f"  ways: {', then '.join(run.ways) or 'as given'}")
        if scenario.compressed and side != EXACT and "--codec" not in options.flags:
            print(f"  last sum of --codec auto: {final_sum(run.output)}")
    ending_s = run.command_s - run.start_s - sum(run.steps_s)
    print("  steps:", *(f"{step_s:.3f}" for step_s in run.steps_s))
    print(f"  steady step {run.steady_step_s:.3f} s, command {run.command_s:.1f} s")
    print(f"  outside the steps {run.outside_steps_s:.1f} s (starting {run.start_s:.1f} s, ending {ending_s:.1f} s)")
    norm = "" if run.gradient_norm is None else f", gradient norm {run.gradient_norm:.6g}"
    print(f"  loss {run.loss:.6g}{norm}", flush=True)
    return run


def main() -> None:
    options = parse_options()
    scenario = SCENARIOS[options.scenario]
    if options.loop:
        scenario = scenario._replace(loop=options.loop)
    if options.hosts:
        scenario = scenario.on_hosts(options.hosts)
    job = scenario.job
    print(f"{LOOPS[scenario.loop]} on {scenario.hosts} machines, {job.passes} x {job.rows} (passes, rows) in a step")
    if options.steps:
        scenario = scenario._replace(steps=options.steps, baseline_steps=None)
    variants = [scenario._replace(bucket_mb=size, powersgd_bucket_mb=size) for size in options.bucket_mb or []]
    for variant in variants or [scenario]:
        cases = {side: functools.partial(run_and_print, options, variant, side) for side in options.sides}
        runs = interleave(cases, options.repeats)
        print(*summary(runs), sep="\n")
        if runs.keys() >= set(variant.sides):
            for row in worst_first(compare(options.scenario, variant, runs)):
                verdict = (
                    f" (target {row['target']:g}, {'met' if row['passed'] else 'missed'})" if row["target"] else ""
                )
                print(f"{row['name']} = {row['ratio']:.3g}{verdict}")


if __name__ == "__main__":
    main()
