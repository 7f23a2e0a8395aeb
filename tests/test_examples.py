"""Run shortened examples, and compare them with plain PyTorch in one process."""

import re
import runpy
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from examples import amp, bytes_lm, digits, far_apart, gan, identifiers, movies
from paceline.job import load
from tests.support.models import logged
from tests.support.said import warnings_in

FOLDER = Path(identifiers.__file__).parent


@pytest.fixture
def launch(capfd):
    """Launch a run that fails the test if it prints a warning, other than the `expected` one."""

    def run(*args, expected=None, **settings):
        finished = paceline.launch(*args, on_mismatch="stop", **settings)
        said = warnings_in("".join(capfd.readouterr()))
        assert not [line for line in said if expected is None or expected not in line]
        return finished

    return run


@pytest.mark.parametrize(
    ("example", "args", "metric", "low", "high", "tolerance"),
    [
        (movies, {"epochs": 2}, "rmse", 0.85, 0.95, 0.02),  # to guess the mean gives 1.06
        (identifiers, {"epochs": 1, "files": 150}, "right", 60.0, 90.0, 5.0),  # by chance it is 50%
    ],
)
def test_an_example_equals_one_process(
    example: Any,
    args: dict[str, Any],
    metric: str,
    low: float,
    high: float,
    tolerance: float,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    launch: Any,
) -> None:
    job = load(FOLDER / f"{example.__name__.rpartition('.')[2]}.toml")
    example.alone(example.DEFAULTS | job.args | args)
    printed = re.findall(r"epoch \d+: .*?([\d.]+)(?:%|$)", capfd.readouterr().out, re.MULTILINE)
    alone = float(printed[-1])
    assert low < alone < high
    run = launch(job, args=job.args | args, runs=tmp_path)
    found = logged(run.folder, metric)[-1] * (100 if metric == "right" else 1)
    assert found == pytest.approx(alone, abs=tolerance)


def test_mixed_precision_equals_one_process(tmp_path: Path, launch: Any) -> None:
    """The tolerance allows for float16 rounding two gradients of 32 images differently from one of 64."""
    job = load(FOLDER / "amp.toml")
    args = amp.DEFAULTS | {"epochs": 2}
    model = amp.alone(args, job.workers)
    run = launch(job, args=args, runs=tmp_path)
    assert run.metrics["updates"] == 2 * 23  # no step was left out
    found = run.weights()
    for name, value in model.state_dict().items():
        torch.testing.assert_close(found[name], value, rtol=0, atol=2**-9)
    assert logged(run.folder, "accuracy")[-1] > 0.9


def test_gan_equals_one_process(tmp_path: Path, launch: Any) -> None:
    job = load(FOLDER / "gan.toml")
    args = gan.DEFAULTS | {"epochs": 3}
    models = gan.alone(args, job.workers)
    run = launch(job, args=args, runs=tmp_path)
    assert run.metrics["updates"] == 2 * 3 * 32
    assert run.metrics["examples"] == 3 * gan.POINTS
    found = gan.mlp(gan.NOISE, 2), gan.mlp(2, 1)
    run.load_into(*found)
    for ours, alone in zip(found, models, strict=True):
        torch.testing.assert_close(ours.state_dict(), alone.state_dict(), rtol=0, atol=1e-3)
    assert logged(run.folder, "distance")[-1] < 0.15  # it begins at 0.6


@pytest.mark.parametrize(
    ("example", "args", "settings"),
    [(digits, {"epochs": 4}, {"when": "asp"}), (bytes_lm, {"megabytes": 0.2, "epochs": 1}, {"via": "allreduce"})],
)
def test_the_other_examples_raise_no_alarm(example: Any, args: Any, settings: Any, tmp_path: Path, launch: Any) -> None:
    job = load(Path(example.__file__).with_suffix(".toml"))
    assert launch(job, args=job.args | args, runs=tmp_path, **settings).metrics["updates"] > 8


def test_a_failed_worker_rejoins_during_local_steps(tmp_path: Path, launch: Any) -> None:
    settings = far_apart.METHODS["far apart"] | {"workers": 3, "on_failure": "restart", "threads": 1}
    args = {"away": str(tmp_path / "away")}
    run = launch(far_apart.train, expected="has left", args=args, runs=tmp_path, **settings)
    assert (tmp_path / "away").exists()
    losses = logged(run.folder, "loss")
    assert sum(losses[-10:]) < 0.8 * sum(losses[:10])


def test_the_deployment_example_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "onnx", None)
    with pytest.raises(SystemExit, match=re.escape("needs onnx. In paceline's clone, run: pip install '.[deploy]'")):
        runpy.run_path(str(FOLDER / "deploy.py"))
