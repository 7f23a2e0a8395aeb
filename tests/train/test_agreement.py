"""Planted disagreements are reported within 100 steps, and legitimate differences are not."""

import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CyclicLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader

import paceline
from paceline.errors import ModelError, OptimizerError
from paceline.protocol import messages as m
from paceline.protocol.agreement import weights
from paceline.protocol.agreement.settings import SettingComparison
from paceline.run.launcher.threads import launch_threads
from paceline.train.exchange import weight_sampler
from paceline.train.exchange.weight_sampler import WeightSampler
from tests.support.raw_events import read

FAULT_STEP, STEPS = 67, 170
DATA = torch.randn(4 * 17, 4, generator=torch.Generator().manual_seed(0))

Between = Callable[[SimpleNamespace], object]


def run(folder: Path, between: Between, **settings: Any) -> list[tuple[int, str]]:
    """Call `between` after each step of two workers. Return each warning, with the steps that preceded it."""

    def train(worker: Any) -> None:
        model = nn.Sequential(nn.Linear(4, 600), nn.BatchNorm1d(600), nn.Linear(600, 3), nn.Linear(3, 1))
        model[0].requires_grad_(False)
        trained = [each for each in model.parameters() if each.requires_grad]
        inner = torch.optim.AdamW([{"params": trained[:2]}, {"params": trained[2:]}], 0.001)
        s = SimpleNamespace(worker=worker, model=model, inner=inner, step=0, max_norm=1.0, skips=False)
        s.arrays = {name: each.detach().numpy() for name, each in model.named_parameters()}
        scheduler = StepLR(inner, 1000)
        _, s.optimizer, loader = worker.prepare(model, inner, DataLoader(DATA, 2))
        for _ in range(STEPS // 17):
            for x in loader:
                model(x).square().mean().backward()
                worker.clip_grad_norm_(trained, s.max_norm)
                s.optimizer.step()
                s.optimizer.zero_grad()
                if not s.skips:
                    scheduler.step()
                s.step += 1
                between(s)

    launched = launch_threads(train, workers=2, runs=str(folder), **settings)
    found, steps = [], 0
    for event in read(launched.folder / "events" / "server-0.jsonl"):
        steps += len(event["parts"]) * launched.job.every / 2 if event["kind"] == "update" else 0
        found += [(steps, event["text"])] if event["kind"] == "mismatch" else []
    return found


def plateau_on_own_loss(s: SimpleNamespace) -> None:
    """Only worker 1's metric stops improving."""
    s.plateau = getattr(s, "plateau", None) or ReduceLROnPlateau(s.inner, patience=0, cooldown=1000)
    s.plateau.step(1 / (min(s.step, FAULT_STEP) if s.worker.rank else s.step))


def plant_settings(s: SimpleNamespace) -> None:
    plateau_on_own_loss(s)
    if s.worker.rank:
        s.inner.param_groups[1]["weight_decay"] = 0.5 if s.step == FAULT_STEP else 0.01  # for a single step
        s.skips = s.step == FAULT_STEP
    if s.worker.rank and s.step == FAULT_STEP:
        s.inner.param_groups[0]["betas"], s.max_norm = (0.8, 0.999), 2.0
        s.model.eval()
        s.arrays["0.weight"] *= 1.001


SETTINGS = [
    r"the lr of param group 0 of the optimizer differs between workers 0 and 1 at step 68: 0.001 and 0.0001; .*Plateau",
    r"the weight_decay of param group 1 of the optimizer differs .* at step 67: 0.01 and 0.5",
    r"the betas of param group 0 .* at step 67: \[0.9, 0.999\] and \[0.8, 0.999\]",
    r"the clipping norm of the optimizer differs .* at step 67: 1.0 and 2.0",
    r"the training mode of layer 1 differs .* at step 67: True and False; .*model.train\(\)",
    r"the step count of StepLR of the optimizer differs .* at step 128: 128 and 127",
    r"frozen parameter 0.weight differs between workers 0 and 1 at step 128; .*NumPy",
]


def assert_reported(found: list[tuple[int, str]], patterns: list[str]) -> None:
    assert [pattern for pattern in patterns if not any(re.match(pattern, text) for _, text in found)] == [], found
    assert all(FAULT_STEP <= steps < FAULT_STEP + 100 for steps, _ in found), found


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_planted_settings_and_frozen_weights(tmp_path: Path, via: str) -> None:
    found = run(tmp_path, plant_settings, via=via)
    assert_reported(found, SETTINGS)
    assert len(found) == len(SETTINGS)


def test_planted_replicas_and_optimizer_state(tmp_path: Path) -> None:
    def plant(s: SimpleNamespace) -> None:
        if s.worker.rank and s.step == FAULT_STEP:
            s.inner.state[s.model[1].weight]["step"].numpy()[...] = 0
            s.inner.state[s.model[3].bias]["exp_avg"].numpy()[:] = 1
            s.arrays["2.weight"][1] += 0.01

    patterns = [r"the optimizer's step count differs .* 128 and 61", r"parameter 1.weight \(and 2 more\) differs"]
    assert_reported(run(tmp_path, plant, via="allreduce"), patterns)


@pytest.mark.parametrize("settings", [{"when": "ssp:2"}, {"every": 4}, {"via": "gossip:ring"}], ids=str)
def test_a_rate_from_the_own_loss_stops_other_methods(tmp_path: Path, settings: dict[str, Any]) -> None:
    with pytest.raises(OptimizerError, match=r'the lr of param group 0 .*on_mismatch = "warn"'):
        run(tmp_path, plateau_on_own_loss, on_mismatch="stop", **settings)


def legitimate(s: SimpleNamespace) -> None:
    """Schedules by the worker's steps, the run's updates, the epoch and a scheduler, and edits on one or all."""
    first, second = s.inner.param_groups
    s.cycle = getattr(s, "cycle", None) or CyclicLR(s.inner, 0.001, 0.002, 8, cycle_momentum=False)
    s.cycle.step()
    first["weight_decay"], second["weight_decay"] = 0.01 * (s.step // 30), 0.01 * (s.worker.version // 30)
    with torch.no_grad():
        if s.worker.rank == 0 and s.step % 21 == 1:
            s.model[0].bias += 0.01
        if s.step % 32 == 0:
            s.model[2].weight.clamp_(-0.03, 0.03)


@pytest.mark.parametrize(
    "settings",
    [
        {"via": "allreduce", "assignment": "dynamic"},
        {"when": "asp", "slow": {1: 3.0}, "codec": "int8", "codec_down": "int8"},
        {"when": "quorum:1", "overlap": "full"},
        {"every": 4, "delay": 1, "parts": 2},
    ],
    ids=str,
)
def test_legitimate_differences_raise_no_alarm(tmp_path: Path, settings: dict[str, Any]) -> None:
    assert run(tmp_path, legitimate, **settings) == []


def edit_one_copy(worker: Any) -> None:
    torch.manual_seed(0)
    model = nn.ModuleDict({"embedding": nn.Embedding(9, 4), "blocks": nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))})
    model.forward = lambda ids: model.blocks(model.embedding(ids))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.01))
    for step in range(FAULT_STEP + 100):
        model(torch.arange(4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == FAULT_STEP:
            with torch.no_grad():
                model.embedding.weight.add_(0.01 * worker.process_rank)


def test_planted_copies_within_a_split_worker(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"embedding.weight differs between ranks 0 and 1 of worker 0 at step 128"):
        paceline.launch(
            edit_one_copy,
            workers=1,
            parallel={"pipeline": 2, "replicate": ["embedding"]},
            on_mismatch="stop",
            runs=tmp_path,
            progress=False,
        )


def test_one_element_of_a_large_tensor_is_found_when_time_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    tensor = torch.zeros(64, 32, 3, 3).contiguous(memory_format=torch.channels_last)
    changed = tensor.clone()
    changed[0, 0, 0, 0] = 1e-9

    def compare(step_s: float) -> list[list[int]]:
        samplers, found = [WeightSampler(True, False) for _ in range(2)], []
        for steps in (0, 64, 128):
            monkeypatch.setattr(weight_sampler, "time", SimpleNamespace(perf_counter=lambda at=steps: at * step_s))
            found.append(
                weights.differing(*(a.take(steps, [b]) for a, b in zip(samplers, (tensor, changed), strict=True)))
            )
        return found[1:]

    whole_s = tensor.nbytes / weight_sampler.BYTES_PER_S
    assert compare(whole_s * 4) == [[0], [0]]
    assert compare(whole_s * 2) == [[], [0]]
    assert compare(whole_s) == [[], []]


def test_other_hardware_may_round_differently() -> None:
    def sample(factor: float, hardware: str) -> m.WeightSample:
        taken = WeightSampler(True, True).take(0, [DATA * factor])
        return m.WeightSample(0, (), taken.sampled, [], taken.norms, hardware)

    assert weights.differing(sample(1, "a"), sample(1 + 1e-6, "a")) == [0]
    assert weights.differing(sample(1, "a"), sample(1 + 1e-6, "b")) == []
    assert weights.differing(sample(1, "a"), sample(1.1, "b")) == [0]


@pytest.mark.parametrize("clock", [0, 1, 2, None])
def test_values_may_differ_while_any_clock_does(clock: int | None) -> None:
    comparison = SettingComparison()
    assert not list(comparison.add(0, [m.Span({"lr": 0.1}, (0, 0, 0), (10, 10, 10))]))
    first: Any = tuple(11 if index == clock else 10 for index in range(3))
    assert len(list(comparison.add(1, [m.Span({"lr": 0.2}, first, (20, 20, 20))]))) == (clock is None)
