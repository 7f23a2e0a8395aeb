"""Play a range of seeds and list the failures, or show every message of one seed."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter, defaultdict

from tests.schedules.world import world_of


def trace(seed: int) -> None:
    world = world_of(seed)
    world.clock.trace = lambda *words: print(f"{world.clock.now_s:9.3f}", *words)
    print(world.scenario)
    print("exit codes:", world.play().codes)


def search(seeds: range) -> int:
    """Print the failing seeds by their kind of failure, and return their number."""
    began_s, codes, failures = time.process_time(), Counter[int](), defaultdict(list)
    for seed in seeds:
        try:
            codes.update(world_of(seed).play().codes)
        except Exception as error:
            failures[f"{type(error).__name__}: {str(error).partition(':')[0]}"].append(seed)
    for failure, found in failures.items():
        print(f"{failure} ({len(found)} seeds, first {found[:8]})")
    failed = sum(map(len, failures.values()))
    print(f"{failed} of {len(seeds)} schedules failed, in {time.process_time() - began_s:.0f} s of CPU time")
    print("commands by exit code:", dict(sorted(codes.items())))
    return failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m tests.schedules", description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=20_000, help="the number of seeds (default: 20000)")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--trace", type=int, metavar="SEED", help="play only this seed, and print what happens")
    args = parser.parse_args()
    if args.trace is not None:
        trace(args.trace)
    else:
        sys.exit(bool(search(range(args.first, args.first + args.count))))
