"""Run recipes on two machines, and print how each way compares with one plain process.

    python -m tests.corpus resnet clip --ways chosen shares
    python -m tests.corpus --write && make docs

The exit code is 1 if a run is wrong or fails, or if the machines' own choice is refused.
"""

import argparse
import contextlib
import gc
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.corpus import outcomes, results
from tests.corpus.recipes.common import RECIPES


@contextlib.contextmanager
def output_to(path):
    """Redirect this process's output, and that of the processes which it starts."""
    saved = {number: os.dup(number) for number in (1, 2)}
    with path.open("ab") as file:
        for number in saved:
            os.dup2(file.fileno(), number)
    try:
        yield
    finally:
        sys.stdout.flush()
        for number, copy in saved.items():
            os.dup2(copy, number)
            os.close(copy)


@contextlib.contextmanager
def time_limit(seconds):
    def expire(*_):
        raise TimeoutError(f"the run has not ended after {seconds} s")

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recipes", nargs="*", help=f"the default is all: {', '.join(RECIPES)}")
    parser.add_argument("--ways", nargs="+", choices=("chosen", "shares", "pipeline", "turns"))
    parser.add_argument("--write", action="store_true", help=f"store these outcomes in {results.PATH.name}")
    options = parser.parse_args()
    if unknown := set(options.recipes) - RECIPES.keys():
        parser.error(f"there is no recipe {', '.join(unknown)}; the recipes are {', '.join(RECIPES)}")

    gc.freeze()  # Each fork would otherwise scan and copy the imported libraries.
    root, has_failed = Path(tempfile.mkdtemp(prefix="paceline-corpus-")), False
    print(f"Each run's output is in {root}/RECIPE-WAY/output", flush=True)
    for name in options.recipes or RECIPES:
        for way in (each for each in RECIPES[name].ways if each in (options.ways or [each])):
            (folder := root / f"{name}-{way}").mkdir()
            began_s = time.monotonic()
            with output_to(folder / "output"), time_limit(outcomes.TIMEOUT_S):
                outcome = outcomes.run(name, way, folder)
            work = f"the busier machine computes {outcome.share:.0%}" if outcome.result == "equal" else ""
            details = "; ".join(filter(None, (work, outcome.way, outcome.reason)))
            print(f"{name:22}{way:9}{time.monotonic() - began_s:3.0f} s  {outcome.result:8}{details}", flush=True)
            has_failed |= outcome.result not in (("equal",) if way == "chosen" else ("equal", "refused"))
            if options.write:
                write(name, way, outcome)
    return int(has_failed)


def write(name, way, outcome):
    stored = {name: row.outcomes for name, row in results.load().items()}
    stored.setdefault(name, {})[way] = outcome
    results.store(
        {
            name: results.Row(recipe.__doc__, {way: stored[name][way] for way in recipe.ways if way in stored[name]})
            for name, recipe in RECIPES.items()
            if name in stored
        }
    )


if __name__ == "__main__":
    sys.exit(main())
