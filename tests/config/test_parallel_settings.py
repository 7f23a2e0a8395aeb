"""The settings of split models as keywords, flags and job-file keys, and what rejects them."""

import pytest
import torch

import paceline
from paceline import cli
from paceline import job as jobs
from paceline.cli.entry_point import settings_as_sets
from paceline.cli.training import job_from_arguments
from paceline.config.parallel import Parallel
from paceline.errors import JobError
from paceline.launching.cluster.launcher_environment import RankInfo
from paceline.run.launcher.external_launcher import fit_job
from paceline.run.launcher.joined_ranks import with_own_split
from paceline.simulate import simulate
from paceline.split.ranks.group import check_devices


def from_flags(flags, target="a.py:train"):
    return job_from_arguments(target, settings_as_sets(["train", *flags.split()])[2::2])


def test_all_spellings_agree(tmp_path):
    expected = Parallel(pipeline=2, micro_batches=8, schedule="1f1b", blocks=("a", "b.c"))
    file = tmp_path / "job.toml"
    file.write_text(jobs.to_toml(jobs.job(parallel=expected)))
    for job in (
        jobs.load(file),
        jobs.job(parallel=str(expected)),
        jobs.job(parallel={"Pipeline": 2, "microbatches": "8"}, schedule="1F1B", blocks=["a", "b.c"]),
        from_flags("--pipeline 2 --parallel.micro-batches 8 --schedule=1f1b --blocks a,b.c"),
    ):
        assert job.parallel == expected


@pytest.mark.parametrize("text", ["fsdp = 2", "[parallel]\nfsdp = 2", 'parallel = "fsdp=2"'])
def test_flags_override_a_job_file(tmp_path, text):
    (file := tmp_path / "job.toml").write_text(text)
    assert from_flags("--pipeline 3", str(file)).parallel == Parallel(fsdp=2, pipeline=3)
    assert from_flags("--parallel.fsdp 4", str(file)).parallel == Parallel(fsdp=4)
    assert from_flags("--parallel pipeline=3", str(file)).parallel == Parallel(pipeline=3)
    assert from_flags("--parallel none", str(file)).parallel == Parallel()


def test_precision_and_recompute():
    assert [jobs.job(precision=value).precision for value in (torch.bfloat16, "Half", None)] == ["bf16", "fp16", "fp32"]
    flags = ("--recompute", "--recompute --fsdp 2", "--recompute 3", "--recompute off", "--no-recompute")
    assert [from_flags(each).recompute for each in flags] == [1, 1, 3, 0, 0]
    assert from_flags("-- --recompute").argv == ["--recompute"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"parallel": 2}, "give a table"),
        ({"parallel": {"pipline": 2}}, "did you mean 'pipeline'"),
        ({"pipline": 2}, "did you mean 'pipeline'"),
        ({"parallel": "Pipeline=2,pipeline=3"}, "give it once"),
        ({"fsdp": 0}, "parallel.fsdp = 0"),
        ({"fsdp": True}, "whole number"),
        ({"tensor": 1.5}, "whole number"),
        ({"fsdp": 10**6}, "at most"),
        ({"pipeline": 2, "micro_batches": -1}, "micro_batches = -1"),
        ({"pipeline": 2, "schedule": "zero-bubble"}, "gpipe"),
        ({"precision": "fp8"}, "bf16"),
        ({"recompute": -1}, "recompute = -1"),
        ({"fsdp": 2, "via": "gossip"}, "gossip.* split model"),
        ({"fsdp": 2, "via": "shared"}, "shared.* split model"),
        ({"machines": 2, "workers": 2, "preset": "auto"}, "auto.* machines"),
    ],
)
def test_invalid_settings(settings, message):
    with pytest.raises(JobError, match=message):
        jobs.job(**settings)


def test_commands_without_support(capsys):
    job = jobs.job(fsdp=2)
    with pytest.raises(JobError, match="debug = True does not support"):
        paceline.launch(lambda worker: None, job, debug=True)
    with pytest.raises(JobError, match="simulation does not support"):
        simulate(job, 8, 1)
    assert cli.run(["compare", "--baseline", "a.py:train", "--fsdp", "2"]) == 2
    assert "has fsdp = 2" in capsys.readouterr().err


def test_a_launchers_processes_form_whole_workers():
    job = jobs.job(fsdp=2, pipeline=2)
    assert fit_job(job, RankInfo("srun", 0, 12, 0, 4, "node1")).workers == 3
    with pytest.raises(JobError, match="multiple of 4, such as 8"):
        fit_job(job, RankInfo("srun", 0, 6, 0, 6, "node1"))


def test_the_split_of_a_joining_worker():
    assert with_own_split(jobs.job(fsdp=2), {"parallel": "pipeline=3"}).parallel == Parallel(pipeline=3)
    with pytest.raises(JobError, match="set tensor = 1"):
        with_own_split(jobs.job(), {"tensor": 2})
    with pytest.raises(JobError, match="same split on all workers"):
        with_own_split(jobs.job(via="allreduce"), {"fsdp": 2})


def test_ranks_cannot_share_a_gpu():
    check_devices(["", ""])
    check_devices(["a", "b"])
    for gpus in (["a", "a"], ["a", ""]):
        with pytest.raises(JobError, match="one GPU each, but have 1"):
            check_devices(gpus)
