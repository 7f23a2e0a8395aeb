"""Draw a job, the speeds of its hardware, and its faults from a seed."""

import functools
import random
from dataclasses import dataclass
from typing import Any

from paceline import job as jobs

RUN_SIGNALS = ("ctrl-c", "stop", "sigterm", "sigterm to a child", "sigterm to all")
JOINED_SIGNALS = ("ctrl-c to a joined worker", "sigterm to a joined worker")
LOSSES = ("kill a worker", "kill a server", "freeze a worker", "drop a link", "lose a machine's disk")
LOSSES += ("lose a machine", "keep crashing")
MACHINE_LOSSES = ("kill a worker", "lose a machine", "lose a machine's disk", "keep crashing")
MACHINE_CHANGES = (*MACHINE_LOSSES, "add a machine", "drop a link", "freeze a worker", "sigterm to a joined worker")
"""What a range of machines must outlast. A killed machine returns soon, and a lost one only if the run needs it."""
FULL_DISKS = ("fill the disk", "fill the disk briefly")

MILESTONES = {"start": 1, "join": 2, "update": 5, "epoch": 2, "cut": 2, "commit": 2, "leave": 2}
"""The moments at which a fault can strike, with the latest occurrence to draw. A "cut" begins a checkpoint's writes."""


@dataclass(frozen=True)
class Fault:
    """Strikes up to `delay_s` after the `count`th occurrence of a milestone."""

    kind: str
    milestone: str = "update"
    count: int = 1
    delay_s: float = 0.0


@dataclass(frozen=True)
class Scenario:
    """`settings` are job keys. The durations are upper limits.

    A step takes `window` batches. With `carries`, the script counts them itself, so that the gradients of an epoch's
    last batches wait for a step in the next epoch. Otherwise it uses `worker.accumulate`.

    A range of machines begins with `first_machines`, and its model fits on `needed_machines`. If too few remain, the
    user adds one after `absence_s`. With `saves_alone`, every machine holds all weights. With `has_direct_links`, a
    group trains on while a member cannot reach server 0. `left_s` is the remaining time that the run's log suggests.
    """

    settings: dict[str, Any]
    faults: tuple[Fault, ...] = ()
    is_served: bool = False
    has_mirror: bool = False
    examples: int = 12
    epochs: int = 2
    window: int = 1
    carries: bool = False
    latency_s: float = 0.01
    batch_s: float = 1.0
    write_s: float = 1.0
    first_machines: int = 0
    needed_machines: int = 1
    absence_s: float = 200.0
    saves_alone: bool = False
    has_direct_links: bool = False
    left_s: float | None = None

    @functools.cached_property
    def job(self) -> jobs.Job:
        served = {"listen": "127.0.0.1:0"} if self.is_served else {}
        limits = {"lease_s": 20.0, "start_s": 60.0, "stop_s": 60.0, "reconnect_s": 60.0}
        return jobs.job(piece_bytes=8, **served, **limits | self.settings)


def draw(rng: random.Random) -> Scenario:
    """Return a small run, in which faults are likely to meet a checkpoint or each other."""
    backend = rng.choice(["servers", "servers", "allreduce", "machines"])
    is_served = backend == "machines" or rng.random() < 0.5
    settings: dict[str, Any] = {"save_every": rng.choice([0, 1, 2, 3, 1000, "3s", "auto"])}
    if backend == "machines":
        settings |= {"workers": 1, "machines": 2}
    else:
        on_failure = rng.choice(["auto", "auto", "stop", "continue", "restart"])
        settings |= {"workers": rng.randint(1, 3), "via": backend, "on_failure": on_failure}
        settings |= {"assignment": rng.choice(["fixed", "dynamic"])}
    if backend == "servers":
        settings |= {"servers": rng.randint(1, 2), "when": rng.choice(["bsp", "bsp", "asp", "ssp:1"])}
        if settings["save_every"] == 1000 and rng.random() < 0.5:
            settings |= {"replicas": 1, "on_failure": "auto"}
    return Scenario(
        settings,
        _draw_faults(rng, settings, is_served),
        is_served,
        has_mirror=is_served and rng.random() < 0.4,
        examples=rng.randint(3, 14),
        epochs=rng.randint(1, 3),
        window=rng.choice([1, 1, 2, 3]),
        carries=settings.get("when", "bsp") == "bsp" and rng.random() < 0.5,
        latency_s=rng.choice([0.001, 0.1, 0.5]),
        batch_s=rng.choice([0.1, 1.0, 8.0]),
        write_s=rng.choice([0.01, 1.0, 10.0, 10.0 if "replicas" in settings else 50.0]),
    )


def draw_range(rng: random.Random) -> Scenario:
    """Return a run whose machines come and go. A third of these runs also meet the faults of other runs."""
    most = rng.randint(2, 4)
    fewest = rng.choice([1, 1, most - 1])
    needed = rng.choice([1, 1, 1, 1, 2, most])
    settings = {"workers": 1, "machines": f"{fewest}:{most}", "save_every": rng.choice([1, 3, 1000, "3s", "auto"])}
    settings |= {"lease_s": rng.choice([4.0, 10.0]), "reconnect_s": rng.choice([60.0, 600.0])}
    kinds = [*MACHINE_CHANGES, "lose a machine", "add a machine", "add a machine"]
    if rng.random() < 1 / 3:
        kinds += [*RUN_SIGNALS, *FULL_DISKS, "kill a server", "stall an upload", "ctrl-c to a joined worker", "hang"]
        kinds += ["raise", "return early"] + ["refuse checkpoints"] * (settings["save_every"] == "auto")
    faults: list[Fault] = []
    for _ in range(rng.randint(2, 7)):
        likely = ["fault", "update"] * 4 if faults else ["update"] * 40
        milestone = rng.choice([*MILESTONES, "formed", "restart", "saved alone", "update", "update", *likely])
        count = len(faults) if milestone == "fault" else rng.randint(1, 3 * MILESTONES.get(milestone, 1))
        faults.append(Fault(rng.choice(kinds), milestone, count, rng.choice([0.0, 1.0, 10.0, 100.0])))
    return Scenario(
        settings,
        tuple(faults),
        is_served=True,
        has_mirror=rng.random() < 0.2,
        examples=rng.randint(12, 30),
        epochs=rng.randint(2, 3),
        window=rng.choice([1, 1, 2]),
        carries=rng.random() < 0.2,
        latency_s=rng.choice([0.001, 0.1, 0.5]),
        batch_s=rng.choice([1.0, 8.0, 16.0]),
        write_s=rng.choice([0.01, 1.0, 10.0, 50.0]),
        first_machines=rng.choice([1, 2, most, most, most + 1]),
        needed_machines=needed,
        absence_s=rng.choice([20.0, 200.0]),
        saves_alone=needed == 1 and rng.random() < 0.7,
        has_direct_links=rng.random() < 0.5,
        left_s=rng.choice([None, 1.0, 1e6, 1e6]),
    )


def _draw_faults(rng: random.Random, settings: dict[str, Any], is_served: bool) -> tuple[Fault, ...]:
    """Most faults follow another closely. A quarter of the runs are first suspended, and meet them when resumed."""
    kinds = [*RUN_SIGNALS, *FULL_DISKS, *["sigterm", "kill a worker", "hang"] * 2]
    kinds += ["kill a server", "freeze a worker", "raise", "return early"]
    kinds += ["refuse checkpoints"] * 2 if settings["save_every"] == "auto" else []
    if is_served:
        own_loss = "lose a machine's disk" if "machines" in settings else "drop a link"
        kinds += ["drop a link"] if "machines" in settings else []
        kinds += [*JOINED_SIGNALS * 2, own_loss, own_loss, "stall a mirror"]
        kinds += ["stall an upload"] * 3 if "machines" in settings else []
    faults = [Fault("sigterm")] if rng.random() < 0.25 else []
    likely = "resume" if faults else "update"
    for _ in range(rng.randint(1, 5)):
        milestone = rng.choice([*MILESTONES, *[likely] * 8])
        count = len(faults) if milestone == "fault" else rng.randint(1, MILESTONES.get(milestone, 1))
        faults.append(Fault(rng.choice(kinds), milestone, count, rng.choice([0.0, 1.0, 10.0, 100.0])))
        likely = "fault"
    return tuple(faults)
