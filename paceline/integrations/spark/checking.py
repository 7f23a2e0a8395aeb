"""Run `paceline check` on the driver, with a sample of a DataFrame as the partitions of its two workers."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import cloudpickle

from paceline.errors import DataError, JobError
from paceline.integrations.spark.driver import serialize, tensor_rows

if TYPE_CHECKING:
    from paceline.check.report import Report
    from paceline.job import Job

SAMPLE = "sample"


def check(
    train: Callable[[Any, Any], Any],
    dataframe: Any,
    job: Job | None = None,
    /,
    *,
    steps: int = 8,
    rows: int = 2000,
    **settings: Any,
) -> Report:
    """Compare a train function on two workers with one process, and with a resumed run. All of them run on the driver.

    Args:
        train: The train function, which receives a `Worker` and its `Partition`.
        dataframe: The data, as for `launch`.
        job: The job's settings.
        steps: The number of updates to compare.
        rows: How many of the first rows are collected. Each worker gets half of them.
        **settings: Fields of `Job` that override `job`.

    Returns:
        The findings. Print them, or read their `exit_code`.

    Raises:
        DataError: The DataFrame has fewer than two rows, or cannot be trained on.
        JobError: `rows` or `steps` is below 2.
    """
    if type(rows) is not int or rows < 2:
        raise JobError(f"rows = {rows!r}", "give 2 or more, so that each worker has a row")
    selected = tensor_rows(dataframe)

    from paceline import job as jobs
    from paceline.check import runner
    from paceline.integrations.spark.task import spill

    sample = selected.limit(rows).toArrow()
    if len(sample) < 2:
        raise DataError(f"the DataFrame has {len(sample)} rows for two workers", "check its source and filters")
    with tempfile.TemporaryDirectory(prefix="paceline-sample-") as folder:
        partitions = []
        for rank, half in enumerate([sample[: (len(sample) + 1) // 2], sample[(len(sample) + 1) // 2 :]]):
            with (path := Path(folder, str(rank))).open("wb") as file:
                partitions.append((str(path), spill(iter(half.to_batches()), file)))
        Path(folder, SAMPLE).write_bytes(cloudpickle.dumps((sys.path, serialize(train), partitions)))
        job = jobs.job(job or jobs.Job(), **settings)
        return runner.check(jobs.job(job, script=f"{__name__}:train_on_sample", argv=[folder]), steps)


def train_on_sample(worker: Any) -> None:
    """The train function that the check runs. Its one argument is the private folder of the sample."""
    from paceline.integrations.spark.partition import Partition

    search_path, function, partitions = cloudpickle.loads(Path(sys.argv[1], SAMPLE).read_bytes())
    sys.path += search_path  # The function may refer to modules that only the driver has found.
    path, spilled = partitions[worker.rank]
    partition = Partition(os.open(path, os.O_RDONLY), spilled["rows"], spilled["shapes"], worker.job.seed + worker.rank)
    cloudpickle.loads(function)(worker, partition)
