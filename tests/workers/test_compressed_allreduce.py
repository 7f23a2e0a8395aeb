"""A compressed all-reduce keeps replicas identical, feeds its errors back, and compresses only a link that needs it."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.codecs import REGISTRY, sums
from paceline.config import combinations
from paceline.errors import JobError, NonFiniteError
from paceline.run.launcher.threads import launch_threads
from paceline.sums import link_times
from paceline.sums.link_times import StepTimes
from paceline.workers.allreduce import compression, gradients
from paceline.workers.groups import regrouping
from paceline.workers.groups.factory import NativeGroupFactory
from paceline.workers.groups.native.group import NativeGroup
from tests.support.models import difference, values, wait_for
from tests.train.test_resume import back_to, numbers

launch = functools.partial(launch_threads, lease_s=1000.0, via="allreduce")

SHAPES = {"wide": (40, 50), "odd": (7, 33), "bias": (5,)}


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gradients, "FIRST_BUCKET_BYTES", 1000)


def gradient(name: str, rank: int) -> Tensor:
    return torch.randn(SHAPES[name], generator=torch.Generator().manual_seed(rank))


def descend(
    folder: Path,
    steps: int,
    factor: Callable[[int, int], float] = lambda rank, step: 1.0,
    scaler: Callable[[], Any] = lambda: torch.amp.GradScaler("cpu", enabled=False),
    device: Callable[[Any], Any] = lambda worker: "cpu",
    **settings: Any,
) -> dict[str, Tensor]:
    """Return the sum of the applied averages, after checking that all replicas have it.

    Worker `rank` has the weight `rank + 1` and a constant gradient, which it multiplies by `factor(rank, step)`.
    """
    replicas = []

    def train(worker: Any) -> None:
        where = device(worker)
        model: Any = nn.ParameterDict({name: torch.zeros(shape) for name, shape in SHAPES.items()}).to(where)
        batches = [torch.zeros(worker.rank + 1)] * steps
        model, optimizer, batches = worker.prepare(
            model, torch.optim.SGD(model.parameters(), 1.0), batches, shard=False
        )
        scale = scaler()
        for step, _ in enumerate(batches):
            loss = sum((model[name] * gradient(name, worker.rank).to(where)).sum() for name in SHAPES)
            scale.scale(-loss * factor(worker.rank, step)).backward()
            scale.step(optimizer)
            scale.update()
            optimizer.zero_grad()
        replicas.append({name: value.cpu() for name, value in values(model).items()})

    saved = launch(train, runs=folder, **settings).weights()
    assert all(difference(replica, saved) == 0 for replica in replicas)
    return saved


def exact(workers: int, steps: int) -> dict[str, Tensor]:
    total = sum(range(1, workers + 1))
    return {name: steps * sum((rank + 1) / total * gradient(name, rank) for rank in range(workers)) for name in SHAPES}


@pytest.mark.parametrize(("workers", "codec"), [(2, "1bit"), (2, "half"), (4, "4bit")])
def test_errors_do_not_add_up(tmp_path: Path, workers: int, codec: str) -> None:
    """Without feedback in both phases, 12 equal steps would have 12 times the error of one."""
    one, many = (descend(tmp_path, steps, workers=workers, codec=codec) for steps in (1, 12))
    first_error = (one["wide"] - exact(workers, 1)["wide"]).norm()
    assert first_error > 1e-3
    assert (many["wide"] - exact(workers, 12)["wide"]).norm() < (6 if codec == "1bit" else 1.3) * first_error
    assert codec == "half" or torch.allclose(one["bias"], exact(workers, 1)["bias"], atol=1e-6)


@pytest.mark.parametrize("workers", [2, 3])
def test_transport_and_overlap_do_not_change_the_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: int
) -> None:
    sent: list[int] = []
    begin_exchange = NativeGroup.begin_exchange

    def counting(self: NativeGroup, payloads: Tensor, received: Tensor) -> None:
        sent.append(payloads.numel())
        begin_exchange(self, payloads, received)

    monkeypatch.setattr(NativeGroup, "begin_exchange", counting)
    over_links = descend(tmp_path, 3, workers=workers, codec="4bit")
    over_gloo = descend(tmp_path, 3, workers=workers, codec="4bit", via="allreduce:torch", overlap="none")
    assert all(torch.equal(over_links[name], over_gloo[name]) for name in ("wide", "odd"))
    assert sum(sent) / (3 * workers) < 2 * sums.sent_bytes("int4", map(torch.zeros, SHAPES.values()))


@pytest.mark.parametrize("workers", [2, 3])
def test_skipped_steps_and_loss_scales_leave_no_trace(tmp_path: Path, workers: int) -> None:
    """The scaler also makes the workers resend, because it changes gradients that were sent during backward."""
    settings: dict[str, Any] = {"workers": workers, "codec": "2bit"}
    expected = descend(tmp_path, 4, **settings)

    def fails_once(rank: int, step: int) -> float:
        return torch.nan if step == 2 else 1.0

    scaler = functools.partial(torch.amp.GradScaler, "cpu", init_scale=256.0, growth_interval=1)
    assert difference(descend(tmp_path, 5, fails_once, scaler, **settings), expected) == 0
    assert difference(descend(tmp_path, 5, fails_once, on_nan="skip", **settings), expected) == 0


@pytest.mark.parametrize(("codec", "factor", "who"), [("2bit", torch.inf, "worker 1"), ("half", 1e6, "all workers")])
def test_an_overflow_stays_visible(tmp_path: Path, codec: str, factor: float, who: str) -> None:
    with pytest.raises(NonFiniteError, match=who):
        descend(tmp_path, 2, lambda rank, step: factor if rank and step else 1.0, workers=2, codec=codec, on_nan="stop")


def test_error_feedback_survives_a_regroup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(rank: int, step: int) -> float:
        if (rank, step) == (2, 3):
            groups[-1].abort()
        return 1.0

    groups: list[NativeGroup] = []
    make_group = NativeGroupFactory.group
    monkeypatch.setattr(NativeGroupFactory, "group", lambda *args: groups.append(made := make_group(*args)) or made)
    monkeypatch.setattr(regrouping, "DETECTION_S", 0.05)
    found = descend(tmp_path, 6, fails, workers=3, codec="4bit")
    assert len(groups) > 3
    assert torch.equal(found["wide"], descend(tmp_path, 6, workers=3, codec="4bit")["wide"])


@pytest.mark.parametrize("settings", [{"workers": 3}, {"workers": 2, "every": 4, "parts": 2, "delay": 1}], ids=str)
def test_a_resumed_run_has_the_same_bits(tmp_path: Path, settings: dict[str, Any]) -> None:
    first = tmp_path / "first"

    def train(worker: Any) -> None:
        model = nn.Sequential(nn.Linear(50, 30), nn.Tanh(), nn.Linear(30, 50))
        loader: Any = DataLoader(TensorDataset(gradient("wide", 0)), batch_size=3)
        model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters(), 0.01), loader)
        for epoch in worker.epochs(2):
            for (x,) in loader:
                if epoch == 1:
                    wait_for(lambda: numbers(first))
                (model(x) - x).square().mean().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()

    expected = launch(train, codec="2bit", save_every=2, keep=100, runs=tmp_path, name="first", **settings).weights()
    copy = back_to(first, numbers(first)[0], tmp_path / "copy")
    assert difference(launch(train, resume=copy, codec="2bit", **settings).weights(), expected) == 0


# The choice of a codec ------------------------------------------------------------------------------------------------


def pretend_link(monkeypatch: pytest.MonkeyPatch, exact_s: list[float]) -> list[str]:
    """Let each step compute for a second, on a link that needs the next of `exact_s`. Return the list of notices."""
    steps: dict[object, int] = {}
    exact_bytes = sums.sent_bytes("none", map(torch.zeros, SHAPES.values()))

    def read(self: object, nbytes: int, was_early: bool) -> StepTimes:
        steps[self] = steps.get(self, -1) + 1
        s_per_byte = exact_s[steps[self]] / exact_bytes
        return StepTimes(1.0, 0.6, max(0.0, nbytes * s_per_byte - 0.6), s_per_byte)

    notices: list[str] = []
    monkeypatch.setattr(link_times.StepTimer, "read", read)
    monkeypatch.setattr(compression, "_spans_hosts", lambda members: True)
    monkeypatch.setattr(compression, "notice", notices.append)
    return notices


def test_auto_is_exact_within_a_host(tmp_path: Path) -> None:
    assert difference(descend(tmp_path, 4, workers=2, codec="auto"), descend(tmp_path, 4, workers=2)) == 0


@pytest.mark.parametrize(("workers", "via"), [(2, "allreduce:torch"), (3, "allreduce")])
def test_a_link_that_hides_the_sum_stays_exact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: int, via: str
) -> None:
    notices = pretend_link(monkeypatch, [0.55] * 7)
    found, expected = (descend(tmp_path, 7, workers=workers, via=via, codec=codec) for codec in ("auto", "none"))
    assert difference(found, expected) == 0
    assert not notices


def test_auto_follows_the_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notices = pretend_link(monkeypatch, [4.2] * 2 + [20.0] * 4 + [0.1] * 5)
    found = descend(tmp_path, 11, workers=2, codec="auto")
    assert [line.partition(",")[0].split()[-2:] for line in notices] == [["4", "bits"], ["2", "bits"], ["exact", "now"]]
    assert 0 < (found["wide"] - exact(2, 11)["wide"]).std() < 0.5


def test_an_exact_run_on_a_slow_link_gets_one_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = descend(tmp_path, 8, workers=2)
    notices = pretend_link(monkeypatch, [3.5] * 8)
    assert difference(descend(tmp_path, 8, workers=2), expected) == 0
    (hint,) = notices
    assert "--codec auto should make it 3.9 times as fast" in hint
    assert len(hint) <= 220


def test_a_newcomer_and_a_member_that_has_hinted_time_the_same_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sharing the times is a collective, so a member that left it out would stop the group."""
    expected = descend(tmp_path, 12, workers=2)
    notices = pretend_link(monkeypatch, [3.5] * 12)
    groups: dict[int, Any] = {}
    set_group = compression.JobCodec.set_group

    def forget_on_rank_1(self: Any, group: Any, *args: Any) -> None:
        if group.rank == 1:
            self.__init__(self._job, self._can_compress)
        groups[group.rank] = group
        set_group(self, group, *args)

    def regroup(rank: int, step: int) -> float:
        if (rank, step) == (1, 6):
            groups[1].abort()
        return 1.0

    monkeypatch.setattr(compression.JobCodec, "set_group", forget_on_rank_1)
    monkeypatch.setattr(regrouping, "DETECTION_S", 0.05)
    assert difference(descend(tmp_path, 12, regroup, workers=2), expected) == 0
    assert len(notices) == 1


def test_a_probe_is_repeated_when_the_wait_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    results = iter([1.0, 2.0, 3.0])
    monkeypatch.setattr(link_times, "PROBE_EVERY", 3)
    monkeypatch.setattr(link_times.LinkProbe, "_measure", lambda self: next(results))
    probe = link_times.LinkProbe(None, 0)  # type: ignore[arg-type]
    assert [probe.s_per_byte(wait_s, 1.0) for wait_s in (0.1, 0.12, 2, 2, 2, 2)] == [1, 1, 2, 2, 2, 3]


# Settings -------------------------------------------------------------------------------------------------------------


def test_settings_that_cannot_be_compressed_are_refused() -> None:
    assert {kind for kind, cls in REGISTRY.items() if not cls.can_sum} == {"topk", "randk", "sparse", "powersgd"}
    with pytest.raises(JobError, match=r'cannot compress a sum.*via = "servers"'):
        jobs.job(via="allreduce", codec="powersgd:2")
    with pytest.raises(JobError, match="do not measure their links"):
        jobs.job(via="gossip:ring", codec="auto")
    with pytest.raises(JobError, match="split workers"):
        jobs.job(via="allreduce", codec="4bit", workers=2, parallel="fsdp=2")


def test_a_codec_without_via_keeps_the_servers() -> None:
    assert not combinations.may_choose_allreduce(jobs.job(workers=2, codec="int8"))
