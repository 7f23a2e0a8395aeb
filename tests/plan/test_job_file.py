"""The first choice of `plan --out` is a job that `train` accepts, with the planned devices and global batch."""

import json
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from paceline import job as jobs
from paceline.errors import JobError

SMALL, LARGE, LONG = "24,2048,16,2048,51200", "48,6144,48,2048,51200", "32,4096,32,32768,32000"


def first_choice(words: str, path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    assert cli.run(["plan", *words.split(), "--json", "--out", str(path)]) == 0
    return json.loads(capsys.readouterr().out)["plans"][0]


@pytest.mark.parametrize(
    "words",
    [
        f"{SMALL} --on v100",
        f"{SMALL} --on a100 --for quality --devices 16",
        f"{SMALL} --on a100 --pipeline 2 --tensor 2 --schedule gpipe --recompute full",
        f"{SMALL} --on a100 --pipeline 2 --schedule interleaved",
        f"{SMALL} --on a100 --shard 3 --precision fp32",
        "32,4096,32,2048,32000 --on a100 --devices 8 --pipeline 2 --shard 3",
        f"{LARGE} --on a100 --devices 64",
        f"{LARGE} --on a100 --devices 32 --for cost",
        f"{LARGE} --on a100:8,h100:8",
        f"{LONG} --on h100 --devices 64",
    ],
)
def test_train_accepts_the_first_choice(words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    plan = first_choice(f"{words} --batch 64", tmp_path / "job.toml", capsys)
    job = jobs.load(tmp_path / "job.toml")
    strategy, split = plan.get("strategy"), job.parallel
    assert plan["runs_in"] == "train"
    assert job.workers * split.ranks == plan.get("devices", 16)
    assert job.args["micro_batch"] * job.accumulate * job.workers * split.fsdp == plan.get("batch", 64)
    assert job.precision == ("fp16" if "v100" in words else "fp32" if "fp32" in words else "bf16")
    if strategy is not None:
        assert (split.tensor, split.pipeline) == (strategy["tensor"], strategy["pipeline"])
        assert job.args["micro_batch"] == strategy["micro_batch"] * max(1, split.micro_batches)
        assert strategy["chunks"] == 1 or len(split.cuts) + 1 == strategy["chunks"] * split.pipeline
        assert job.recompute == (strategy["recompute"] == "full")


@pytest.mark.parametrize("pinned", ["--context 2", "--pipeline 2 --schedule zero-bubble"])
def test_a_requested_feature_that_train_lacks(pinned: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert first_choice(f"{SMALL} --on a100 --batch 64 {pinned}", tmp_path / "job.toml", capsys)["runs_in"] != "train"
    with pytest.raises(JobError, match=r"context parallelism|zero-bubble"):
        jobs.load(tmp_path / "job.toml")
