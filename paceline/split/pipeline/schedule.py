"""Pure pipeline schedules: each rank's computations, sends and receives, in order.

A schedule is simulated on virtual time. When a computation ends, its send and the matching receive are appended to the
two ranks' programs together. All programs therefore follow one global order, in which the earliest unfinished action
can always proceed. No deadlock is possible, even if sends block, messages have no tags, and the costs are wrong.
"""

import functools
from typing import Literal, NamedTuple

Direction = Literal["forward", "backward"]
Order = Literal["forward", "backward", "gpipe", "1f1b"]
"""The plain loop runs GPipe in two halves, "forward" and "backward", with the script's loss between them."""

BACKWARD_COST = 2.0
"""The time of a backward pass, relative to its forward pass."""


class Task(NamedTuple):
    """One pass of one micro-batch through one stage."""

    direction: Direction
    stage: int
    micro_batch: int


class Action(NamedTuple):
    """Compute `task`, send its result to `peer`, or receive its input from `peer`."""

    kind: Literal["compute", "send", "receive"]
    task: Task
    peer: int = -1


@functools.lru_cache(maxsize=64)
def build_schedule(
    order: Order, stage_ranks: tuple[int, ...], micro_batches: int, costs: tuple[float, ...]
) -> dict[int, list[Action]]:
    """Return the program of each rank that has a stage.

    Args:
        order: Which passes to run. Under "1f1b", stage `s` of `n` holds at most `n - s` micro-batches.
        stage_ranks: The rank of each stage. Neighbours differ, and (0, 1, 0, 1) is an interleaved pipeline.
        micro_batches: The number of micro-batches.
        costs: Each stage's estimated forward time, in any unit.

    >>> program = build_schedule("1f1b", (0, 1), 3, (1, 1))[0]
    >>> [f"{task.direction[0]}{task.micro_batch}" for kind, task, _ in program if kind == "compute"]
    ['f0', 'f1', 'b0', 'f2', 'b1', 'b2']
    """
    last = len(stage_ranks) - 1
    finished = {
        "forward": [micro_batches if order == "backward" else 0] * (last + 1),
        "backward": [micro_batches if order == "forward" else 0] * (last + 1),
    }
    programs: dict[int, list[Action]] = {rank: [] for rank in stage_ranks}
    running: dict[int, tuple[float, Task]] = {}
    now = 0.0
    while True:
        for task in _ready_tasks(order, finished["forward"], finished["backward"], micro_batches):
            if (rank := stage_ranks[task.stage]) not in running:
                running[rank] = now + costs[task.stage] * (1 if task.direction == "forward" else BACKWARD_COST), task
                programs[rank].append(Action("compute", task))
        if not running:
            return programs
        now = min(end for end, _ in running.values())
        for rank in [rank for rank, (end, _) in running.items() if end == now]:
            _, task = running.pop(rank)
            finished[task.direction][task.stage] += 1
            if 0 <= (stage := task.stage + (1 if task.direction == "forward" else -1)) <= last:
                programs[rank].append(Action("send", task, stage_ranks[stage]))
                programs[stage_ranks[stage]].append(Action("receive", task._replace(stage=stage), rank))


def _ready_tasks(order: Order, forwards: list[int], backwards: list[int], micro_batches: int) -> list[Task]:
    """Return the tasks whose inputs exist, most urgent first, given how many passes each stage has finished."""
    stages = range(len(forwards))
    activations = [micro_batches, *forwards]
    gradients = [*backwards[1:], forwards[-1] if order == "1f1b" or forwards[-1] == micro_batches else 0]
    forward = [Task("forward", s, forwards[s]) for s in stages if forwards[s] < activations[s]]
    backward = [Task("backward", s, backwards[s]) for s in stages if backwards[s] < gradients[s]]
    if order != "1f1b":
        return forward + backward[::-1]
    forward = [task for task in forward if task.micro_batch - backwards[task.stage] < len(stages) - task.stage]
    return sorted(backward + forward, key=lambda task: -task.stage)
