"""The columns of the matrix. A new setting is one entry of `SETTINGS`."""

import dataclasses
import importlib
from collections.abc import Callable

import paceline
from paceline import federated
from paceline import job as jobs
from paceline.errors import WorkerLost


def launch(train, folder, args, **job):
    return paceline.launch(train, runs=str(folder / "runs"), args=args, threads=1, **job).weights()


def kill_and_resume(train, folder, args, **job):
    try:
        launch(train, folder, args | {"kill": True}, **job)
    except WorkerLost:
        if not (folder / "killed").exists():
            raise
    else:
        raise AssertionError("the script ended before it was killed")
    (run,) = (folder / "runs").iterdir()
    return paceline.launch(train, resume=run, args=args | {"kill": False}).weights()


def touring(train, folder, args, **job):
    return launch(train, folder, args | {"tour": True}, **job)


def touring_and_resume(train, folder, args, **job):
    return kill_and_resume(train, folder, args | {"tour": True}, **job)


def federate(train, folder, args):
    run = federated.simulate(train, clients=1, rounds=1, evaluate_every=0, runs=str(folder / "runs"), args=args)
    return run.model().state_dict()


@dataclasses.dataclass(frozen=True)
class Setting:
    """A way to run the script. `start` returns the run's final weights."""

    description: str
    job: dict
    start: Callable = launch
    loop: str = "plain"
    owns: tuple[str, ...] = ()
    """The hooks that the library does not leave to a script."""
    passes: int = 1
    """The backward passes that each step accumulates."""

    def arguments(self, idioms, folder):
        return {"idioms": list(idioms), "folder": str(folder), "passes": self.passes}

    @property
    def train(self):
        return importlib.import_module(f"tests.matrix.loops.{self.loop}").train

    def runs_on(self, device, count):
        """Return whether a host with `count` such devices can run it. Lightning does not know the test device."""
        if device.type == "cpu":
            return True
        needed = jobs.job(**self.job).parallel.ranks if "machines" not in self.job else 1
        return count >= needed and (self.loop, device.type) != ("with_lightning", "fake")

    def applies_to(self, idiom):
        return self.loop in idiom.loops and not any(map(idiom.overrides, self.owns))


TWO, ONE, LOOP = {"workers": 2}, {"workers": 1}, ("update", "epochs")
MACHINES, STAGES = {"machines": 2}, {"machines": 2, "pipeline": 2}
SHARES, TURNS = MACHINES | {"shares": [2, 1]}, MACHINES | {"turns": [1, 1]}
SETTINGS = {
    "servers": Setting("two workers with parameter servers", TWO | {"via": "servers"}),
    "allreduce": Setting("two workers with all-reduce", TWO | {"via": "allreduce"}),
    "fsdp": Setting("one worker with `fsdp = 2`", ONE | {"fsdp": 2}),
    "pipeline": Setting("one worker with `pipeline = 2`", ONE | {"pipeline": 2}),
    "tensor": Setting("one worker with `tensor = 2`", ONE | {"tensor": 2}),
    "machines": Setting("two `machines` as a pipeline", STAGES),
    "divided": Setting("two `machines` with `shares = [2, 1]`", SHARES),
    "turns": Setting("two `machines` with `turns = [1, 1]`, and four passes in a step", TURNS, passes=4),
    "machines_passes": Setting("two `machines` as a pipeline, with four passes in a step", STAGES, passes=4),
    "divided_passes": Setting("two `machines` with `shares = [2, 1]`, and two passes in a step", SHARES, passes=2),
    "automatic": Setting("two `machines` that change between all their ways as they train", MACHINES, touring),
    "resume": Setting(
        "two workers that are killed, and resume within an epoch", TWO | {"save_every": 5}, kill_and_resume
    ),
    "split_resume": Setting(
        "one worker with `fsdp = 2` that is killed, and resumes at an epoch's end",
        ONE | {"fsdp": 2, "save_every": 4},
        kill_and_resume,
    ),
    "machines_resume": Setting(
        "two `machines` as a pipeline that are killed, and resume within an epoch",
        STAGES | {"save_every": 5},
        kill_and_resume,
    ),
    "automatic_resume": Setting(
        "two `machines` that change their way with two passes in a step, are killed, and resume within an epoch",
        MACHINES | {"save_every": 5},
        touring_and_resume,
        passes=2,
    ),
    "federation": Setting("one round of a federation with one client", {}, federate),
    "accelerate": Setting("two workers in an accelerate loop", TWO, loop="with_accelerate"),
    "trainer": Setting("two workers under Hugging Face's Trainer", TWO, loop="with_trainer", owns=LOOP),
    "lightning": Setting("two workers under Lightning", TWO, loop="with_lightning", owns=LOOP),
    "trainer_machines": Setting("Trainer on two `machines` as a pipeline", STAGES, loop="with_trainer", owns=LOOP),
    "trainer_turns": Setting(
        "Trainer on two `machines` with `turns = [1, 1]`, and four passes in a step",
        TURNS,
        loop="with_trainer",
        owns=LOOP,
        passes=4,
    ),
    "trainer_automatic": Setting(
        "Trainer on two `machines` that change between all their ways", MACHINES, touring, "with_trainer", LOOP
    ),
    "trainer_resume": Setting(
        "two workers under Trainer that are killed, and resume within an epoch",
        TWO | {"save_every": 5},
        kill_and_resume,
        loop="with_trainer",
        owns=LOOP,
    ),
}
