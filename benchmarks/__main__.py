"""List the benchmarks, or run some by name, a group such as `whole`, or `all`.

Each prints one JSON line per result, and `--long` repeats more often. `--write` stores the results of each finished
benchmark, and refreshes the manual's tables. The exit code is 1 if a target is missed or a benchmark fails.
"""

import importlib
import json
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from typing import Any

from benchmarks import pages, report
from benchmarks.harness import Unavailable

BENCHMARKS = {
    "paced": "paced.comparison",
    "paced_loops": "paced.comparison",
    "paced_compressed": "paced.comparison",
    "paced_preset": "paced.comparison",
    "paced_ddp": "paced.comparison",
    "paced_ssh": "paced.comparison",
    "fresh_host": "fresh_host",
    "compressed_loss": "compressed_loss.comparison",
    "preset_commands": "preset_commands.comparison",
    "preset_rivals": "preset_commands.comparison",
    "late_loss": "late_loss.comparison",
    "whole_lora": "pooled.whole_jobs",
    "whole_full": "pooled.whole_jobs",
    "whole_tiny": "pooled.whole_jobs",
    "recipes_half_speed": "pooled.recipes",
    "recipes_qlora": "pooled.recipes",
    "recipes_resnet": "pooled.recipes",
    "unmodified_command": "pooled.unmodified",
    "large_lora": "large.memory",
    "large_qlora": "large.memory",
    "large_full": "large.memory",
    "large_eight_machines": "large.eight_machines",
    "large_eight_slower_machines": "large.eight_machines",
    "automatic_overhead": "automatic",
    "tcp_idle": "tcp_idle",
    "start": "start",
    "straggler": "straggler",
    "dense_tcp": "dense",
    "dense_shm": "dense",
    "real_model": "models",
    "allreduce": "allreduce",
    "allreduce_hosts": "allreduce",
    "default_saving": "default_saving",
    "predictions": "predictions",
    "faults": "faults",
    "devices": "devices",
    "torchft": "torchft",
    "split_memory": "model_parallel",
    "fsdp": "model_parallel",
    "pipeline": "pipeline",
    "federated_hospitals": "federated.hospitals",
    "federated_overhead": "federated.speed",
    "federated_flower": "federated.speed",
}
GROUPS = {
    group: [name for name in BENCHMARKS if name.startswith(f"{group}_")]
    for group in ("whole", "recipes", "large", "federated")
}


def find(name: str) -> Callable[..., Iterator[dict[str, Any]]]:
    module = importlib.import_module(f"benchmarks.{BENCHMARKS[name]}")
    function: Callable[..., Iterator[dict[str, Any]]] = getattr(module, name, None) or module.run
    return function


def main(argv: list[str]) -> int:
    long = "--long" in argv
    names = [word for word in argv if word not in ("--long", "--write")]
    if not names:
        for name in BENCHMARKS:
            print(f"{name}: {' '.join((find(name).__doc__ or '').split())}")
        for name, members in GROUPS.items():
            print(f"{name}: Runs {', '.join(members)}.")
        return 0
    names = list(BENCHMARKS) if names == ["all"] else [each for name in names for each in GROUPS.get(name, [name])]
    if unknown := [name for name in names if name not in BENCHMARKS]:
        print(f"unknown benchmark {unknown[0]!r}; known: {', '.join(BENCHMARKS | GROUPS)}", file=sys.stderr)
        return 2
    passed, failed = True, []
    for name in names:
        rows, began_s = [], time.monotonic()
        try:
            for row in find(name)(long):
                print(json.dumps(row), flush=True)
                rows.append(row)
                passed = passed and row["passed"] is not False
        except (ImportError, Unavailable) as error:
            print(f"{name}: {error}", file=sys.stderr)
            failed.append(name)
        except Exception:  # One broken benchmark should not end a run of an hour.
            traceback.print_exc()
            failed.append(name)
        else:
            if rows and "--write" in argv:
                report.store(name, rows, long, time.monotonic() - began_s)
                pages.refresh()
    if failed:
        print(f"These benchmarks did not finish, and keep their stored results: {' '.join(failed)}", file=sys.stderr)
    return 0 if passed and not failed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
