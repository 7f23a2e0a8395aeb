"""The time that one simulated client takes, against a bare PyTorch loop and against Flower."""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from benchmarks.federated import flower, workload
from benchmarks.harness import interleave, row
from paceline.federated.simulation import simulate

CLIENTS, ROUNDS = 100, 3
HOW = f"FedAvg with {CLIENTS} clients per round; {workload.DESCRIPTION}"


def simulated(processes: int = 1) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as runs:
        settings = {"clients": CLIENTS, "rounds": ROUNDS, "evaluate_every": 0, "processes": processes, "runs": runs}
        rounds = simulate(workload.train, progress=False, **settings).rounds
    assert [each["updates"] for each in rounds] == [CLIENTS] * ROUNDS
    return rounds


def bare(reuse: bool = False) -> None:
    built = workload.build()
    weights = {name: value.clone() for name, value in built[0].state_dict().items()}
    for _ in range(ROUNDS):
        total = {name: torch.zeros_like(value) for name, value in weights.items()}
        for client in range(CLIENTS):
            model, optimizer = built if reuse else workload.build()
            model.load_state_dict(weights)
            workload.epoch(model, optimizer, workload.loader(client))
            for name, value in model.state_dict().items():
                total[name].add_(value, alpha=1 / CLIENTS)
        weights = total


def cpu_ms(function: Callable[[], Any]) -> float:
    threads, start_s = torch.get_num_threads(), time.process_time()
    torch.set_num_threads(1)
    function()
    torch.set_num_threads(threads)
    return 1e3 * (time.process_time() - start_s) / (CLIENTS * ROUNDS)


def wall_ms(processes: int) -> float:
    first, *_, last = simulated(processes)
    return 1e3 * (last["t"] - first["t"]) / (CLIENTS * (ROUNDS - 1))


def federated_overhead(long: bool = False) -> Iterator[dict[str, Any]]:
    """The CPU time of a simulated client against a FedAvg loop in bare PyTorch."""
    cases = {"paceline": simulated, "a bare loop": bare, "a bare loop that reuses one model": partial(bare, True)}
    simulated()  # PyTorch imports its compiler at the first step.
    seen = interleave({name: partial(cpu_ms, case) for name, case in cases.items()}, 15 if long else 5)
    ours = seen.pop("paceline")
    how = f"{HOW}; one thread; paceline's time includes its start, event log and checkpoints"
    for (case, theirs), target in zip(seen.items(), (1.5, None), strict=True):
        name = f"federated_overhead: CPU time per client, against {case}"
        yield row(name, (ours, theirs), target, "ms", cases=("paceline", "bare"), how=how, higher_is_better=False)


def federated_flower(long: bool = False) -> Iterator[dict[str, Any]]:
    """The time of a simulated client against Flower's simulation. It needs FLOWER_PYTHON."""
    repetitions, cores = 15 if long else 5, len(os.sched_getaffinity(0))
    peer = flower.run(flower.ROOT / "benchmarks/peers/flower_clients.py", str(CLIENTS), str(repetitions))
    theirs = [1e3 * seconds / CLIENTS for seconds in peer["rounds_s"]]
    how = f"{HOW}; wall time without start-up and the first round; Flower {peer['version']} has {cores} Ray actors"
    for processes in sorted({1, cores}):
        ours = [wall_ms(processes) for _ in range(repetitions)]
        name = f"federated_flower: speedup per client, processes={processes}"
        target = 7 if processes == cores else None
        yield row(name, (theirs, ours), target, "ms", cases=("Flower", "paceline"), how=how, higher_is_better=True)
