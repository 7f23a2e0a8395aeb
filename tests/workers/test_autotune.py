"""`preset = "auto"` on real links. Timings are dictated, so that no choice depends on the machine's speed."""

import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.errors import JobError, TrainError
from paceline.protocol import messages as m
from paceline.protocol.autotune.exchange_costs import ExchangeCosts
from paceline.protocol.autotune.tuner import Autotuner
from paceline.run.launcher.threads import launch_threads
from paceline.store.run import Run
from paceline.workers.local_sgd import overlapped
from tests.support.models import difference, mse, regression, values
from tests.support.raw_events import read_all
from tests.support.slow_link import dictate_timings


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


def plans(run):
    return [(plan["every"], plan["codec"]) for plan in events(run, "plan")]


@pytest.fixture
def link(monkeypatch):
    """Dictate a step of 0.1 s, and the bandwidth at first and from each later number of updates."""

    def dictate(bytes_per_s, later=(), slow=1):
        rates = [(0, bytes_per_s), *later]
        dictate_timings(monkeypatch.setattr, lambda updates: [r for at, r in rates if at <= updates][-1], slow)

    return dictate


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_fast_link_gives_the_result_of_one_process(tmp_path, link, is_remote):
    if is_remote:
        link(1e9)
    run = launch_threads(fit, preset="auto", runs=tmp_path)
    assert difference(run.weights(), fit(None)[0]) < 1e-10
    assert any("auto: synchronous" in event["text"] for event in events(run, "notice"))


@pytest.mark.parametrize("split", [False, True])
def test_the_optimizer_state_survives_the_switch(tmp_path, link, monkeypatch, split):
    """Without outer momentum, local steps of a single worker are exactly plain training."""
    link(1e7, [(30, 1e9)])
    monkeypatch.setattr(overlapped, "overlapped_settings", lambda *_: {"lr": 1.0, "momentum": 0.0})
    run = launch_threads(lambda w: fit(w, 3, split=split), preset="auto", workers=1, servers=2, runs=tmp_path)
    assert plans(run) == [(1, "none"), (2, "none"), (1, "none")]
    assert difference(run.weights(), fit(None, 3, split=split)[0]) < 1e-10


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
    link(bytes_per_s)
    ends = []
    run = launch_threads(lambda w: ends.append(fit(w, 4, **script)), preset="auto", runs=tmp_path, **settings)
    assert events(run, "plan")[-1]["codec"] == codec
    assert difference(ends[0][0], ends[1][0]) == 0
    assert min(steps for _, steps in ends) == 96
    assert loss_of(run) < 0.1 < mse(wide_model(), *regression(192)) / 4


@pytest.mark.parametrize("settings", [{"link": "unix", "servers": 2}, {}], ids=["sockets", "shared memory"])
def test_the_codec_follows_the_link_in_both_directions_and_survives_a_rejoin(tmp_path, link, settings):
    link(1e5, [(4, 2e6), (14, 1e9), (50, 2e5)])
    ends = []

    def train(worker):
        def reconnect_once(*_):
            if worker.rank and worker.version >= 62 and not worker._context.client.protocol.incarnation:
                worker._context.client.protocol.was_interrupted = True

        worker._stepper.observers.append(reconnect_once)
        ends.append(fit(worker, 8))

    run = launch_threads(train, preset="auto", on_failure="continue", runs=tmp_path, **settings)
    assert [codec for codec, _ in itertools.groupby(codec for _, codec in plans(run))][:4] == [
        "int4",
        "int8",
        "none",
        "int4",
    ]
    assert (1, "none") in plans(run)
    assert [event["incarnation"] for event in events(run, "join")] == [0, 0, 1]
    assert difference(ends[0][0], ends[1][0]) == 0
    plain = wide_model()
    plain.load_state_dict(fit(None, 8)[0])
    assert loss_of(run) < 1.2 * mse(plain, *regression(192))


def test_batches_divided_by_speed_give_the_result_of_one_process_also_after_a_resume(tmp_path, link):
    link(1e9, slow=4)
    job = jobs.job(preset="auto", save_every=11, runs=tmp_path, name="run")
    with pytest.raises(TrainError):
        launch_threads(lambda w: fit(w, 3, examples=197, fail_at=2), job)
    run = launch_threads(lambda w: fit(w, 3, examples=197), job, resume=tmp_path / "run")
    assert events(run, "shares")[-1]["batches"] == [[0, 6], [1, 2]]
    assert [part[2] for part in events(run, "update")[-2]["parts"]] == [6, 2]
    assert difference(run.weights(), fit(None, 3, examples=197)[0]) < 1e-10


def test_with_dynamic_assignment_the_faster_worker_takes_more_steps(tmp_path, link):
    link(1e9, slow=4)
    ends = {}
    run = launch_threads(lambda w: ends.update({w.rank: fit(w, 4)}), preset="auto", assignment="dynamic", runs=tmp_path)
    assert events(run, "plan")[-1]["intervals"] == [[0, 8], [1, 2]]
    assert [event["used"] for event in events(run, "epoch")] == [192] * 4
    assert ends[0][1] > 1.5 * ends[1][1]
    assert difference(ends[0][0], ends[1][0]) == 0
    assert loss_of(run) < 0.1


def test_the_probe_finds_a_slow_link_and_the_switch_downloads_no_model(tmp_path, monkeypatch):
    monkeypatch.setattr(ExchangeCosts, "steps_for", lambda *_: 6)
    monkeypatch.setattr(Autotuner, "revise", lambda *_: [])
    monkeypatch.setattr(f"{Autotuner.__module__}.TRIAL_S", 0.25)
    report = Autotuner.report
    monkeypatch.setattr(Autotuner, "report", lambda t, rank, _, *rest: report(t, rank, m.Timing(1, 0.01, 0.0), *rest))
    run = launch_threads(lambda w: fit(w, 1), preset="auto", link_bits_per_s=8e6, runs=tmp_path)
    assert events(run, "plan")[0]["since"] == 0
    assert run.metrics["updates"] == 4
    received = [event["bytes_in"] for event in read_all(run.folder)["worker-1"] if event["kind"] == "step"]
    assert received[-1] - received[0] < wide_model()[2].weight.nbytes / 2


def test_all_workers_stop_at_the_same_step(tmp_path, link):
    link(1e5)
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
    link(1e7, [(8, 2e6)])
    job = jobs.job(preset="auto", link="unix", save_every=2, runs=tmp_path, name="run")
    with pytest.raises(TrainError):
        launch_threads(lambda w: fit(w, 4, fail_at=3), job)
    assert {codec for _, codec in plans(Run(tmp_path / "run"))} == {"none", "int8"}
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
