"""Automatic codecs with parameter servers. Times are dictated, so that no choice depends on the machine's speed."""

import itertools
import time

import pytest
import torch

from paceline import job as jobs
from paceline.costs.codecs import AUTO_CODECS, dense
from paceline.errors import TrainError
from paceline.model.layout import Chunk
from paceline.protocol import messages as m
from paceline.run.launcher.threads import launch_threads
from paceline.run.server.shard_driver import ShardDriver
from paceline.sums.auto_codec import AutoCodec, SumTimes
from paceline.utils.log import notice
from paceline.workers.servers import auto_codec
from paceline.workers.servers import worker as servers
from paceline.workers.servers.auto_codec import CodecChooser, may_compress_weights
from paceline.workers.servers.link_speed import Upload, exchange_times
from paceline.workers.servers.weight_receiver import Arrival
from tests.support.raw_events import read_all

STEPS, SHAPE = 12, (2, 64, 128)
GRADIENTS = torch.randn(STEPS, 2, *SHAPE, generator=torch.Generator().manual_seed(0))
EXACT = -GRADIENTS.mean(1).sum(0)
CHOICES = ["int2", "int2", "int4", "int16", "none", "none", "int8", "int2", "int2", "none", "none", "none"]
"""The codec that follows each step."""


@pytest.fixture
def slow_ranks(monkeypatch):
    """The workers in this set have a slow link, and follow `CHOICES`. The others are on the servers' host."""
    ranks = {0, 1}

    def propose(self, _):
        self.steps += 1
        self.step_s_by_codec = dict.fromkeys(AUTO_CODECS, 1.0)
        return CHOICES[self.steps - 1]

    monkeypatch.setattr(AutoCodec, "propose", propose)
    monkeypatch.setattr(auto_codec, "FIRST_PAUSE_STEPS", 0)
    monkeypatch.setattr(auto_codec, "exchange_times", lambda *_: SumTimes(0.1, 0.0, 1e-3))
    monkeypatch.setattr(
        servers, "measure_link", lambda _, client: m.LinkSpeed(1e3, 0.0) if client.rank in ranks else None
    )
    notice.cache_clear()
    return ranks


def descend(worker, held, dtype=torch.float32, before_step=lambda worker, step, model: None):
    """Apply `GRADIENTS`, whose sum every codec must deliver in the end, and keep each step's weights in `held`."""
    model = torch.nn.ParameterList(torch.zeros(SHAPE[1:], dtype=dtype) for _ in range(SHAPE[0]))
    optimizers = [torch.optim.SGD([each], lr=1.0) for each in model]
    model, steps, *optimizers = worker.prepare(model, list(range(STEPS)), *optimizers, shard=False)
    for step in steps:
        before_step(worker, step, model)
        # One backward pass pushes both optimizers' gradients, so the codec changes while the second is in flight.
        sum(
            (each * gradient).sum() for each, gradient in zip(model, GRADIENTS[step, worker.rank], strict=True)
        ).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        held[worker.rank, step] = torch.stack([each.detach().float() for each in model])


def error_of(run):
    return (torch.stack(list(run.weights().values())) - EXACT).abs().max()


def bytes_by_step(run, key):
    totals = [event[key] for event in read_all(run.folder)["worker-1"] if event["kind"] == "step"][1::2]
    return [after - before for before, after in itertools.pairwise([0, *totals])]


@pytest.mark.parametrize(
    ("ranks", "settings"),
    [
        ({0, 1}, {"servers": 2, "lanes": 2, "link": "tcp"}),
        ({1}, {"link": "unix"}),
        ({0, 1}, {"every": 1, "outer": "sgd:1.0", "link": "unix"}),
    ],
    ids=["two slow links", "one slow link", "model deltas"],
)
def test_changes_lose_no_gradient_and_keep_the_replicas_equal(tmp_path, slow_ranks, capfd, ranks, settings):
    slow_ranks &= ranks
    held = {}
    run = launch_threads(lambda w: descend(w, held), codec="auto", workers=2, runs=tmp_path, **settings)
    assert error_of(run) < 1e-4
    assert all(torch.equal(held[0, step], held[1, step]) for step in range(STEPS))
    for key in ("bytes_in", "bytes_out"):  # The first compressed step follows the first step.
        sizes = bytes_by_step(run, key)
        assert sizes[1] < sizes[-1] / 4
    said = capfd.readouterr().err
    assert said.count("worker 1 exchanges gradients and weights with") == len(list(itertools.groupby(CHOICES)))
    assert ("the servers send weights with 2 bits" in said) == (0 not in ranks)


def test_a_request_that_overtakes_the_end_of_an_update_costs_no_exact_transfer(tmp_path, slow_ranks, monkeypatch):
    """A worker has its weights before the server has closed the update, and may ask for a codec at once."""
    continue_update = ShardDriver._continue_update
    turns = itertools.count(1)

    def linger(self, updating):
        time.sleep(0.001)
        if next(turns) % 20 == 0:  # The server reads its links between these turns.
            continue_update(self, updating)

    monkeypatch.setattr(ShardDriver, "_continue_update", linger)
    run = launch_threads(lambda w: descend(w, {}), codec="auto", workers=2, link="unix", runs=tmp_path)
    sizes = bytes_by_step(run, "bytes_in")
    assert sizes[1] < sizes[-1] / 4
    assert error_of(run) < 1e-4


def test_half_precision_weights_follow_an_edit_and_a_rejoin(tmp_path, slow_ranks):
    """16 bits do not shrink such weights, so their reference copies come and go."""

    def disturb(worker, step, model):
        if step == 2:
            with torch.no_grad():
                model[0].fill_(100.0)
        if (worker.rank, step) == (1, 8):
            worker._context.client.protocol.was_interrupted = True

    held = {}
    settings = {"codec": "auto", "workers": 2, "link": "unix", "on_failure": "continue", "runs": tmp_path}
    launch_threads(lambda w: descend(w, held, torch.bfloat16, disturb), **settings)
    assert all(torch.equal(held[0, step], held[1, step]) for step in range(8))
    assert all(abs(held[rank, STEPS - 1][0].mean() - 100) < 1 for rank in range(2))


def test_a_resume_on_a_fast_link_delivers_the_saved_error(tmp_path, slow_ranks):
    def fail(worker, step, model):
        assert step != 3

    job = jobs.job(codec="auto", workers=2, link="unix", save_every=4, runs=tmp_path, name="run")
    with pytest.raises(TrainError):
        launch_threads(lambda w: descend(w, {}, before_step=fail), job)
    slow_ranks.clear()
    assert error_of(launch_threads(lambda w: descend(w, {}), job, resume=tmp_path / "run")) < 1e-4


def test_one_host_stays_exact_whatever_the_times(tmp_path, monkeypatch):
    monkeypatch.setattr(AutoCodec, "propose", lambda *_: "int2")
    plain, auto = {}, {}
    launch_threads(lambda w: descend(w, plain), workers=2, runs=tmp_path)
    launch_threads(lambda w: descend(w, auto), codec="auto", workers=2, link="tcp", runs=tmp_path)
    assert all(torch.equal(plain[key], auto[key]) for key in plain)


@pytest.mark.parametrize("settings", [{"codec_down": "int8"}, {"when": "asp:compensate"}, {"link": "shm"}])
def test_the_weights_are_left_alone(settings):
    assert not may_compress_weights(jobs.job(codec="auto", **settings))


def test_the_time_of_the_servers_is_not_that_of_the_link():
    """The backward pass has hidden the upload. The servers wait 5 s for another worker, and 1 MB takes 1 s."""
    arrivals = [Arrival(0, 10**6, 5.0, 15.1 + index) for index in (1, 2)]
    times = exchange_times(Upload(2 * 10**6, queued_s=10.0, awaited_s=10.0), arrivals, round_trip_s=0.1, step_s=12.0)
    assert times == pytest.approx(SumTimes(compute_s=10.0, overlap_s=2.0, link_s_per_byte=1e-6))


def choices(rates, probed=None, hidden_s=0.0, deferred_s=0.0):
    """Return the codec after each step of 1 s, for 40 MB of weights and these bytes per second.

    The servers' work hides `hidden_s` of each exchange, and the worker's next step hides `deferred_s`.
    """
    sizes = {codec: 2 * float(dense(10**7, codec)) for codec in AUTO_CODECS}
    now_s, rate, found = 0.0, rates[0], []

    def probe():
        return m.LinkSpeed(probed or rate, 0.0)

    chunk = Chunk(index=0, shard=0, kind="param", dtype="float32", nbytes=4 * 10**7, slices=())
    chooser = CodecChooser([chunk], sizes, probe(), probe, clock=lambda: now_s)
    for rate in rates:
        half = round(sizes[chooser.codec] / 2)
        queued_s = now_s + 1.0
        now_s = queued_s + max(0.0, 2 * half / rate - hidden_s)
        chooser.expect(0, Upload(half, queued_s, queued_s))
        chooser.observe({0: Arrival(0, half, 0.0, now_s)}, deferred_s)
        if chooser.wants_change:
            chooser.change()
        found.append(chooser.codec)
    return found


def test_the_choice_follows_the_link():
    found = choices([1e7] * 10 + [1e10] * 10 + [4e8] * 10)
    assert [codec for codec, _ in itertools.groupby(found)] == ["int2", "none", "int4"]


def test_a_busy_host_does_not_start_compression():
    assert set(choices([1e7] * 40, probed=1e10)) == {"none"}


def test_an_exchange_that_the_next_step_hides_stays_exact():
    assert set(choices([2e8] * 10, deferred_s=0.5)) == {"none"}


def test_a_change_that_proved_wrong_is_rarely_repeated():
    assert len(list(itertools.groupby(choices([2e7] * 300, hidden_s=0.3)))) < 15
