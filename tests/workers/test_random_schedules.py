"""Real workers and servers under random delays, duplicate messages, failures, restarts and interrupts.

`tests.support.scheduled_runs` checks every update, that each example is used once per epoch, and all weights.
"""

import random
from pathlib import Path
from typing import Any

import pytest

from paceline.errors import TrainError, WorkerLost
from paceline.policies import BSP, Policy
from tests.support.policy_world import POLICIES
from tests.support.scheduled_runs import Run, Setting, play

FAULTS = [0.0, 0.02, 0.05]


def random_setting(rng: random.Random, via: str, policy: Policy | None = None, **fixed: Any) -> Setting:
    """Of all exchanges, with any policy that they know."""
    over_servers = via == "servers"
    settings: dict[str, Any] = {
        "workers": rng.randint(1, 3),
        "servers": rng.randint(1, 2) if over_servers else 1,
        "examples": rng.randint(4, 9),
        "batches": tuple(rng.randint(1, 3) for _ in range(rng.randint(1, 3))),
        "epochs": rng.randint(1, 2),
        "assignment": rng.choice(["dynamic", "fixed"]),
        "on_failure": rng.choice(["continue", "restart"]),
        "accumulate": rng.choice([1, 1, 2, 3]),
        "overlap": rng.choice(["none", "push", "full"] if over_servers else ["none", "push"]),
        "shuffle": rng.choice([False, True]),
        "max_norm": rng.choice([None, None, 0.5]),
        "own": rng.choice([False, False, False, True]),
        "far": rng.choice([False, True]),
        "breaks": rng.choice([0.0, 0.0, 0.1]),
        "skips": rng.choice([0.0, 0.0, 0.2]),
        "evaluates": rng.choice([0.0, 0.5]),
        "stops": rng.choice([0.0, 0.0, 0.0, 0.1]),
        **rng.choice([{"link": "unix"}, {"link": "shm"}, {"link": "tcp", "lanes": 2}]),
    }
    policy = policy or (rng.choice(POLICIES) if over_servers else BSP())
    return Setting(**{**settings, "policy": policy, "via": via, **fixed})


def run(setting: Setting, seed: int, folder: Path, faults: float) -> Run | None:
    """A whole run; None where faults took all workers that had the model, and no server has it."""
    try:
        return play(setting, seed, folder, moves=2000, faults=faults)
    except Exception as error:
        is_model_lost = isinstance(error, WorkerLost) and "no server keeps a copy" in error.what
        if is_model_lost and faults and setting.via == "allreduce":
            return None
        raise AssertionError(f"seed {seed}, {setting}") from error


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_random_schedules(policy: Policy, tmp_path: Path) -> None:
    for seed in range(8):
        rng = random.Random(seed)
        run(random_setting(rng, "servers", policy), seed, tmp_path, rng.choice(FAULTS))


def test_random_schedules_of_an_all_reduce(tmp_path: Path) -> None:
    for seed in range(40):
        rng = random.Random(seed)
        run(random_setting(rng, "allreduce"), seed, tmp_path, rng.choice(FAULTS))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_an_interrupted_run_saves_its_weights(via: str, tmp_path: Path) -> None:
    for seed in range(15):
        rng = random.Random(seed)
        setting = random_setting(rng, via, interrupts=rng.choice([0.003, 0.02]), epochs=3)
        run(setting, seed, tmp_path, rng.choice(FAULTS))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_script_error_is_reported_and_the_weights_are_saved(via: str, tmp_path: Path) -> None:
    bugs = 0
    for seed in range(15):
        rng = random.Random(seed)
        found = run(random_setting(rng, via, bugs=0.05, epochs=3), seed, tmp_path, rng.choice(FAULTS))
        bugs += found is not None and isinstance(found.error, TrainError) and "a bug" in found.error.what
    assert bugs > 5


def test_a_seed_reproduces_its_schedule(tmp_path: Path) -> None:
    measured = "load", "memory"
    for seed in range(5):
        setting = random_setting(random.Random(seed), "servers", workers=3)
        first, second = (play(setting, seed, tmp_path, moves=2000, faults=0.03) for _ in range(2))
        decisions = [[each for each in world.records if each[0] not in measured] for world in (first, second)]
        assert decisions[0] == decisions[1]
