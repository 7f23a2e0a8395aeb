"""A library's checkpoint is listed only after every process has finished writing into it."""

import time
from pathlib import Path

import pytest

import paceline
from paceline.train.lockstep.peers import Peers


def finish_a_file_late(worker):
    peers, folder = Peers(worker), Path(worker.args["folder"])
    if not peers.is_writer:
        time.sleep(0.3)
        (folder / "random.part").rename(folder / "random.pkl")
    with peers.writers_copy(folder) as found:
        assert found == folder
        assert [file.name for file in found.iterdir()] == ["random.pkl"]


@pytest.mark.parametrize("job", [{"workers": 2}, {"machines": 2, "pipeline": 2}], ids=["workers", "machines"])
def test_the_writer_waits_for_a_process_that_still_saves(job, tmp_path):
    (folder := tmp_path / "state").mkdir()
    (folder / "random.part").write_text("state")
    paceline.launch(finish_a_file_late, args={"folder": str(folder)}, runs=str(tmp_path / "runs"), **job)
    assert (folder / "random.pkl").exists()
