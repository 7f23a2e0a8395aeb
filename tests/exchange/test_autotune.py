"""`preset = "auto"` on real links. Timings are dictated, so that no choice depends on the machine's speed."""

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.errors import JobError, TrainError
from paceline.exchange import autotuned
from paceline.exchange.servers import worker as servers
from paceline.protocol import messages as m
from paceline.protocol.coordinator.autotune import Autotuner
from paceline.runtime.launch.threads import launch_threads
from tests.support.models import difference, mse, regression, values
from tests.support.raw_events import read_all


def wide_model(dtype=torch.float64):
    model = nn.Sequential(nn.Linear(5, 200), nn.Tanh(), nn.Linear(200, 200), nn.Tanh(), nn.Linear(200, 2)).to(dtype)
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.05, generator=generator)
    model[0].bias.requires_grad_(False)
    return model


def fit(worker, epochs=2, dtype=torch.float64, examples=192, fail_at=None, split=False):
    model = wide_model(dtype)
    optimizers = [
        torch.optim.AdamW(part.parameters(), lr=1e-3) for part in ([model[:2], model[2:]] if split else [model])
    ]
    loader = DataLoader(TensorDataset(*regression(examples, dtype)), batch_size=8 // (worker.world if worker else 1))
    if worker:
        model, loader, *optimizers = worker.prepare(model, loader, *optimizers)
    for epoch in worker.epochs(epochs) if worker else range(epochs):
        assert epoch != fail_at
        for x, y in loader:
            mse(model, x, y).backward()
            (worker or nn.utils).clip_grad_norm_(model.parameters(), 1.0)
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
    return values(model), int(optimizers[-1].state[model[4].weight]["step"])


def loss_of(run):
    model = wide_model()
    run.load_into(model)
    return mse(model, *regression(192)).item()


def events(run, kind):
    return [event for event in read_all(run.folder)["server-0"] if event["kind"] == kind]


@pytest.fixture
def link(monkeypatch):
    """Dictate the bandwidth, a step of 0.1 s, and how long a synchronous step is blocked."""

    def dictate(bytes_per_s, blocked_s):
        report = Autotuner.report

        def dictated(tuner, rank, timing, *rest):
            blocked = 0.0 if tuner.plan and tuner.plan.is_local else blocked_s
            timing = msgspec.structs.replace(timing, compute_s=0.1 * timing.steps, blocked_s=blocked)
            return report(tuner, rank, timing, *rest)

        monkeypatch.setattr(Autotuner, "report", dictated)
        monkeypatch.setattr(servers, "measure_link", lambda *_: m.LinkSpeed(bytes_per_s, 0.001))

    return dictate


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_fast_link_gives_the_result_of_one_process(tmp_path, link, is_remote):
    if is_remote:
        link(1e9, 0.002)
    run = launch_threads(fit, preset="auto", runs=tmp_path)
    assert difference(run.weights(), fit(None)[0]) < 1e-10
    assert "auto: synchronous" in events(run, "notice")[-1]["text"]


@pytest.mark.parametrize("split", [False, True])
def test_the_optimizer_state_survives_the_switch(tmp_path, link, monkeypatch, split):
    """Without outer momentum, local steps of a single worker are exactly plain training."""
    link(1e7, 0.1)
    monkeypatch.setattr(autotuned, "overlapped_settings", lambda *_: {"lr": 1.0, "momentum": 0.0})
    run = launch_threads(lambda w: fit(w, split=split), preset="auto", workers=1, servers=2, runs=tmp_path)
    assert [(plan["every"], plan["since"]) for plan in events(run, "plan")][:2] == [(1, 0), (3, 6)]
    assert difference(run.weights(), fit(None, split=split)[0]) < 1e-10


@pytest.mark.parametrize(
    ("bytes_per_s", "codec", "script", "settings"),
    [
        (1e7, "none", {}, {}),
        (2e6, "int8", {"examples": 193}, {"link": "unix"}),
        (2e6, "int8", {"split": True}, {}),
        (1e5, "int4", {}, {"link": "unix", "servers": 2}),
        (1e5, "int4", {"dtype": torch.bfloat16}, {"link": "unix"}),
    ],
)
def test_a_slow_link_switches_to_local_steps_that_learn(tmp_path, link, bytes_per_s, codec, script, settings):
    link(bytes_per_s, 0.5)
    ends = []
    run = launch_threads(lambda w: ends.append(fit(w, 4, **script)), preset="auto", runs=tmp_path, **settings)
    assert events(run, "plan")[-1]["codec"] == codec
    assert difference(ends[0][0], ends[1][0]) == 0
    assert min(steps for _, steps in ends) == 96
    assert loss_of(run) < 0.1 < mse(wide_model(), *regression(192)) / 4


def test_the_probe_finds_a_slow_link_and_the_switch_downloads_no_model(tmp_path, monkeypatch):
    monkeypatch.setattr(Autotuner, "_interval", lambda *_: 6)
    monkeypatch.setattr(f"{Autotuner.__module__}.TRIAL_S", 0.25)
    report = Autotuner.report
    monkeypatch.setattr(Autotuner, "report", lambda t, rank, _, *rest: report(t, rank, m.Timing(1, 0.01, 0.0), *rest))
    run = launch_threads(lambda w: fit(w, 1), preset="auto", link_bits_per_s=8e6, runs=tmp_path)
    assert events(run, "plan")[0]["since"] == 0
    assert run.metrics["updates"] == 4
    received = [event["bytes_in"] for event in read_all(run.folder)["worker-1"] if event["kind"] == "step"]
    assert received[-1] - received[0] < wide_model()[2].weight.nbytes / 2


def test_all_workers_stop_at_the_same_step(tmp_path, link):
    link(1e5, 0.5)
    counts = []

    def train(worker):
        model = wide_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
        for step in range(1, 1000):
            mse(model, *regression(8 + worker.rank)).backward()
            optimizer.step()
            optimizer.zero_grad()
            if (worker.rank, step) == (0, 2):
                worker.stop()
            if worker.stopped:
                break
        counts.append(step)

    run = launch_threads(train, preset="auto", slow={1: 10}, runs=tmp_path)
    assert counts == [2 * events(run, "plan")[0]["every"]] * 2


def test_a_resumed_run_keeps_its_plan_and_optimizer_state(tmp_path, link):
    link(2e6, 0.5)
    job = jobs.job(preset="auto", link="unix", save_every=2, runs=tmp_path, name="run")
    with pytest.raises(TrainError):
        launch_threads(lambda w: fit(w, 4, fail_at=3), job)
    with pytest.raises(JobError, match='resume with preset = "auto"'):
        launch_threads(fit, job, preset="sync-sgd", resume=tmp_path / "run")
    ends = []
    run = launch_threads(lambda w: ends.append(fit(w, 4)), job, resume=tmp_path / "run")
    assert [steps for _, steps in ends] == [96, 96]
    assert loss_of(run) < 0.1


@pytest.mark.parametrize("setting", [{"every": 4}, {"via": "allreduce"}, {"when": "asp"}, {"overlap": "full"}])
def test_a_setting_that_the_preset_chooses_is_an_error(setting):
    with pytest.raises(JobError, match=f"remove {next(iter(setting))}"):
        jobs.job(preset="auto", **setting)
