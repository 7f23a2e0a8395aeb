"""Each library on two workers, compared with the plain library in one process."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from tests.integrations import scripts
from tests.support.models import HANGS_S, difference
from tests.support.processes import free_port

# A global batch has 6 examples, and a step has 2 of them. With 25 examples the last step has nothing for worker 1. With
# 20 its last micro-batch is missing, with 23 that is smaller than worker 0's, and with 29 the last window is short too.
EXACT = [
    ("trainer", "servers", {"examples": 25}),
    ("trainer", "allreduce", {"examples": 20, "max_steps": 5}),
    ("trainer", "servers", {"examples": 20, "max_steps": 5, "stream": True}),
    ("trainer", "servers", {"examples": 29, "num_train_epochs": 9, "load_best_model_at_end": True}),
    ("trainer", "allreduce", {"examples": 25, "num_train_epochs": 9, "load_best_model_at_end": True}),
    ("trainer", "servers", {"examples": 20, "kind": "sft", "bf16": False, "max_grad_norm": 0.001}),
    ("trainer", "servers", {"examples": 20, "kind": "seq2seq", "predict_with_generate": True, "optim": "adafactor"}),
    ("trainer", "servers", {"examples": 25, "optim": "schedule_free_adamw", "lr_scheduler_type": "constant"}),
    ("trainer", "servers", {"examples": 29, "dataloader_drop_last": True, "optim": "sgd"}),
    ("trainer", "servers", {"examples": 20, "label_smoothing_factor": 0.1, "dataloader_num_workers": 1}),
    ("accelerate_by_hand", "servers", {"examples": 25}),
    ("manual", "allreduce", {"examples": 25, "accumulates": True}),
    ("manual", "servers", {"examples": 25}),
    ("accelerate", "servers", {"examples": 20}),
    ("accelerate", "allreduce", {"examples": 25, "stream": True}),
    ("accelerate", "servers", {"examples": 23, "accumulation": 1, "split": True}),
    ("lightning", "servers", {"examples": 25}),
    ("lightning", "allreduce", {"examples": 20, "stream": True, "max_steps": 5}),
    ("lightning", "servers", {"examples": 23, "scaler": True}),
]

BY_STEPS = {"eval_strategy": "steps", "eval_steps": 5, "save_strategy": "steps", "save_steps": 5}
LOCAL = [
    ("trainer", {"every": 4}, BY_STEPS | {"load_best_model_at_end": True, "num_train_epochs": 9}),
    ("trainer", {"every": "auto", "via": "allreduce"}, {"max_steps": 11}),
    ("trainer", {"preset": "auto", "link": "tcp", "link_bits_per_s": 2e5}, BY_STEPS),
    ("accelerate", {"preset": "auto", "link": "tcp", "link_bits_per_s": 2e5}, {}),
    ("accelerate", {"every": "auto"}, {}),
    ("lightning", {"every": "auto"}, {"val_check_interval": 5}),
    ("lightning", {"preset": "auto", "link": "tcp", "link_bits_per_s": 2e5}, {}),
]

BEST = {"num_train_epochs": 9, "load_best_model_at_end": True}
SPLITS = [{"fsdp": 2}, {"pipeline": 2}, {"tensor": 2}, {"machines": 2, "pipeline": 2}]
SPLIT = [
    *[("trainer", split, BEST) for split in SPLITS],
    *[("lightning", split, {}) for split in SPLITS],
    *[("accelerate", split, {}) for split in SPLITS],
    *[("trainer", split, BEST | {"kind": "sft", "bf16": False}) for split in SPLITS],
    ("trainer", {"workers": 2, "pipeline": 2, "via": "allreduce"}, {}),
]


def job(folder: Path, script: str, options: dict[str, Any]) -> dict[str, Any]:
    return {"runs": str(folder), "name": "run", "args": {"script": script, "folder": str(folder), **options}}


def files(folder: Path) -> list[Path]:
    return sorted(path.relative_to(folder) for path in folder.rglob("*") if path.is_file())


def assert_equals_one_process(folder: Path, script: str, options: dict[str, Any], workers: int = 2) -> None:
    model, expected = scripts.SCRIPTS[script](None, folder / "alone", **options)
    assert difference(paceline.Run(folder / "run").weights(), model.state_dict()) < 1e-5
    for rank in range(workers):
        weights, logs = torch.load(folder / f"result-{rank}.pt")
        assert difference(weights, model.state_dict()) < 1e-5
        for name, value in logs.items():
            assert value == pytest.approx(expected[name], rel=1e-4), name
    assert [each for each in files(folder / "out-0") if each.suffix != ".paceline"] == files(folder / "alone")
    assert not files(folder / "out-1")


@pytest.mark.parametrize(("script", "via", "options"), EXACT)
def test_two_workers_equal_one_process(script: str, via: str, options: dict[str, Any], tmp_path: Path) -> None:
    paceline.launch(scripts.train, workers=2, via=via, **job(tmp_path, script, options))
    assert_equals_one_process(tmp_path, script, options)


@pytest.mark.parametrize(("script", "split", "options"), SPLIT, ids=str)
def test_a_split_model_equals_one_process(script: str, split: Any, options: Any, tmp_path: Path) -> None:
    options, settings = {"examples": 25, **options}, {"workers": 1, **split}
    paceline.launch(scripts.train, **settings, **job(tmp_path, script, options))
    assert_equals_one_process(tmp_path, script, options, settings["workers"])


@pytest.mark.parametrize(("script", "settings", "options"), LOCAL)
def test_local_steps_evaluate_and_save_one_model(script: str, settings: Any, options: Any, tmp_path: Path) -> None:
    run = paceline.launch(scripts.train, workers=2, **settings, **job(tmp_path, script, {"examples": 73, **options}))
    (first, first_logs), (second, second_logs) = (torch.load(tmp_path / f"result-{rank}.pt") for rank in range(2))
    assert difference(first, second) == difference(first, run.weights()) == 0
    assert first_logs["eval_loss"] == second_logs["eval_loss"]
    trained, batch = scripts.gpt(), torch.utils.data.default_collate(scripts.rows(73))
    trained.load_state_dict({name.removeprefix("gpt."): value for name, value in first.items()})
    assert trained(**batch).loss < scripts.gpt()(**batch).loss - 0.01


@pytest.mark.parametrize("every", [1, 4])
def test_one_worker_stops_all(every: int, tmp_path: Path) -> None:
    paceline.launch(scripts.train, workers=2, every=every, **job(tmp_path, "trainer", {"examples": 73, "kind": "stop"}))
    assert {torch.load(tmp_path / f"result-{rank}.pt")[1]["step"][-1] for rank in range(2)} == {max(3, every)}


def test_a_missing_worker_is_reported(tmp_path: Path) -> None:
    run = paceline.launch(scripts.train, workers=2, **job(tmp_path, "trainer", {"examples": 73, "kind": "leave"}))
    assert "worker 1 has left the run" in (run.folder / "log" / "worker-0.log").read_text()


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_merging_the_adapter_after_training(via: str, tmp_path: Path) -> None:
    options = {"examples": 20, "kind": "merge", "bf16": False}
    run = paceline.launch(scripts.train, workers=2, via=via, **job(tmp_path, "trainer", options))
    merged, _ = scripts.trainer_script(None, tmp_path / "alone", **options)
    weights = {name.removeprefix("base_model.model."): value for name, value in run.weights().items()}
    assert difference(weights, merged.state_dict()) < 1e-5


@pytest.mark.parametrize("script", ["trainer", "accelerate", "lightning"])
def test_baseline_uses_the_global_batch(script: str, tmp_path: Path) -> None:
    run = paceline.launch(scripts.train, workers=1, batch_size=6, **job(tmp_path, script, {"examples": 23}))
    model, _ = scripts.SCRIPTS[script](None, tmp_path / "alone", 23)
    assert difference(run.weights(), model.state_dict()) < 1e-5


@pytest.mark.parametrize("script", ["trainer", "accelerate", "lightning"])
def test_torchrun_starts_no_ddp(script: str, tmp_path: Path) -> None:
    options = {"examples": 23}
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--master-port", free_port()]
    command = [*torchrun, "--nproc-per-node=2", scripts.__file__, json.dumps(job(tmp_path, script, options))]
    subprocess.run(command, check=True, timeout=2 * HANGS_S)
    assert_equals_one_process(tmp_path, script, options)
