"""Frozen parameters and constant buffers are sent only where they differ, and are stored once."""

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paceline
from paceline.client.interrupts import Interrupts
from paceline.client.run_files import RemoteRunFolder
from paceline.errors import JobError
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.backends import initial_weights
from paceline.run.launcher import joined_worker
from paceline.run.launcher.threads import launch_threads
from paceline.run.server.shared_weights import SharedWeights
from paceline.run.session.worker_session import run_worker
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.export import export
from paceline.utils.atomic_files import ARCHIVE
from paceline.workers.groups import state_broadcast
from tests.support.models import HANGS_S, difference, mse, regression, small_model, values

BASE_BYTES = 800_000
LOCAL = {"every": 2, "outer": "sgd:1.0"}
BACKENDS: dict[str, dict[str, Any]] = {
    "shared memory": {},
    "two servers": {"servers": 2, "link": "tcp", "piece_bytes": 300_000},
    "local steps": LOCAL | {"link": "tcp"},
    "allreduce": {"via": "allreduce"},
    "local allreduce": LOCAL | {"via": "allreduce"},
    "gossip": {"via": "gossip"},
}


class Adapted(nn.Module):
    """A trained head with a frozen base, a constant buffer, a step counter and a moving average."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        base, mask = torch.randn(2, 20_000, 5, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
        self.base = nn.Parameter(base, requires_grad=False)
        self.tied = self.base
        self.mask = nn.Buffer(mask)
        self.calls = nn.Buffer(torch.zeros((), dtype=torch.float64))
        self.average = nn.Parameter(torch.zeros(7), requires_grad=False)
        self.head = small_model()

    def forward(self, x: torch.Tensor) -> Any:
        self.calls += 1
        return self.head(x + self.base[0] + self.base[-1] * self.mask[-1])


def fit(worker: Any, seed: int = 0, edits: bool = False, epochs: int = 3, after_epoch: Any = int) -> Adapted:
    """Train on the same batches everywhere, so that every backend must match one process."""
    model, batches = Adapted(seed), [regression(8)] * 4
    optimizer = torch.optim.SGD(model.head.parameters(), lr=0.05)
    if worker is not None:
        model, optimizer, batches = worker.prepare(model, optimizer, batches, shard=False)
    for epoch in range(epochs):
        for x, y in batches:
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
            if edits:
                model.average.lerp_(model.head.get_parameter("0.bias").detach().float(), 0.5)
        model.load_state_dict(values(model))
        if edits and epoch == 0:
            model.base.data[-1] *= 0.5
            model.mask[-1] += 1
        after_epoch()
    return model


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, int]]:
    """Record each message and broadcast of this process with its payload size."""
    log: list[tuple[Any, int]] = []
    send, broadcast = Link.send, state_broadcast._broadcast

    def record_send(link: Link, message: Any, payload: Any = (), priority: Any = None) -> None:
        log.append((message, sum(memoryview(part).nbytes for part in payload)))
        send(link, message, payload, priority)

    def record_broadcast(group: Any, source: int, memory: torch.Tensor) -> torch.Tensor:
        log.append((None, memory.nbytes if group.rank == source else 0))
        return broadcast(group, source, memory)

    monkeypatch.setattr(Link, "send", record_send)
    monkeypatch.setattr(state_broadcast, "_broadcast", record_broadcast)
    return log


@pytest.mark.parametrize("differs", [False, True])
@pytest.mark.parametrize("backend", BACKENDS)
def test_only_a_differing_copy_is_sent(backend: str, differs: bool, sent: Any, tmp_path: Path) -> None:
    run = launch_threads(lambda w: fit(w, w.rank * differs), workers=2, runs=tmp_path, **BACKENDS[backend])
    assert difference(load_file(run.folder / "model.safetensors"), values(fit(None))) < 1e-12
    assert 0 <= sum(size for _, size in sent) - differs * 2 * BASE_BYTES < BASE_BYTES / 10
    assert not (run.folder / ARCHIVE).exists()


@pytest.mark.parametrize("settings", [{}, {"codec": "int8"}, {"when": "asp"}])
def test_gossip_between_hosts_sends_a_buffer_only_after_a_change(
    settings: Any, sent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paceline.links.transport.host", lambda: "")
    run = launch_threads(fit, workers=3, via="gossip:complete", runs=tmp_path, **settings)
    assert torch.equal(run.weights()["mask"], Adapted().mask)
    assert sum(size for _, size in sent) < BASE_BYTES / 4
    run = launch_threads(lambda w: fit(w, edits=w.rank == 0), workers=2, via="gossip", runs=tmp_path, **settings)
    torch.testing.assert_close(run.weights()["mask"][-1], Adapted().mask[-1] + 0.5)


def test_neither_servers_nor_the_anchor_copy_the_base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kinds, make = set(), SharedWeights.allocate

    def record(slots: SharedWeights, chunk: Any) -> torch.Tensor:
        kinds.add(chunk.kind)
        return make(slots, chunk)

    def train(worker: Any) -> None:
        assert fit(worker, worker.rank).base.data_ptr() == worker._context.exchange._model.anchor.base.data_ptr()

    monkeypatch.setattr(SharedWeights, "allocate", record)
    launch_threads(train, workers=2, every=2, runs=tmp_path)
    assert kinds == {"param", "buffer"}


@pytest.mark.parametrize("codec_down", ["none", "int8"])
def test_equal_trainable_weights_are_not_downloaded(codec_down: str, sent: Any, tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = Adapted(worker.rank * worker.args["differs"]).requires_grad_()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in range(3):
            mse(model, *regression(8)).backward()
            optimizer.step()
            optimizer.zero_grad()

    settings: dict[str, Any] = {"workers": 2, "servers": 2, "link": "tcp", "codec_down": codec_down, "runs": tmp_path}
    seeded = launch_threads(train, args={"differs": 0}, **settings)
    assert {size for message, size in sent if isinstance(message, m.Weights) and message.version == 0} == {0}
    batches = [message for message, _ in sent if isinstance(message, list)]
    assert sum(isinstance(message, m.UploadWeights) for batch in batches for message in batch) == 2
    assert difference(seeded.weights(), launch_threads(train, args={"differs": 1}, **settings).weights()) == 0


@pytest.mark.parametrize("edits", [False, True])
@pytest.mark.parametrize("backend", [name for name in BACKENDS if name != "gossip"])
def test_checkpoints_share_one_copy_and_resume(backend: str, edits: bool, tmp_path: Path) -> None:
    settings = BACKENDS[backend] | {"workers": 2, "replicas": 1, "keep": 3, "runs": tmp_path}
    run = launch_threads(lambda w: fit(w, edits=edits), **settings)
    expected = values(fit(None, edits=edits))
    assert difference(run.weights(), expected) < 1e-12
    assert len(list(run.folder.glob(f"cuts/*/{ARCHIVE}"))) > 1
    sizes = {file.stat().st_ino: file.stat().st_size for file in run.folder.glob("cuts/*/*")}
    assert edits or sum(sizes.values()) < 2.5 * BASE_BYTES

    moved = shutil.copytree(run.folder, tmp_path / "moved", ignore=shutil.ignore_patterns("model.safetensors"))
    export(moved, tmp_path / "out.safetensors")
    exported = load_file(tmp_path / "out.safetensors")
    assert all(torch.equal(exported[name], expected[name]) for name in ("base", "tied", "mask"))
    settings["piece_bytes"] = 170_000
    resumed = launch_threads(lambda w: fit(w, w.rank, edits, epochs=4), resume=moved, **settings)
    assert difference(resumed.weights(), values(fit(None, edits=edits, epochs=4))) < 1e-12


@pytest.mark.parametrize("edits", [False, True])
def test_an_unchanged_archive_becomes_the_weights_file(edits: bool, tmp_path: Path) -> None:
    model = nn.Sequential(nn.Embedding(20_000, 5).requires_grad_(False), nn.Linear(5, 2))
    model.tied = model[0].weight

    def train(worker: Any) -> None:
        _, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        (tmp_path / "link").hardlink_to(tmp_path / "run" / ARCHIVE)
        model(torch.arange(3)).sum().backward()
        optimizer.step()
        model.get_parameter("tied").add_(int(edits))

    path = launch_threads(train, workers=1, runs=tmp_path, name="run").folder / "model.safetensors"
    assert difference(load_file(path), values(model)) == 0
    assert path.samefile(tmp_path / "link") != edits


def test_format_1_resumes_and_a_newer_format_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(initial_weights, "MIN_ARCHIVE_BYTES", 10**9)
        run = launch_threads(fit, workers=1, replicas=1, runs=tmp_path)
    path = checkpoint_folder.resumable(run.folder).folder / checkpoint_folder.MANIFEST
    manifest = json.loads(path.read_text())
    path.write_text(json.dumps(manifest | {"format": 99}))
    with pytest.raises(JobError, match="format 99"):
        checkpoint_folder.resumable(run.folder)
    del manifest["format"], manifest["archived"], manifest["crc32"]
    path.write_text(json.dumps(manifest))
    resumed = launch_threads(lambda w: fit(w, seed=5, epochs=4), run.job, resume=run.folder)
    assert difference(resumed.weights(), values(fit(None, epochs=4))) < 1e-12


def enter(invitation: str, is_remote: bool) -> joined_worker.Slot:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(joined_worker.os, "access", lambda *_: not is_remote)  # type: ignore[attr-defined]
        entry = joined_worker.acquire_slot(invitation)
    assert isinstance(entry.folder, RemoteRunFolder) == is_remote
    return entry


def work(entry: joined_worker.Slot, train: Any) -> None:
    try:
        run_worker(entry.spec, lambda: train, entry.log, Interrupts(), entry.folder, entry.link)
    finally:
        entry.log.close()


def uploaded(sent: Any) -> int:
    return sum(size for message, size in sent if isinstance(message, m.WriteFile) and message.size)


def test_the_worker_beside_the_run_folder_archives_and_saves(sent: Any, tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = Adapted().requires_grad_()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in range(3 - worker.rank):  # The remote worker finishes last.
            mse(model, *regression(8)).backward()
            optimizer.step()

    with ThreadPoolExecutor(2) as pool, paceline.serve(workers=2, runs=tmp_path, progress=False) as served:
        entries = [enter(served.invitation, is_remote) for is_remote in (True, False)]
        list(pool.map(work, entries, [train] * 2, timeout=HANGS_S))
        assert served.wait().weights()["calls"] == 3
    assert uploaded(sent) == 0


def test_a_late_joiner_gets_the_base_from_the_archive(sent: Any, tmp_path: Path) -> None:
    started, joined, expected = threading.Event(), threading.Event(), values(fit(None))

    def pause() -> None:
        started.set()
        assert joined.wait(HANGS_S)

    def join_late(worker: Any) -> None:
        model = Adapted(seed=1)
        worker.prepare(model, torch.optim.SGD(model.head.parameters(), lr=0.05), [], shard=False)
        assert torch.equal(model.base, expected["base"])
        assert torch.equal(model.mask, expected["mask"])

    with ThreadPoolExecutor(1) as pool, paceline.serve(workers="1:2", runs=tmp_path, progress=False) as served:
        first = pool.submit(work, enter(served.invitation, True), lambda w: fit(w, after_epoch=pause))
        assert started.wait(HANGS_S)
        work(enter(served.invitation, True), join_late)
        joined.set()
        first.result(HANGS_S)
        assert difference(load_file(served.wait().folder / "model.safetensors"), expected) < 1e-12
    assert 2 * BASE_BYTES < uploaded(sent) < 2.1 * BASE_BYTES


@pytest.mark.parametrize("seed", [0, 1])
def test_a_remote_worker_resumes_without_a_download_if_it_can(seed: int, sent: Any, tmp_path: Path) -> None:
    run = launch_threads(fit, workers=1, via="allreduce", replicas=1, runs=tmp_path)
    with paceline.serve(resume=run.folder, progress=False) as served:
        work(enter(served.invitation, True), lambda w: fit(w, seed, epochs=4))
        assert difference(served.wait().weights(), values(fit(None, epochs=4))) < 1e-12
    assert any(isinstance(message, m.ReadFile) for message, _ in sent) == bool(seed)
    assert uploaded(sent) < BASE_BYTES / 2
