"""`paceline.compare()` and its single-worker baseline."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline import cli
from paceline.errors import DataError, JobError, ScriptError
from paceline.monitor.report import comparison
from paceline.monitor.report.comparison_verdict import LOCAL_LOSS, conclusion
from paceline.monitor.report.loss_curves import WINDOW
from paceline.run.compare.runner import baseline_job
from paceline.run.launcher.threads import launch_threads
from paceline.store.run import make_folder
from tests.scripts import trains
from tests.support.models import difference, mse, small_model


def test_comparisons_that_start_in_the_same_second_get_their_own_folders(tmp_path: Path) -> None:
    job = paceline.Job(runs=str(tmp_path))
    assert [make_folder(job, "compare-noon").name for _ in range(2)] == ["compare-noon", "compare-noon-2"]


def test_a_function_is_compared_over_policies_and_seeds(tmp_path: Path) -> None:
    found = paceline.compare(
        trains.fit, grid={"when": ["bsp", paceline.ASP()]}, seeds=2, workers=1, runs=str(tmp_path), progress=False
    )
    assert [(row.label, row.updates) for row in found.comparison.rows] == [("bsp", 24), ("asp", 24)]
    folders = [Path(folder) for row in found.comparison.rows for folder in row.folders]
    assert len(folders) == 4
    assert {paceline.Run(folder).job.seed for folder in folders} == {0, 1}
    assert found.picture.exists()
    assert found.exit_code == 0


@pytest.mark.parametrize(
    ("train", "grid", "said"),
    [("tests.scripts.trains:fit", {"every": [1, -1]}, "every=-1"), ("no.such:fit", {"every": [1, 2]}, "no module")],
)
def test_an_invalid_method_fails_before_any_run(
    tmp_path: Path, train: str, grid: dict[str, list[int]], said: str
) -> None:
    with pytest.raises((JobError, ScriptError), match=said):
        paceline.compare(train, grid=grid, runs=str(tmp_path), progress=False)
    assert not list(tmp_path.iterdir())


def test_the_baseline_flag_adds_one_plain_worker(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = "--baseline --every 4 --codec int8 --slow.1 2 --link tcp --link-bits-per-s 1e9 --json"
    with pytest.raises(SystemExit) as ended:
        cli.main(["compare", "tests.scripts.trains:fit", *flags.split(), "--runs", str(tmp_path)])
    assert not ended.value.code
    found = json.loads(capsys.readouterr().out)
    assert found["baseline"] == {"label": "one worker", "is_same_batch": True}
    _, alone = found["rows"]
    assert (alone["updates"], alone["examples"]) == (12, 96)
    assert alone["window"] < WINDOW
    job = paceline.Run(Path(alone["folders"][0])).job
    assert (job.workers, job.every, job.codec, job.slow, job.link_bits_per_s) == (1, 1, "none", {}, 0)


def fit(worker: Any) -> None:
    size = {"by rank": 3 + 6 * worker.rank, "by world": 12 // worker.world}.get(worker.args["batches"], 6)
    loader: Any = DataLoader(trains.dataset(), size, shuffle=True, generator=torch.Generator().manual_seed(1))
    loader = list(loader) if worker.args["batches"] == "list" else loader
    model = small_model()
    model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01), loader)
    for x, y in loader:
        with worker.accumulate():
            (loss := mse(model, x, y)).backward()
            worker.log(loss=loss)
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize(("batches", "accumulate"), [("by rank", 1), ("by world", 1), ("by world", 2), ("list", 2)])
def test_the_baseline_equals_synchronous_training(tmp_path: Path, batches: str, accumulate: int) -> None:
    run = launch_threads(fit, workers=2, accumulate=accumulate, args={"batches": batches}, runs=str(tmp_path))
    job, is_same_batch = baseline_job(run.job, run.folder)
    assert is_same_batch
    assert difference(launch_threads(fit, job, name="alone").weights(), run.weights()) < 1e-10


def test_batches_that_cannot_be_resized_are_reported(tmp_path: Path) -> None:
    run = launch_threads(fit, workers=2, args={"batches": "list"}, runs=str(tmp_path))
    job, is_same_batch = baseline_job(run.job, run.folder)
    assert (job.batch_size, is_same_batch) == (0, False)
    with pytest.raises(DataError, match="batch_size = 12"):
        launch_threads(fit, job, name="alone", batch_size=12)


@pytest.mark.parametrize("every", [1, 1000])
def test_a_local_loss_counts_only_once_it_is_exchanged(tmp_path: Path, every: int) -> None:
    run = paceline.launch(fit, workers=2, every=every, args={"batches": "by world"}, runs=str(tmp_path))
    found = comparison.compare({"run": [run.folder]}, target=1e9)
    (row,) = found.rows
    assert (row.to_target_s == pytest.approx(row.seconds, abs=6e-4)) == (every > 1)
    assert conclusion(found).endswith(LOCAL_LOSS) == (every > 1)
