"""List the benchmarks, or run some by name, a group such as `headline`, or `all`.

Each prints one JSON line per result, and `--long` repeats more often. `--write` stores the results of each finished
benchmark, and refreshes the manual's tables. The exit code is 1 if a target is missed or a benchmark fails.
"""

from __future__ import annotations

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
    "whole_lora": "pooled.whole_jobs",
    "whole_full": "pooled.whole_jobs",
    "whole_tiny": "pooled.whole_jobs",
    "recipes_sft": "pooled.recipes",
    "recipes_qlora": "pooled.recipes",
    "recipes_loop": "pooled.recipes",
    "recipes_full": "pooled.recipes",
    "recipes_full_gigabit": "pooled.recipes",
    "recipes_four_machines": "pooled.recipes",
    "recipes_resnet": "pooled.recipes",
    "unmodified_command": "pooled.unmodified",
    "large_lora": "large.memory",
    "large_qlora": "large.memory",
    "large_full": "large.memory",
    "large_eight_machines": "large.eight_machines",
    "large_eight_slower_machines": "large.eight_machines",
    "automatic_steps": "automatic",
    "automatic_choice": "automatic",
    "automatic_overhead": "automatic",
    "automatic_link": "automatic",
    "automatic_lora": "automatic",
    "scaling_lora": "scaling",
    "scaling_minilm": "scaling",
    "scaling_gpt": "scaling",
    "tcp_idle": "tcp_idle",
    "startup": "startup",
    "start": "start",
    "join": "joining",
    "sequencer": "sequencer",
    "straggler": "straggler",
    "dense_tcp": "dense",
    "tls": "dense",
    "dense_shm": "dense",
    "small": "dense",
    "fusion": "dense",
    "sync_step": "dense",
    "real_model": "models",
    "checks": "checks",
    "overlap": "models",
    "sparse": "sparse",
    "lazy_table": "sparse",
    "cpu_cost": "resources",
    "soak": "resources",
    "allreduce": "allreduce",
    "allreduce_hosts": "allreduce",
    "default_saving": "default_saving",
    "saving": "saving",
    "killed_saves": "saving",
    "predictions": "predictions",
    "kills": "kills",
    "faults": "faults",
    "replicas": "replicas",
    "far_apart": "far_apart",
    "delays": "delays",
    "local_steps": "local_steps",
    "sparse_codec": "sparse_codec",
    "goodput": "goodput",
    "devices": "devices",
    "device_counts": "devices",
    "gossip": "gossip",
    "codecs": "codecs",
    "codec_bytes": "codecs",
    "torchft": "torchft",
    "split_memory": "model_parallel",
    "fsdp": "model_parallel",
    "pipeline": "pipeline",
    "pooled_distilbert": "pooled.speed",
    "pooled_smollm": "pooled.speed",
    "pooled_sft_trainer": "pooled.speed",
    "pooled_whole_command": "pooled.speed",
    "pooled_traffic": "pooled.limits",
    "pooled_int8": "pooled.speed",
    "pooled_int8_loss": "pooled.limits",
    "pooled_half_speed": "pooled.speed",
    "pooled_four_stages": "pooled.speed",
    "pooled_memory": "pooled.limits",
    "federated_hospitals": "federated.hospitals",
    "federated_overhead": "federated.speed",
    "federated_flower": "federated.speed",
    "federated_memory": "federated.memory",
    "federated_secagg": "federated.secure_aggregation",
    "spark": "spark",
    "keras": "keras_workers",
    "watch": "watch",
}
RECIPES = [name for name in BENCHMARKS if name.startswith("recipes_")]
GROUPS = {
    "headline": pages.names_on(pages.SPEED),
    "recipes": RECIPES,
    "recipes_steps": [name for name in RECIPES if name != "recipes_whole_command"],
    "automatic": [name for name in BENCHMARKS if name.startswith("automatic_")],
    "scaling": [name for name in BENCHMARKS if name.startswith("scaling_")],
    "integrations": ["spark", "keras", "watch"],
    "federated": [name for name in BENCHMARKS if name.startswith("federated_")],
    "model_parallel": ["split_memory", "fsdp", "pipeline"],
    "large": [name for name in BENCHMARKS if name.startswith("large_")],
    "pooled": [name for name in BENCHMARKS if name.startswith("pooled_")],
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
