"""Coordinator load per step with colocated workers, in the simulator."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Iterator
from typing import Any

import msgspec

from benchmarks.harness import row
from paceline.config.server_placement import Servers
from paceline.job import Job
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.protocol import messages as m
from paceline.protocol.actions import Action
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.membership.leases import Member
from paceline.simulate.driver import Driver, Frame, Process

STEPS = 10
PIECE_BYTES = 1 << 18

encode = msgspec.msgpack.Encoder().encode


class Watched:
    """A coordinator that counts its incoming messages, and the CPU time of decoding and handling them."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self.messages = 0
        self.cpu_s = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coordinator, name)

    def receive(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> list[Action]:
        came = encode(message)
        began_s = time.thread_time()
        outs = self._coordinator.receive(member, incarnation, m.DECODER.decode(came), now_s)
        self.cpu_s += time.thread_time() - began_s
        self.messages += 1
        return outs


class Watching(Driver):
    """Count the coordinator's outgoing messages, and the CPU time of encoding them."""

    def __init__(self, workers: int, steps: int) -> None:
        sgd = OptimizerSpec("torch.optim.sgd:SGD", ({},), elementwise=True)
        spec = ModelSpec((TensorSpec("weight", (workers * PIECE_BYTES,), "uint8", 0),), (), (sgd,))
        job = Job(workers=workers, servers=Servers(placement="colocated"))
        rng = random.Random(0)
        register = m.Register(spec, m.DataSpec(workers * steps, 1))
        super().__init__(job, register, 1, lambda _, __: rng.uniform(1.0, 1.01), 1e9, 50e-6, ())
        self.watched = Watched(self.coordinator)
        self.coordinator = self.watched  # type: ignore[assignment]

    def _send(self, source: Process, target: Process, message: Frame, nbytes: int = 0) -> None:
        if isinstance(message, list):
            began_s = time.thread_time()
            encode(message)
            self.watched.cpu_s += time.thread_time() - began_s
            self.watched.messages += 1
        super()._send(source, target, message, nbytes)


def step(workers: int) -> tuple[float, float]:
    """Messages and CPU seconds of one step, without those of a run's beginning and end."""
    short, long = Watching(workers, 2), Watching(workers, 2 + STEPS)
    for driver in (short, long):
        driver.run()
    messages = long.watched.messages - short.watched.messages
    return messages / STEPS, (long.watched.cpu_s - short.watched.cpu_s) / STEPS


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Coordinator messages and CPU time per bsp step with 2, 16 and 64 colocated workers."""
    for workers in (2, 16, 64):
        seen = [step(workers) for _ in range(9 if long else 3)]
        yield {
            **row(
                f"coordinator messages per step and worker, {workers} colocated workers",
                ([messages for messages, _ in seen], [workers] * len(seen)),
                6.0,
                unit="",
                cases=("messages", "workers"),
                how="simulated, each worker up to 1% slower than the fastest",
                higher_is_better=False,
            ),
            "cpu_ms": round(1e3 * statistics.median(cpu_s for _, cpu_s in seen), 3),
        }
