"""Time whole commands of `program.py` until each side has reached the held-out loss of one process."""

import contextlib
import os
import re
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors.torch import load_file

from benchmarks.compressed_loss.training import held_out_loss
from benchmarks.harness import Unavailable, row
from benchmarks.paced.jobs import Link
from benchmarks.paced.runs import ddp_variables
from benchmarks.pooled.runs import ENVIRONMENT, KEEP_FREED_MEMORY, LIMIT_S, LONG_BURST_S, ROOT
from benchmarks.report import Row
from paceline.links.emulation import namespaces
from tests.support import ssh_server
from tests.support.terminals import Terminal

LINK = Link(5e6, 0.02)
SEEDS = 0, 1, 2
STEPS = 80
LONGER_STEPS = 80, 88, 96, 112, 128, 160
"""The lengths with which two machines try to reach the loss, each with a whole schedule."""

TOLERANCE = 0.01
"""A run has reached the loss if it lacks at most this share of one process's improvement."""

PLAIN = "one process"
PRESET = "paceline"
RIVALS = {"DDP with PowerSGD": ("--powersgd 1", "--powersgd 2"), "post-local SGD": ("--period 40", "--period 20")}
"""The flags with which each alternative is tried."""


class Result(NamedTuple):
    """One command. `side` is `PLAIN`, `PRESET` or the flags of a rival, and `choice` is paceline's last one."""

    side: str
    steps: int
    seconds: float
    loss: float
    choice: str

    def __str__(self) -> str:
        return f"{self.side}: {self.steps} steps in {self.seconds:.0f} s, loss {self.loss:.4f}{self.choice}"


Measure = Callable[[str, int, int], Result]
"""Runs a side, given its steps and its seed."""


def preset_commands(long: bool = False) -> Iterator[Row]:
    """A LoRA fine-tuning through `--hosts` at 5 Mbit/s, against one process. It takes about 35 minutes."""
    return against_one_process(measure, _first_loss())


def preset_rivals(long: bool = False) -> Iterator[Row]:
    """The job of `preset_commands`, against PowerSGD and post-local SGD. It takes about 30 minutes.

    It trains one seed, and three with `--long`.
    """
    return against_rivals(measure, _first_loss(), SEEDS if long else SEEDS[:1])


def against_one_process(run: Measure, first_loss: float) -> Iterator[Row]:
    """Yield one row. `first_loss` is that of the pretrained model."""
    alone, ours, _ = zip(*(_baselines(run, seed, first_loss) for seed in SEEDS), strict=True)
    yield _speedup(PLAIN, alone, ours, 1.4, [_job(first_loss), *map(str, alone + ours)])


def against_rivals(run: Measure, first_loss: float, seeds: Sequence[int]) -> Iterator[Row]:
    """Yield a row for each of the `RIVALS`."""
    alone, ours, goals = zip(*(_baselines(run, seed, first_loss) for seed in seeds), strict=True)
    for name, settings in RIVALS.items():
        best = []
        facts = [_job(first_loss), *map(str, alone + ours)]
        for seed, goal, own in zip(seeds, goals, ours, strict=True):
            tried = [_attempts(run, each, seed, goal, own.seconds) for each in settings]
            best.append(min((each[-1] for each in tried), key=lambda result: result.seconds))
            facts += [str(result) for each in tried for result in each]
            if best[-1].loss > goal:
                facts.append(f"the fastest has not reached {goal:.4f} yet, so the ratio is a lower bound")
        yield _speedup(name, best, ours, 1.0, facts)


def _job(first_loss: float) -> str:
    return f"{LINK}, and one thread for each process; the loss begins at {first_loss:.4f}"


def _first_loss() -> float:
    """Return the pretrained model's held-out loss, if this host can run the commands."""
    if reason := ssh_server.why_unavailable():
        raise Unavailable(reason)
    return _loss_of(None)


def _baselines(run: Measure, seed: int, first_loss: float) -> tuple[Result, Result, float]:
    """Return one process's run, paceline's first run that reaches its loss, and the loss that counts as reaching it."""
    alone = run(PLAIN, STEPS, seed)
    goal = alone.loss + TOLERANCE * (first_loss - alone.loss)
    ours = _attempts(run, PRESET, seed, goal)[-1]
    if ours.loss > goal:
        raise Unavailable(f"The preset has not reached a loss of {goal:.4f}: {ours}")
    return alone, ours, goal


def _attempts(run: Measure, side: str, seed: int, goal: float, limit_s: float = LIMIT_S) -> list[Result]:
    """Train longer and longer, until a run reaches the goal or exceeds the time limit."""
    results = []
    for steps in LONGER_STEPS:
        results.append(run(side, steps, seed))
        if results[-1].loss <= goal or results[-1].seconds > limit_s:
            break
    return results


def _speedup(other: str, theirs: Sequence[Result], ours: Sequence[Result], target: float, facts: list[str]) -> Row:
    seconds = [each.seconds for each in theirs], [each.seconds for each in ours]
    label = f"whole commands to the same loss: {other} / {PRESET}"
    return row(label, seconds, target, cases=(other, PRESET), how="; ".join(facts), higher_is_better=True)


def measure(side: str, steps: int, seed: int) -> Result:
    """Run one side on two emulated hosts."""
    from huggingface_hub.constants import HF_HUB_CACHE  # The second host has another home folder.

    paths = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    variables = ENVIRONMENT | KEEP_FREED_MEMORY | {"PYTHONPATH": paths, "HF_HUB_CACHE": HF_HUB_CACHE}
    program = f"python -m benchmarks.preset_commands.program adapter.safetensors --steps {steps} --seed {seed}"
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = stack.enter_context(namespaces.star(2, LINK.bits_per_s, [LINK.latency_s] * 2, LONG_BURST_S))

        def start(machine: int, command: str, **more: str) -> Terminal:
            (folder / str(machine)).mkdir()
            with namespaces.inside(hosts[machine]):
                return stack.enter_context(Terminal(folder / str(machine), command, **variables | more))

        if side == PRESET:
            server = stack.enter_context(ssh_server.SshServer(hosts[1], namespaces.address(1), variables))
            path = os.pathsep.join([sysconfig.get_path("scripts"), server.path])
        began_s = time.monotonic()
        if side == PLAIN:
            terminals = [start(0, program)]
        elif side == PRESET:
            flags = f"--hosts {ssh_server.ALIAS} --preset auto --threads 1"
            terminals = [start(0, f"python -m paceline run {flags} -- {program}", PATH=path)]
        else:
            terminals = [start(rank, f"{program} {side}", **ddp_variables(rank, 2)) for rank in range(2)]
        for terminal in terminals:
            terminal.process.wait(LIMIT_S)
            terminal.expect_exit()
        seconds = time.monotonic() - began_s
        choices = re.findall(r"(?:exchange|now takes) (\d+ bits[^,\n]*)", terminals[0].output)
        choice = f", {choices[-1].strip()}" if choices else ""
        result = Result(side, steps, seconds, _loss_of(folder / "0" / "adapter.safetensors"), choice)
    print(result, file=sys.stderr, flush=True)
    return result


def _loss_of(adapter: Path | None) -> float:
    """Return the held-out loss with this adapter, or of the pretrained model."""
    from benchmarks.preset_commands.program import TASK, examples_of  # It imports optional libraries.

    model = TASK.build_model()
    if adapter is not None:
        assert not model.load_state_dict(load_file(adapter), strict=False).unexpected_keys
    return held_out_loss(model, examples_of(seed=0)[0], torch.arange(TASK.held_out), 16)
