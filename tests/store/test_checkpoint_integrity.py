"""Damaged and incomplete checkpoints never count, failures are reported, and a live run folder is locked."""

import errno
import json
import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import torch

from paceline.client import join_handshake
from paceline.client.run_files import RemoteRunFolder
from paceline.errors import FrameError, JobError, SaveError
from paceline.job import Job
from paceline.model.optimizers.fused_kernels import align_state
from paceline.model.serialization import state_dicts
from paceline.protocol import messages as m
from paceline.protocol.coordinator import message_validation
from paceline.run.launcher.threads import launch_threads
from paceline.store import folder_lock
from paceline.store.checkpoints import checkpoint_folder, integrity
from paceline.store.checkpoints.checkpoint_folder import MANIFEST
from paceline.store.checkpoints.owner import FolderOwner
from paceline.store.checkpoints.transfer import Downloader
from paceline.store.run import Run, make_folder, make_or_reopen
from tests.store.test_checkpoints import write_checkpoint


def train(worker: Any) -> None:
    model = torch.nn.Linear(100, 100)
    loader = torch.utils.data.DataLoader(torch.ones(12, 100))
    model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters()), loader)
    for x in loader:
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.fixture
def run(tmp_path: Path) -> Path:
    folder = make_folder(Job(runs=str(tmp_path)))
    for number in range(2):
        write_checkpoint(folder, number)
    return folder


@pytest.mark.parametrize("fault", ["lack values of", "wrong checksum", "No space"])
def test_a_failed_save_is_reported_and_prunes_nothing(tmp_path, monkeypatch, capsys, fault) -> None:
    save = checkpoint_folder.save

    def faulty(folder, number, files):
        if number == 0 or "replica-0.safetensors" not in files:
            return save(folder, number, files)
        if fault == "No space":
            return m.CheckpointSaved(number, problem=fault)
        if fault == "lack values of":
            del files["replica-0.safetensors"]
            return save(folder, number, files)
        saved, path = save(folder, number, files), folder.path / f"cuts/{number}/replica-0.safetensors"
        path.write_bytes(path.read_bytes()[::-1])
        return saved

    monkeypatch.setattr(checkpoint_folder, "save", faulty)
    done = launch_threads(train, workers=2, via="allreduce", replicas=1, keep=1, runs=tmp_path, lease_s=1000)
    assert checkpoint_folder.committed(done.folder) == [0]
    assert not (done.folder / "cuts/1/replica-0.safetensors").exists()
    assert fault in capsys.readouterr().err.partition("checkpoint 1 was not saved: ")[2]


def test_every_flipped_bit_of_a_manifest_is_detected(run: Path) -> None:
    path = run / "cuts/1" / MANIFEST
    good = path.read_bytes()
    for at in range(len(good)):
        path.write_bytes(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :])
        with pytest.raises(SaveError):
            checkpoint_folder.load(path.parent)


def test_a_fallback_is_reported_and_keeps_the_damaged_files(run: Path, capsys) -> None:
    (run / "cuts/1/worker-0.safetensors").write_bytes(b"abc")
    with make_or_reopen(Job(), run) as (_, checkpoint):
        assert Path(checkpoint).name == "0"
    assert "cuts/1 is damaged: worker-0.safetensors has 3 bytes" in capsys.readouterr().err
    assert len(list(run.glob(f"damaged/*/1/{MANIFEST}"))) == 1
    (run / "cuts/0" / MANIFEST).write_text("{}")
    with pytest.raises(JobError, match="cuts/0 is damaged"):
        checkpoint_folder.newest(run)


def test_a_live_folder_is_locked(run: Path, monkeypatch) -> None:
    monkeypatch.setattr(folder_lock, "WAIT_S", 0)
    with make_or_reopen(Job(), run):
        with pytest.raises(JobError, match=r"in use by process \d+"):
            launch_threads(train, resume=run, seed=5)
        assert Run(run).job.seed == 0
        copy = shutil.copytree(run, run.with_name("copy"))
    for folder in (run, copy):  # The copy has a stale lock file, as after a kill.
        with make_or_reopen(Job(), folder) as (_, checkpoint):
            assert checkpoint


def test_a_file_system_without_locks_keeps_a_second_run_out_until_the_first_is_silent(tmp_path, monkeypatch) -> None:
    def refuse(*_):
        raise OSError(errno.ENOSYS, "no locks")

    monkeypatch.setattr(folder_lock.fcntl, "flock", refuse)
    monkeypatch.setattr(folder_lock, "WAIT_S", 0)
    monkeypatch.setattr(folder_lock, "TOUCH_S", 0.02)
    monkeypatch.setattr(folder_lock, "SILENCE_S", 60)
    with folder_lock.locked(tmp_path), pytest.raises(JobError, match="in use by process"), folder_lock.locked(tmp_path):
        pass
    monkeypatch.setattr(folder_lock, "SILENCE_S", 0.1)
    (tmp_path / folder_lock.FILE).write_text("process 1 on a host that was lost")
    with folder_lock.locked(tmp_path):
        assert str(os.getpid()) in folder_lock.holder(tmp_path)


@pytest.mark.parametrize("name", ["../outside", "worker-0/../../outside", "..", "", "worker-x.safetensors", MANIFEST])
def test_both_sides_reject_foreign_file_names(run: Path, name: str) -> None:
    parts, checkpoint = (m.CheckpointFile(name, 0, 0),), checkpoint_folder.resumable(run)
    with pytest.raises(FrameError):
        message_validation.check(m.CheckpointSaved(1, parts), (0,))
    with pytest.raises(FrameError):
        FolderOwner(run, 2, print).receive((0, 0), m.WriteFile(f"cuts/2/{name}", 0, 1), memoryview(b"x"), print)
    manifest = msgspec.structs.replace(checkpoint.manifest, parts=parts)
    (checkpoint.folder / MANIFEST).write_bytes(integrity.encode_manifest(manifest))
    with pytest.raises(SaveError, match="not the name of a checkpoint file"):
        checkpoint_folder.load(checkpoint.folder)


def test_a_download_is_verified(run: Path, tmp_path: Path, monkeypatch) -> None:
    checkpoint = checkpoint_folder.resumable(run)
    (checkpoint.folder / "worker-0.safetensors").write_bytes(b"abc")

    requests: list[m.ReadFile] = []
    downloader = Downloader(requests.append, lambda: checkpoint.read_chunk(requests.pop(0)))
    monkeypatch.setattr(Downloader, "over", lambda *_: downloader)
    with pytest.raises(SaveError, match="has 3 bytes"):
        join_handshake.download_checkpoint(None, m.Welcome(0, 0, {"via": "servers"}, (), "", "", 0, 1), tmp_path)


def test_state_may_exceed_the_header_limit(tmp_path: Path) -> None:
    state = {"text": "x" * (integrity.MAX_HEADER_BYTES + 1)}
    state_dicts.EncodedState(state, "state").write(tmp_path / "state")
    assert len(state_dicts.read(tmp_path / "state")["text"]) == len(state["text"])
    (tmp_path / "state").unlink()


def test_a_newer_setting_names_the_release(run: Path) -> None:
    (run / "job.toml").write_text("future = 1")
    (run / "environment.json").write_text(json.dumps({"paceline": "99.0"}))
    with pytest.raises(JobError, match=r"'future'.*paceline 99\.0 wrote this run"):
        _ = Run(run).job


@pytest.mark.parametrize(("setting", "device"), [("fused", "meta"), ("capturable", "meta"), ("amsgrad", "cpu")])
def test_a_restored_step_count_is_where_the_kernel_needs_it(setting: str, device: str) -> None:
    parameter = torch.nn.Parameter(torch.empty(2, device="meta"))
    optimizer = torch.optim.Adam([{"params": [parameter], setting: True}])
    optimizer.state[parameter] = {"step": torch.tensor(3.0)}
    align_state(optimizer)
    assert optimizer.state[parameter]["step"].device.type == device


def test_a_heartbeat_after_closing_reads_no_deleted_file() -> None:
    folder, client = RemoteRunFolder(), mock.Mock(can_write=True)
    folder.attach(client)
    folder.append_path("events/worker-0.jsonl").touch()
    folder.close()
    folder.flush()
    client.send_to_server.assert_not_called()


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("reader", ["load", "download"])
def test_a_manifest_is_readable_while_its_checkpoint_completes(run, monkeypatch, reader, moment) -> None:
    """Another thread renames the pending manifest just before or after a reader opens it."""
    checkpoint = checkpoint_folder.newest(run)
    manifest, plain_open = checkpoint.folder / MANIFEST, Path.open
    data, pending = manifest.read_bytes(), manifest.rename(checkpoint.folder / checkpoint_folder.PENDING)

    def open_during_rename(path, *args, **kwargs):
        monkeypatch.undo()
        if moment == "before":
            pending.rename(manifest)
        file = plain_open(path, *args, **kwargs)
        if moment == "after":
            pending.rename(manifest)
        return file

    monkeypatch.setattr(Path, "open", open_during_rename)
    if reader == "load":
        assert checkpoint_folder.load(checkpoint.folder) == checkpoint
    else:
        assert checkpoint.read_chunk(m.ReadFile(MANIFEST, 0, 1 << 20)) == m.FileData(data, len(data))
    assert not pending.exists()
