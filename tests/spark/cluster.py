"""A real Spark cluster on loopback, with two executors of one core each."""

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pyspark
from pyspark.sql import SparkSession


@contextlib.contextmanager
def local_cluster(folder: Path, java_options: str = "") -> Iterator[SparkSession]:
    root = str(Path(__file__).resolve().parents[2])
    environment = {
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_LOCAL_HOSTNAME": "127.0.0.1",
        "SPARK_HOME": str(Path(pyspark.__file__).parent),
        "SPARK_SCALA_VERSION": "2.13",
        "SPARK_LOCAL_DIRS": str(folder),
        "PYSPARK_PYTHON": sys.executable,
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    }
    settings = {
        "spark.master": "local-cluster[2,1,1024]",
        "spark.driver.host": "127.0.0.1",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.master.rest.enabled": "false",
        "spark.sql.shuffle.partitions": "2",
        "spark.sql.warehouse.dir": str(folder / "warehouse"),
        "spark.locality.wait": "0",
        "spark.executorEnv.PYTHONPATH": root,
        "spark.driver.extraJavaOptions": java_options,
        "spark.executor.extraJavaOptions": java_options,
    }
    with mock.patch.dict(os.environ, environment), SparkSession.builder.config(map=settings).getOrCreate() as spark:
        wait_for_executors(spark)
        yield spark


def wait_for_executors(spark: SparkSession) -> None:
    deadline_s = time.monotonic() + 120
    while spark.sparkContext._jsc.sc().getExecutorMemoryStatus().size() < 3:  # The driver counts as one.
        assert time.monotonic() < deadline_s, "the executors did not start"
        time.sleep(0.1)
