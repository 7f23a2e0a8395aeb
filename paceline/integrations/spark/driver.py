"""The driver's side of a Spark run: serve it, start one task for each worker, and wait for both."""

from __future__ import annotations

import functools
import os
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import cloudpickle

from paceline.config import combinations
from paceline.errors import DataError, JobError, ScriptError, WorkerLost, by_name

if TYPE_CHECKING:
    from paceline.job import Job
    from paceline.run.api.serve import Serving
    from paceline.store.run import Run

INSTALL = "pip install '.[spark]' in paceline's clone"

START_S = 900.0
"""The default start timeout. It includes computing the DataFrame."""

ENDING_S = 60.0
"""The time that tasks get to report after the run has ended."""

POLL_S = 0.05

_ONE_RUN = threading.Lock()
"""Concurrent runs could each take some of the slots, and wait for the rest."""


def launch(
    train: Callable[[Any, Any], Any],
    dataframe: Any,
    job: Job | None = None,
    /,
    *,
    progress: bool = True,
    resume: str | os.PathLike[str] = "",
    slots_s: float = 20.0,
    **settings: Any,
) -> Run:
    """Train with one Spark task for each worker. The servers and the run folder are on the driver.

    Args:
        train: The train function, which receives a `Worker` and its `Partition`.
        dataframe: Columns of numbers, booleans, arrays of them, or vectors. It is repartitioned unless it has one
            partition for each worker.
        job: The job's settings.
        progress: Show the live progress display.
        resume: A run folder to resume from its newest checkpoint. Its saved settings are the default `job`.
        slots_s: How long to wait for executors that are still starting.
        **settings: Fields of `Job` that override `job`, such as `workers=4, when="ssp:3"`.

    Returns:
        The finished run.

    Raises:
        DataError: The DataFrame is empty, or has nulls, rows of different shapes or an unsupported column.
        JobError: The cluster has too few slots, or a setting cannot work on Spark.
        WorkerLost: A task was lost, and no retry has trained its partition.
        PacelineError: Any error of `paceline.launch`.
    """
    rows = tensor_rows(dataframe)

    from pyspark.sql.functions import xxhash64

    from paceline.integrations.spark import schema, task
    from paceline.run.api.serve import serve

    context = schema.context_of(dataframe)
    resolved = _resolve(context, job, resume, settings)
    function = serialize(train)
    with _ONE_RUN:
        _wait_for_slots(context, resolved.workers, slots_s)
        if not rows.columns or rows.isEmpty():
            raise DataError("the DataFrame is empty", "check its source and filters")
        if rows.rdd.getNumPartitions() != resolved.workers:
            # A shuffle delivers rows in any order, and a retry must find them in its predecessor's.
            rows = rows.repartition(resolved.workers).sortWithinPartitions(xxhash64(*map(schema.quoted, rows.columns)))
        # Unlike a job's result, an accumulator delivers each task's outcome as soon as that task ends.
        outcomes = context.accumulator({}, task.Outcomes())
        listen = resolved.listen or f"{context.getConf().get('spark.driver.host')}:0"
        own: dict[str, Any] = {"listen": listen, "save_every": resolved.save_every}
        with serve(resolved, progress=progress, wait_s=resolved.start_s, resume=resume, **own) as served:
            tasks = rows.mapInArrow(functools.partial(task.run, served.invitation, function, outcomes), "rank int")
            return _run(served, tasks, outcomes)


def tensor_rows(dataframe: Any) -> Any:
    """Return the DataFrame with columns that a `Partition` can decode. Raises DataError, or JobError without Spark."""
    try:
        from paceline.integrations.spark import schema, task  # noqa: F401
    except ModuleNotFoundError as error:
        raise JobError(f"{error.name} is not installed", INSTALL) from error
    schema.context_of(dataframe)
    return dataframe.select([schema.tensor_column(dataframe, name).alias(name) for name in dataframe.columns])


def _resolve(context: Any, job: Job | None, resume: str | os.PathLike[str], settings: dict[str, Any]) -> Job:
    from paceline import job as jobs
    from paceline.federated.settings import Settings
    from paceline.store.run import Run

    if isinstance(job, Settings):
        combinations.require("Spark", jobs.Job(), "federation")
    saved = Run(resume).job if resume else None
    default = jobs.job(saved, listen="") if saved else jobs.job(start_s=START_S)
    job = jobs.job(job or default, **settings)
    if saved and saved.workers != job.workers:
        raise JobError(f"workers = {job.workers} changes the saved run's partitions", f"use workers={saved.workers}")
    combinations.require("Spark", job)
    if _is_on(context, "spark.speculation"):
        raise JobError("spark.speculation would start two workers for one partition", "set it to false")
    return job


def serialize(train: Any) -> bytes:
    """Pickle a train function. Raises ScriptError if it is none, or holds something of the driver."""
    if not callable(train):
        raise ScriptError(f"train is {train!r}", "pass a function train(worker, partition)")
    try:
        return cloudpickle.dumps(train)
    except Exception as error:
        fix = "do not refer to a SparkSession, DataFrame, lock or open file in it"
        raise ScriptError(f"the train function cannot be sent to executors: {error}", fix) from error


def _is_on(context: Any, key: str) -> bool:
    return context.getConf().get(key, "false").strip().lower() == "true"


def _wait_for_slots(context: Any, workers: int, wait_s: float) -> None:
    if _is_on(context, "spark.dynamicAllocation.enabled"):
        return  # Executors start only when tasks are pending.
    scala = context._jsc.sc()  # PySpark has no public count of slots.
    deadline_s = time.monotonic() + wait_s
    while (slots := scala.maxNumConcurrentTasks(scala.resourceProfileManager().defaultResourceProfile())) < workers:
        if context.master.partition("[")[0] == "local" or not time.monotonic() < deadline_s:
            fix = "use fewer workers, add executors, or raise slots_s if they are still starting"
            raise JobError(f"workers = {workers}, but Spark has {slots} task slots", fix)
        time.sleep(POLL_S)


def _run(served: Serving, tasks: Any, outcomes: Any) -> Run:
    """Run the Spark job beside the served run, and end both if one fails."""
    from pyspark import inheritable_thread_target

    context = tasks.sparkSession.sparkContext
    tag = f"paceline-{uuid.uuid4().hex}"

    @inheritable_thread_target(tasks.sparkSession)
    def collect() -> None:
        context.addJobTag(tag)
        tasks.collect()

    pool = ThreadPoolExecutor(2, "paceline-spark")
    run = pool.submit(served.wait)
    spark_job = pool.submit(collect)
    try:
        return _wait(run, spark_job, outcomes)
    finally:
        pool.shutdown(wait=False)
        deadline_s = time.monotonic() + ENDING_S
        while not spark_job.done() and time.monotonic() < deadline_s:  # The job may not have been submitted yet.
            context.cancelJobsWithTag(tag)
            time.sleep(POLL_S)


def _wait(run: Future[Run], spark_job: Future[None], outcomes: Any) -> Run:
    """Return the run once every task has reported success. Raise the first error."""
    deadline_s = float("inf")
    while time.monotonic() < deadline_s:
        reported = outcomes.value
        if run.done():
            workers = run.result().job.workers
            if spark_job.done() and reported == dict.fromkeys(range(workers)):
                return run.result()
            deadline_s = min(deadline_s, time.monotonic() + ENDING_S)
        for kind, what, fix in filter(None, reported.values()):
            raise by_name(kind)(what, fix)
        if spark_job.done() and (error := spark_job.exception()) is not None:
            what = f"the Spark job failed before all partitions were trained: {str(error).strip()[:1000]}"
            raise WorkerLost(what, "see the executors' logs; spark.task.maxFailures limits retries") from error
        time.sleep(POLL_S)
    raise WorkerLost(f"the run ended, but only partitions {sorted(reported)} were completed", "see the executors' logs")
