"""One Spark task: spill its partition to disk, and run a worker on it.

The worker is a child process, because Spark reuses this one, and seeds, patches and threads must not outlive a run.
"""

import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from typing import IO, Any

import msgspec
import pyarrow as pa
from pyspark import AccumulatorParam, TaskContext

from paceline.errors import DataError, WorkerLost
from paceline.integrations.spark import columns
from paceline.launching.processes.interpreter import hash_seed_variables
from paceline.supervisor.child import PIPE, Subprocess


class Outcomes(AccumulatorParam):
    """Maps the rank of each ended task to None, or to its error's class name, problem and fix."""

    def zero(self, value: dict[int, Any]) -> dict[int, Any]:
        return {}

    def addInPlace(self, first: dict[int, Any], second: dict[int, Any]) -> dict[int, Any]:
        return first | second


def run(invitation: str, function: bytes, outcomes: Any, batches: Iterator[Any]) -> Iterator[Any]:
    """Train on `batches`. Errors that a retry would repeat are reported, and others are raised for Spark to retry."""
    rank = TaskContext.get().partitionId()
    folder = os.environ.get("SPARK_LOCAL_DIRS", "").split(",")[0] or None
    with tempfile.TemporaryFile(dir=folder) as file:  # It has no name, so a killed task leaves nothing behind.
        outcome: Any = "restart"
        try:
            order = {"invitation": invitation, "function": function, "rank": rank, "spilled": spill(batches, file)}
        except DataError as error:
            outcome = ["DataError", error.what, error.fix]
            for _ in batches:  # Spark fails a task that leaves input unread.
                pass
        while outcome == "restart":
            outcome = _run_worker(order, file)
    outcomes.add({rank: outcome})
    yield from ()


def spill(batches: Iterator[Any], file: IO[bytes]) -> dict[str, Any]:
    """Validate batches and write them as an Arrow file of small blocks. Return the arguments of `Partition`."""
    rows = 0
    shapes: dict[str, tuple[int, ...]] = {}
    with contextlib.ExitStack() as stack:
        for batch in filter(len, batches):
            for name in batch.schema.names:
                shape = columns.row_shape(batch[name], name)
                if shapes.setdefault(name, shape) != shape:
                    what = f"column {name!r} has rows of shapes {shapes[name]} and {shape}"
                    raise DataError(what, columns.SAME_SHAPE)
            if not rows:
                writer = stack.enter_context(pa.ipc.new_file(file, batch.schema))
            writer.write_table(pa.Table.from_batches([batch]), columns.block_rows(shapes.values()))
            rows += len(batch)
    file.flush()
    return {"descriptor": file.fileno(), "rows": rows, "shapes": shapes}


def _run_worker(order: dict[str, Any], file: IO[bytes]) -> Any:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)} | hash_seed_variables()
    if gpus := TaskContext.get().resources().get("gpu"):
        visible = environment.get("CUDA_VISIBLE_DEVICES", "").split(",")
        if len(visible) != len(gpus.addresses) or not visible[0]:  # Otherwise the cluster has isolated them.
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus.addresses)
    with tempfile.TemporaryFile() as message, tempfile.TemporaryFile() as report:
        message.write(msgspec.msgpack.encode(order))
        message.flush()
        child = Subprocess(
            [sys.executable, "-m", f"{__package__}.worker_process", str(message.fileno()), str(report.fileno())],
            environment,
            files=[file.fileno(), message.fileno(), report.fileno()],
            stdin=PIPE,  # The worker exits when this closes.
            stdout=2,
            has_own_session=False,
        )
        try:
            code = child.wait_forever()  # The run's timeouts apply: the driver cancels this task when the run fails.
        finally:
            child.close_input()
        report.seek(0)
        if not (text := report.read()):
            raise WorkerLost(f"worker {order['rank']} exited with code {code}", "see the executor's stderr")
    return json.loads(text)
