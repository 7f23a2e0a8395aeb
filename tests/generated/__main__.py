"""Run generated programs on two machines, and count how many equal one process."""

import argparse
import sys
import time
from collections import Counter

import torch

from tests.generated.machines import WAYS, Machines
from tests.generated.programs import FEATURES, Program, generate, in_one_process
from tests.generated.verdicts import HUNG, KINDS, judge, reduce


def show(machines, program, way):
    """Print one program's features, the machines' output and the verdict. Return the number of failures."""
    print(program)
    if in_one_process(program) is None:
        sys.exit("one process cannot run these features together")
    verdict = judge(machines, program, way)
    print(f"{machines.output}{way}: {verdict.kind}. {verdict.detail}")
    return verdict.is_failure


def search(machines, seeds, way, options):
    """Print the failures and the counts, and return the number of failures."""
    began_s, counts, failures = time.monotonic(), Counter(), 0
    for seed in seeds:
        program = generate(seed)
        verdict = judge(machines, program, way)
        counts[verdict.kind] += 1
        failures += verdict.is_failure
        if verdict.kind == HUNG:  # A race may not repeat, and the next run overwrites the stacks.
            print(machines.output, flush=True)
        if verdict.is_failure and options.reduce:
            program, verdict = reduce(machines, program, way, verdict)
        if verdict.is_failure or options.verbose:
            print(f"{way}, {program}: {verdict.kind}. {verdict.detail}", flush=True)
    summary = ", ".join(f"{counts[kind]} {kind}" for kind in KINDS)
    print(f"{way}: {summary}, in {time.monotonic() - began_s:.0f} s", flush=True)
    return failures


def main():
    parser = argparse.ArgumentParser("python -m tests.generated", description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=500, help="the number of seeds (default: 500)")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS), help="the default is all")
    parser.add_argument("--reduce", action="store_true", help="drop the features that a failure does not need")
    parser.add_argument("--verbose", action="store_true", help="also print the programs that pass")
    parser.add_argument("--seed", type=int, help="run only this seed, and print its features and the machines' output")
    parser.add_argument("--features", nargs="*", choices=FEATURES, metavar="NAME", help="replace those of --seed")
    parser.add_argument("--timeout-s", type=float, default=10, help="a longer wait counts as a hang (default: 10)")
    options = parser.parse_args()
    if options.features is not None and options.seed is None:
        parser.error("--features needs --seed")
    torch.set_num_threads(1)
    with Machines(options.timeout_s) as machines:
        if options.seed is None:
            seeds = range(options.first, options.first + options.count)
            return sum(search(machines, seeds, way, options) for way in options.ways)
        is_given = options.features is not None
        program = Program(options.seed, tuple(options.features)) if is_given else generate(options.seed)
        return sum(show(machines, program, way) for way in options.ways)


if __name__ == "__main__":
    sys.exit(bool(main()))
