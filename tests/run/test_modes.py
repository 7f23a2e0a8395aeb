"""Only `machines`, `workers` and `ddp` choose the mode of `paceline run`. It also chooses the seed."""

import re
import shlex

import pytest

from paceline import job as jobs
from paceline.cli.entry_point import settings_as_sets
from paceline.cli.run import _job, _with_hosts
from paceline.errors import JobError
from paceline.run.api.run import _with_seed
from paceline.run.launcher import modes
from paceline.store.run import make_folder


def job_of(flags, file="", resume=""):
    words = settings_as_sets(["run", *shlex.split(flags), *([] if " -- " in flags else ["--", "train.py", "a b"])])
    return _job(str(file), words[2::2], str(resume))


def suggested(error):
    """Return the job of the command in an error's fix."""
    return job_of(re.search(r"`paceline run (.*)`", error.fix)[1])


@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--preset auto",
        "--when bsp",
        "--preset sync-sgd",
        "--micro-batches 4",
        "--pipeline 2",
        "--servers 1",
        "--every 1",
    ],
)
def test_other_settings_leave_the_run_on_two_machines(flags):
    job = job_of(flags)
    assert (job.machines, job.max_workers) == (2, 1)


@pytest.mark.parametrize("flags", ["", "--when bsp", "--micro-batches 4", "--pipeline 2", "--turns 2,1", "--workers 2"])
def test_hosts_change_only_where_the_copies_run(flags):
    """A host may be lost, and needs the project."""
    sets = settings_as_sets(["run", *flags.split(), "--hosts", "gpu2", "--", "train.py", "a b"])[2::2]
    with_hosts = _with_hosts(_job("", sets, ""), "", sets, "", count=2)
    assert jobs.job(with_hosts, hosts=[], offer_project=False, fewest_machines=0) == job_of(flags)


def test_one_machine_has_one_batch():
    job = job_of("--machines 1")
    assert (job.machines, job.max_workers) == (1, 1)


@pytest.mark.parametrize(
    "flags",
    [
        "--when ssp:3",
        "--preset diloco --name 'my run' --args.lr 0.1",
        "--via gossip",
        "--via shared",
        "--servers 2",
        "--most-workers 4",
        "--fsdp 2 --recompute",
        "--tensor 2 --parallel.tensor_plan.up colwise",
        "--codec-down int8",
        "--every 8 --hosts gpu2",
    ],
)
def test_a_setting_of_workers_is_an_error_whose_command_has_the_same_settings(flags):
    with pytest.raises(JobError, match=r"needs? workers") as raised:
        job_of(flags)
    assert suggested(raised.value) == job_of(f"--workers 2 {flags}")


@pytest.mark.parametrize(
    ("flags", "right"),
    [
        ("--machines 3 --every 8", "--workers 3 --every 8"),
        ("--machines 1:3 --when asp", "--workers 3 --when asp"),
        ("--hosts a,b --every 8", "--workers 3 --hosts a,b --every 8"),
        ("--machines 1 --fsdp 2", "--workers 2 --fsdp 2"),
        ("--pipeline 3", "--machines 3 --pipeline 3"),
    ],
)
def test_the_suggested_command_has_the_right_count(flags, right):
    with pytest.raises(JobError) as raised:
        job_of(flags)
    assert suggested(raised.value) == job_of(right)


def test_a_job_file_follows_the_same_rules(tmp_path):
    file = tmp_path / "job.toml"
    file.write_text('name = "first"')
    assert (job_of("", file).machines, job_of("", file).workers) == (2, 1)
    file.write_text('preset = "local-sgd"')
    with pytest.raises(JobError, match="every = 8"):
        job_of("", file)
    file.write_text('preset = "local-sgd"\nworkers = 3')
    assert (job_of("", file).machines, job_of("", file).workers) == (1, 3)


def test_a_stored_run_keeps_its_mode_and_its_settings(tmp_path):
    (file := tmp_path / "job.toml").write_text("keep = 3")
    of_workers = make_folder(jobs.job(workers=3, runs=str(tmp_path), command=["train.py"]))
    assert job_of("", file, resume=of_workers).workers == 3

    of_machines = make_folder(jobs.job(machines=2, every=8, runs=str(tmp_path), command=["train.py"]))
    modes.check(job_of("", resume=of_machines), of_machines)
    with pytest.raises(JobError, match="when = asp needs workers"):
        modes.check(job_of("--when asp", resume=of_machines), of_machines)


def test_a_program_gets_a_new_seed_unless_it_is_given_one_or_continues_a_run(tmp_path):
    job = job_of(f"--runs {tmp_path}")
    seeded = [_with_seed(job, continued=None) for _ in range(3)]
    assert len({each.seed for each in seeded}) > 1
    assert _with_seed(job_of("--seed 0"), continued=None).seed == 0
    assert _with_seed(job, continued=make_folder(seeded[0])).seed == seeded[0].seed


def test_a_stored_run_may_have_the_deleted_main_process_setting(tmp_path):
    job = jobs.job(machines=2, runs=str(tmp_path), command=["train.py"])
    stored = make_folder(job) / "job.toml"
    stored.write_text(f'main_process = "all"\n{stored.read_text()}')
    assert jobs.load(stored) == job
    with pytest.raises(JobError, match="unknown setting 'main_process'"):
        job_of("--main-process first")
