"""Compare training on a local Spark cluster with MLlib and TorchDistributor, and measure its memory."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import sys
import tempfile
import time
import timeit
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn

import paceline
from benchmarks.harness import interleave, row

FEATURES, BATCH, WARM_UP_S = 32, 256, 1.0

Rows = Iterator[dict[str, Any]]


def run(long: bool = False, rows: int = 400_000, seconds: float = 4.0) -> Rows:
    """Spark: the Estimator against MLlib, throughput against TorchDistributor, and memory with ten times the rows."""
    from tests.spark.cluster import local_cluster

    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), local_cluster(Path(folder)) as spark:
        yield from _memory(spark, Path(folder), 5 * rows)  # The larger partitions exceed the heap.
        yield from _logistic_regression(spark)
        yield from _throughput(spark, Path(folder), rows, seconds, 7 if long else 3)


def _frame(spark: Any, rows: int) -> Any:
    features = ", ".join(f"float(rand({index}))" for index in range(FEATURES))
    return spark.range(0, rows, 1, 2).selectExpr(f"array({features}) x", "id % 10 y")


def _results(folder: Path) -> list[Any]:
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


def _status(pid: int, key: str) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"\n{key}:")[2].split()[0])


def _one_epoch(folder: Path, worker: Any, partition: Any) -> None:
    model = nn.Linear(FEATURES, 10)
    optimizer, loader = torch.optim.SGD(model.parameters()), partition.loader(4096, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader, shard=False)
    for x, y in loader:
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    pids = os.getpid(), os.getppid(), _status(_status(os.getppid(), "PPid"), "PPid")
    (folder / f"{worker.rank}.json").write_text(json.dumps([_status(pid, "VmHWM") for pid in pids]))


def _memory(spark: Any, folder: Path, rows: int) -> Rows:
    peaks = []
    Path("/proc/self/clear_refs").write_text("5")  # Forget the peak of earlier benchmarks.
    for count in (rows, 10 * rows):
        paceline.spark.launch(functools.partial(_one_epoch, folder), _frame(spark, count), progress=False)
        driver = [_status(pid, "VmHWM") for pid in (os.getpid(), spark.sparkContext._gateway.proc.pid)]
        peaks.append([*driver, *map(max, *_results(folder))])
    for name, few, many in zip(("driver", "driver's JVM", "worker", "task", "executor's JVM"), *peaks, strict=True):
        yield row(
            f"spark: memory of the {name} with ten times the rows",
            ([many / 1024], [few / 1024]),
            1.1,
            "MiB",
            cases=(f"{10 * rows:,} rows", f"{rows:,} rows"),
            how=f"peak resident memory after one shuffled epoch over rows of {FEATURES} floats",
            higher_is_better=False,
        )


def _logistic_regression(spark: Any) -> Rows:
    from pyspark.ml.classification import LogisticRegression
    from pyspark.ml.linalg import Vectors
    from sklearn.datasets import load_breast_cancer

    x, y = load_breast_cancer(return_X_y=True)
    rows = zip(map(Vectors.dense, (x - x.mean(0)) / x.std(0)), y.tolist(), strict=True)
    data = spark.createDataFrame(list(rows), ["features", "label"]).cache()
    data.count()
    estimator = paceline.spark.TorchEstimator(model=nn.Linear, modelArgs={"in_features": 30, "out_features": 1})
    estimator.setParams(optimizer=torch.optim.SGD, optimizerArgs={"momentum": 0.9}, stepSize=0.5, batchSize=len(x))
    began_s = time.monotonic()
    ours = estimator.setParams(maxIter=300, regParam=0.01).fit(data).module()
    between_s = time.monotonic()
    theirs = LogisticRegression(regParam=0.01, standardization=False, tol=1e-10).fit(data)
    times = [between_s - began_s], [time.monotonic() - between_s]
    errors = torch.cat([ours.weight[0], ours.bias]) - torch.tensor([*theirs.coefficients, theirs.intercept])
    error = float(f"{errors.abs().max().item():.2g}")
    how = "logistic regression on scikit-learn's breast cancer data; 300 full-batch momentum steps against L-BFGS"
    name = "spark: largest difference from MLlib's coefficients"
    yield {"name": name, "ratio": error, "target": 1e-3, "passed": error <= 1e-3, "higher_is_better": False, "how": how}
    yield row("spark: time of fit", times, None, cases=("paceline", "MLlib"), how=how, higher_is_better=False)


def _model(slowdown: float) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a model whose forward and backward pass take `slowdown` times as long as they need."""
    torch.set_num_threads(1)
    model = nn.Sequential(nn.Linear(FEATURES, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 10))
    if slowdown > 1:
        pass_s = min(timeit.repeat(lambda: model(torch.rand(BATCH, FEATURES)).sum().backward(), number=1, repeat=10))
        model.register_forward_pre_hook(lambda *_: time.sleep((slowdown - 1) * pass_s))
        model.zero_grad()
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def _batches() -> list[tuple[torch.Tensor, torch.Tensor]]:
    return [(torch.rand(BATCH, FEATURES), torch.arange(BATCH) % 10) for _ in range(100)]


def _steps(model: Any, optimizer: Any, loader: Any, seconds: float, result: Path) -> Iterator[bool]:
    """Train, and yield after each step whether the time is up and the examples per second are written."""
    began_s, examples = time.monotonic() + WARM_UP_S, 0
    for x, y in itertools.chain.from_iterable(itertools.repeat(loader)):
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        elapsed_s = time.monotonic() - began_s
        examples += len(x) * (0 <= elapsed_s <= seconds)
        if elapsed_s > seconds:
            result.write_text(str(examples / seconds))
        yield elapsed_s > seconds


def _ours(folder: Path, seconds: float, slowdown: float, worker: Any, partition: Any) -> None:
    prepared = worker.prepare(*_model(slowdown if worker.rank else 1), partition.loader(BATCH), shard=False)
    any(_steps(*prepared, seconds, folder / f"{worker.rank}.json"))


def _ddp(folder: Path, seconds: float, slowdown: float) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    model, optimizer = _model(slowdown if rank else 1)
    loader = _batches()
    steps = _steps(nn.parallel.DistributedDataParallel(model), optimizer, loader, seconds, folder / f"{rank}.json")
    for is_over in itertools.islice(steps, 0, None, 10):
        distributed.all_reduce(votes := torch.tensor(int(is_over)))
        if votes == 2:
            break
    distributed.destroy_process_group()


def _throughput(spark: Any, folder: Path, rows: int, seconds: float, repetitions: int) -> Rows:
    from pyspark.ml.torch.distributor import TorchDistributor

    def ours(slowdown: float, **settings: str) -> float:
        train = functools.partial(_ours, folder, seconds, slowdown)
        paceline.spark.launch(train, _frame(spark, rows), link="tcp", progress=False, **settings)
        return sum(_results(folder))

    def ddp(slowdown: float) -> float:
        with contextlib.redirect_stdout(sys.stderr):  # It prints the workers' logs.
            TorchDistributor(2, local_mode=False, use_gpu=False).run(_ddp, folder, seconds, slowdown)
        return sum(_results(folder))

    def alone() -> float:
        any(_steps(*_model(1), _batches(), seconds, folder / "alone.json"))
        return float((folder / "alone.json").read_text())

    cases = {
        "all-reduce": functools.partial(ours, 1, via="allreduce"),
        "TorchDistributor": functools.partial(ddp, 1),
        "a server (the default)": functools.partial(ours, 1),
        "one plain process": alone,
        "asp, one executor 4 x slower": functools.partial(ours, 4, when="asp"),
        "TorchDistributor, likewise": functools.partial(ddp, 4),
    }
    seen = interleave(cases, repetitions)
    for first, second, target in [
        ("all-reduce", "TorchDistributor", 1.0),
        ("a server (the default)", "TorchDistributor", 1.0),
        ("all-reduce", "one plain process", None),
        ("asp, one executor 4 x slower", "TorchDistributor, likewise", 1.5),
    ]:
        yield row(
            f"spark: throughput, {first} / {second}",
            (seen[first], seen[second]),
            target,
            "examples/s",
            cases=(first, second),
            how=f"{seconds:g} s of a 1.1M-parameter perceptron with batches of {BATCH}, one thread per process, over "
            f"TCP; paceline reads a DataFrame of {rows:,} rows, and the others read tensors in memory",
            higher_is_better=True,
        )
