"""Every backend saves and resumes with workers that cannot see the run folder."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paceline
from benchmarks.faults.workload import WorkerSideAdam
from paceline.client.run_files import RemoteRunFolder
from paceline.protocol import messages as m
from paceline.run.launcher import joined_worker
from paceline.run.session.worker_session import run_worker
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.checkpoints.integrity import encode_manifest
from paceline.store.export import export

BACKENDS = {
    "servers": {"servers": 2},
    "ssp": {"when": "ssp:1"},
    "compressed": {"codec": "fp16"},
    "allreduce": {"via": "allreduce"},
    "custom optimizer": {"args": {"custom": True}},
    "local steps": {"every": 2},
    "local steps by allreduce": {"every": 2, "via": "allreduce"},
}


def train(worker: Any) -> None:
    """The frozen layer is large enough to be archived, and differs on resume, so the workers must fetch it."""
    model = nn.Sequential(nn.Linear(600, 600).requires_grad_(False), nn.Linear(600, 8))
    model[0].weight.normal_(std=0.1, generator=torch.Generator().manual_seed(worker.args.get("seed", 0)))
    optimizer = (WorkerSideAdam if worker.args.get("custom") else torch.optim.Adam)(model[1].parameters())
    model, optimizer, loader = worker.prepare(model, optimizer, torch.utils.data.DataLoader(torch.eye(16, 600)))
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def serve_and_join(**settings: Any) -> paceline.Run:
    def join(rank: int) -> None:
        spec, link, folder, log = joined_worker.acquire_slot(served.invitation, rank)
        assert not folder.is_local
        with contextlib.closing(log):
            run_worker(spec, lambda: train, log, None, folder, link)

    with ThreadPoolExecutor(2) as pool, paceline.serve(progress=False, **settings) as served:
        list(pool.map(join, range(2), timeout=120))
        return served.wait()


@pytest.fixture(autouse=True)
def _remote(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    request_slot = joined_worker.request_slot

    def hide_folder(*args: Any, **kwargs: Any) -> Any:
        link, welcome = request_slot(*args, **kwargs)
        return link, msgspec.structs.replace(welcome, folder=str(tmp_path / "absent"))

    monkeypatch.setattr(joined_worker, "request_slot", hide_folder)
    monkeypatch.setattr(
        joined_worker, "configure_process", lambda _, **_options: 0
    )  # The workers are threads of this process.


def test_a_checkpoint_without_worker_files_exports_and_resumes(tmp_path: Path) -> None:
    """Servers write such a checkpoint if they are stopped after all workers have failed."""
    run = serve_and_join(workers=2, replicas=1, runs=str(tmp_path), lease_s=1000)
    checkpoint, names = checkpoint_folder.resumable(run.folder), run.weights().keys()
    parts = tuple(part for part in checkpoint.manifest.parts if not part.file.startswith("worker"))
    manifest = msgspec.structs.replace(checkpoint.manifest, parts=parts)
    (checkpoint.folder / checkpoint_folder.MANIFEST).write_bytes(encode_manifest(manifest))
    (run.folder / "model.safetensors").unlink()
    export(run.folder, tmp_path / "out.safetensors")
    assert load_file(tmp_path / "out.safetensors").keys() == names
    assert serve_and_join(resume=run.folder).metrics["examples"] == 16


@pytest.mark.parametrize("backend", BACKENDS)
def test_remote_workers_save_and_resume(tmp_path: Path, capfd, backend: str) -> None:
    run = serve_and_join(workers=2, replicas=1, keep=100, runs=str(tmp_path), lease_s=1000, **BACKENDS[backend])
    expected = {name: tensor.clone() for name, tensor in run.weights().items()}
    for number in checkpoint_folder.committed(run.folder)[:-1]:
        checkpoint_folder.remove(run.folder, number)
    checkpoint = checkpoint_folder.resumable(run.folder)
    assert checkpoint.workers == [0, 1]
    assert checkpoint.manifest.archived
    assert (checkpoint.folder / "replica-1.safetensors").exists() == backend.endswith(("allreduce", "optimizer"))

    resumed = serve_and_join(resume=run.folder, args={**run.job.args, "seed": 1})
    assert resumed.metrics["examples"] == 16
    torch.testing.assert_close(resumed.weights(), expected, rtol=0, atol=0.05 if backend == "ssp" else 0)
    assert "Traceback" not in capfd.readouterr().err


def test_another_files_failure_does_not_fail_the_final_weights(tmp_path, monkeypatch):
    """The server removes an unfinished checkpoint when the workers finish, even during its upload."""
    receive = RemoteRunFolder._on_written

    def receive_after_a_failure(folder, server, written, payload):
        if written.name == "model.safetensors":
            receive(folder, server, m.FileWritten("cuts/6/worker-0.safetensors", 0, "No such file"), payload)
        receive(folder, server, written, payload)

    monkeypatch.setattr(RemoteRunFolder, "_on_written", receive_after_a_failure)
    run = serve_and_join(workers=2, runs=str(tmp_path), lease_s=1000)
    assert load_file(run.folder / "model.safetensors")["1.weight"].shape == (8, 600)
