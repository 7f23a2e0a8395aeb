"""Throughput of two Keras workers against one plain Keras process, each on a core of its own."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

import paceline
from benchmarks.harness import Unavailable, row
from paceline.model.allocator import keep_freed_memory

BATCH, WARM_UP, STEPS = 128, 4, 24
MODELS = ("a CNN of 43,000 parameters", "a perceptron of 10 M parameters")
"""The perceptron shows the cost of copying weights, which the CNN's long steps hide."""


def step_s(name: str, core: int, worker: Any = None) -> float:
    """Return the mean time of a step within one epoch. Between epochs, TensorFlow idles for up to 2 s at random."""
    os.sched_setaffinity(0, {core})  # before the backend sizes its thread pools
    keep_freed_memory()  # as every worker does
    import keras

    from paceline.integrations.keras import PacelineCallback

    if "CNN" in name:
        layers = [keras.layers.Conv2D(48, 3, padding="same", activation="relu") for _ in range(3)]
        layers.append(keras.layers.GlobalAveragePooling2D())
    else:
        layers = [keras.layers.Flatten(), *(keras.layers.Dense(1850, "relu") for _ in range(3))]
    model = keras.Sequential([keras.Input((24, 24, 3)), *layers, keras.layers.Dense(10, "softmax")])
    model.compile(keras.optimizers.SGD(0.01, momentum=0.9), "sparse_categorical_crossentropy")
    rng, ends_s = np.random.default_rng(core), []
    rows = BATCH * (WARM_UP + STEPS)
    x, y = rng.random((rows, 24, 24, 3), "float32"), rng.integers(10, size=rows)
    clock = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: ends_s.append(time.perf_counter()))
    model.fit(x, y, BATCH, verbose=0, callbacks=[PacelineCallback(worker), clock] if worker else [clock])
    return (ends_s[-1] - ends_s[WARM_UP - 1]) / STEPS


def train(worker: Any) -> None:
    found = step_s(worker.args["model"], worker.args["cores"][worker.rank], worker)
    Path(worker.args["folder"], f"{worker.rank}.txt").write_text(str(found))


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """The throughput of two synchronous Keras workers against plain Keras on one core."""
    if len(cores := sorted(os.sched_getaffinity(0))) < 2:
        raise Unavailable("two workers need two cores")
    for name in MODELS:
        yield _compare(name, cores, 7 if long else 3)


def _compare(name: str, cores: list[int], repetitions: int) -> dict[str, Any]:
    one, two = [], []
    for _ in range(repetitions):
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            one.append(BATCH / pool.apply_async(step_s, (name, cores[0])).get(600))
        with tempfile.TemporaryDirectory() as folder:
            args = {"model": name, "cores": cores, "folder": folder}
            paceline.launch(train, workers=2, threads=1, args=args, runs=folder, progress=False)
            two.append(2 * BATCH / max(float(file.read_text()) for file in Path(folder).glob("*.txt")))
    return row(
        f"{name}, throughput of two workers / one plain process",
        (two, one),
        1.6,
        unit="examples/s",
        cases=("two workers", "plain Keras"),
        how=f"Keras on {os.environ.get('KERAS_BACKEND', 'the default backend')}, with one core "
        f"and {BATCH} images per step for each process; {STEPS} steps within one epoch; "
        f"a plain step takes {1000 * BATCH / max(one):.0f} ms",
        higher_is_better=True,
    )
