"""What a range of machines keeps in the run folder: its handover, and the checkpoints of smaller groups."""

import json

import msgspec
import pytest

from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.manifest import stage_file
from paceline.protocol.membership.elastic import Handover
from paceline.run.launcher.server_recovery import bring_back_checkpoints
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events.restarts import forget_handover, read_handover, write_handover
from paceline.store.events.time_left import seconds_left_in
from paceline.store.run import make_folder
from tests.store.test_checkpoints import write_checkpoint


@pytest.fixture
def run(tmp_path):
    """Checkpoint 0 is complete, and checkpoint 1 is on the disks of two machines."""
    folder = make_folder(Job(runs=str(tmp_path)))
    write_checkpoint(folder, 0)
    add_pending(folder, 1)
    return folder


def add_pending(run, number, crc32=7):
    parts = tuple(m.CheckpointFile(stage_file(rank), 10, crc32) for rank in range(2))
    manifest = msgspec.structs.replace(checkpoint_folder.newest(run).manifest, number=number, parts=parts)
    checkpoint_folder.folder_of(run, number).mkdir()
    checkpoint_folder.commit(run, manifest, keep=2)


def test_a_range_resumes_the_pending_checkpoint_of_a_smaller_group(run):
    assert checkpoint_folder.resumable(run, 4, is_range=True).manifest.number == 1
    assert checkpoint_folder.resumable(run, 4).manifest.number == 0


def test_a_checkpoint_that_was_set_aside_returns_once(run):
    checkpoint_folder.set_aside(run, 1)
    assert write_handover(run, Handover(set_aside=(1,)))
    for _ in range(2):
        bring_back_checkpoints(run)
        assert [each.manifest.number for each in checkpoint_folder.pending(run)] == [1]
    assert not (run / checkpoint_folder.DAMAGED).exists()


def test_it_does_not_replace_a_newer_checkpoint(run):
    checkpoint_folder.set_aside(run, 1)
    add_pending(run, 1, crc32=8)
    checkpoint_folder.bring_back(run, 1)
    assert checkpoint_folder.pending(run)[0].stages[0].crc32 == 8


def test_a_handover_lasts_until_it_is_forgotten(tmp_path):
    handover = Handover(("far/1",), quick_losses=2)
    (tmp_path / "file").touch()
    assert not write_handover(tmp_path / "file", handover)
    assert write_handover(tmp_path, handover)
    assert read_handover(tmp_path) == handover
    forget_handover(tmp_path)
    assert read_handover(tmp_path) == Handover()


@pytest.mark.parametrize(("total", "left_s"), [(5010, 20.0), (0, None)])
def test_the_time_left_follows_from_the_end_of_a_log(tmp_path, total, left_s):
    log = tmp_path / "worker-0.jsonl"
    assert seconds_left_in(log) is None
    steps = ({"t": 2.0 * step, "kind": "step", "position": ["step", step, total, 1.0]} for step in range(1, 5001))
    log.write_text("".join(json.dumps(each) + "\n" for each in steps))
    assert seconds_left_in(log) == left_s
