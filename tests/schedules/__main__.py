"""Play a range of seeds and list the failures, or show every message of one seed."""

import argparse
import sys
import time
from collections import Counter, defaultdict

from tests.schedules.world import world_of


def trace(seed: int, is_range: bool) -> None:
    world = world_of(seed, is_range=is_range)
    world.clock.trace = lambda *words: print(f"{world.clock.now_s:9.3f}", *words)
    print(world.scenario)
    print("exit codes:", world.play().codes)


def search(seeds: range, is_range: bool) -> int:
    """Print the failing seeds by their kind of failure, and return their number."""
    began_s, codes, failures = time.process_time(), Counter[int](), defaultdict(list)
    seen = Counter[str]()
    for seed in seeds:
        try:
            world = world_of(seed, is_range=is_range).play()
            codes.update(world.codes)
            seen.update(world.seen)
        except Exception as error:
            failures[f"{type(error).__name__}: {str(error).partition(':')[0]}"].append(seed)
    for failure, found in failures.items():
        print(f"{failure} ({len(found)} seeds, first {found[:8]})")
    failed = sum(map(len, failures.values()))
    print(f"{failed} of {len(seeds)} schedules failed, in {time.process_time() - began_s:.0f} s of CPU time")
    print("commands by exit code:", dict(sorted(codes.items())))
    if is_range:
        print("events:", {name: seen[name] for name in ("restart", "saved alone", "taken in", "too few", "set aside")})
    return failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m tests.schedules", description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=20_000, help="the number of seeds (default: 20000)")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--trace", type=int, metavar="SEED", help="play only this seed, and print what happens")
    parser.add_argument("--range", action="store_true", help="draw only runs whose machines come and go")
    args = parser.parse_args()
    if args.trace is not None:
        trace(args.trace, args.range)
    else:
        sys.exit(bool(search(range(args.first, args.first + args.count), args.range)))
