"""The script of `python -m benchmarks recipes`, and examples/pooled.py, on a tiny Llama. Nothing timed is asserted."""

import json
from pathlib import Path

import pytest

import paceline
from benchmarks.pooled import recipes, tasks, workload
from examples import pooled


def losses(recipe: tasks.Recipe, folder: Path) -> list[float]:
    folder.mkdir()
    (folder / "allowed-steps").write_text(json.dumps({"steps": 1000, "from_s": 0}))
    workload.fit(recipe._replace(folder=str(folder)))
    reports = map(json.loads, (folder / f"machine-{recipe.part}.jsonl").read_text().splitlines())
    return [report["loss"] for report in reports if report["kind"] == "step"]


def tiny(job: str) -> tasks.Recipe:
    return recipes.JOBS[job].recipe._replace(model="tiny-llama", steps=2, passes=2, tokens=16)


def test_the_loop_and_both_trainers_take_the_same_steps(tmp_path: Path) -> None:
    loop = losses(tiny("loop"), tmp_path / "loop")
    assert len(loop) == 2
    assert losses(tiny("sft"), tmp_path / "sft") == pytest.approx(loop, rel=1e-6)
    sleeping = tiny("four_machines")._replace(model="sleeping-llama")
    assert losses(sleeping, tmp_path / "sleeping") == pytest.approx(loop, rel=1e-6)


def test_the_processes_of_the_hosts_limit_divide_the_passes(tmp_path: Path) -> None:
    recipe = tiny("loop")._replace(steps=1, passes=4, batch=2, min_tokens=4)
    (first,), (second,) = (losses(recipe._replace(parts=2, part=part), tmp_path / str(part)) for part in range(2))
    assert first != second
    assert losses(recipe, tmp_path / "whole") == pytest.approx([(first + second) / 2], rel=1e-6)


def test_the_resnet_is_resnet_50_and_trains_its_batch_norm(tmp_path: Path) -> None:
    (tmp_path / "allowed-steps").write_text(json.dumps({"steps": 1000, "from_s": 0}))
    model = workload.fit(recipes.JOBS["resnet"].recipe._replace(steps=2, batch=2, pixels=32, folder=str(tmp_path)))
    assert sum(each.numel() for each in model.parameters()) == 25_557_032
    assert [int(each) for name, each in model.named_buffers() if name.endswith("num_batches_tracked")] == [2] * 53


def test_the_example_equals_one_process(tmp_path: Path) -> None:
    model, report = tasks.save_tiny_llama(tmp_path / "model"), tmp_path / "report.json"
    args = {"steps": 2, "model": model, "report": str(report)}
    paceline.launch(pooled.train, machines=2, threads=1, args=args, runs=str(tmp_path))
    assert json.loads(report.read_text())["loss"] == pytest.approx(pooled.fine_tune(2, name=model)["loss"], rel=1e-5)
