"""The settings that a release has stored keep their meaning."""

import hashlib
import json
import tomllib
from pathlib import Path

import pytest

import paceline
from paceline import job as jobs
from paceline.cli.training import job_from_arguments
from paceline.config import migration
from paceline.launching.cluster import requeue
from paceline.run.api.serve import server_launcher
from tests.compat import record


def stored_run(release: str, folder: Path) -> Path:
    """Return a run of the release, as if it had been started with preset = "auto"."""
    file = record.unpack(release, "runs", folder) / "local/job.toml"
    text = file.read_text().replace("autotune = false", "autotune = true")
    file.write_text(text.replace("every = 2", "every = 1").replace('outer = "sgd:1.0"', 'outer = ""'))
    return file.parent


def test_a_stored_job_takes_no_newer_default(tmp_path: Path) -> None:
    folder = stored_run("5ff8729", tmp_path)
    served = server_launcher(None, resume=folder).job
    for job in (paceline.Run(folder).job, job_from_arguments("", None, resume=str(folder)), served):
        assert (job.autotune, job.assignment, job.stop_s, job.chooses_backend) == (True, "fixed", 86400, False)
    assert job_from_arguments("", ["assignment=auto"], resume=str(folder)).assignment == "auto"


def test_a_later_stored_job_keeps_its_own_defaults(tmp_path: Path) -> None:
    job = paceline.Run(stored_run("1477fc8f", tmp_path)).job
    assert (job.autotune, job.assignment, job.stop_s) == (True, "auto", 60)


@pytest.mark.parametrize(("seed", "is_found"), [(0, True), (1, False)])
def test_a_requeued_job_finds_the_run_of_an_older_release(seed: int, is_found: bool, tmp_path: Path) -> None:
    runs = record.unpack("5ff8729", "runs", tmp_path)
    file = runs / "servers/job.toml"
    file.write_text(
        file.read_text().replace('runs = "runs"', f'runs = "{runs}"').replace('"servers"\nruns', '""\nruns')
    )
    stored = tomllib.loads(file.read_text())
    settings = sorted(item for item in stored.items() if item[0] not in requeue.PLACEMENT)
    attempt = {"slurm_job": "7", "settings": hashlib.sha256(ascii(settings).encode()).hexdigest()}
    file.with_name(requeue.FILE).write_text(json.dumps(attempt))

    job = jobs.job(script=stored["script"], argv=stored["argv"], servers=2, save_every=3, keep=1, runs=runs, seed=seed)
    again = requeue.identify(job, {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"})
    with requeue.open_folder(job, None, again) as (folder, checkpoint):
        assert (folder == file.parent, bool(checkpoint)) == (is_found, is_found)


@pytest.mark.parametrize(("on_failure", "is_same"), [("auto", True), ("stop", False)])
def test_a_renamed_key_is_compared_under_its_stored_name(on_failure: str, is_same: bool, tmp_path: Path) -> None:
    file = record.unpack("de17ab3f", "runs", tmp_path) / "servers/job.toml"
    stored = tomllib.loads(file.read_text())
    today = jobs.to_table(jobs.job(jobs.load(file), on_failure=on_failure))
    assert (migration.as_stored(today, stored) == stored) == is_same
