"""A small regression problem. Keras is imported late, so that each worker can choose its backend."""

import os
import signal
from pathlib import Path

import numpy as np

X = np.random.default_rng(0).normal(size=(200, 4)).astype("float32")
Y = np.sin(X.sum(1, keepdims=True))


def build(optimizer=None, middle=(), **options):
    import keras

    first, last = keras.layers.Dense(5, "tanh"), keras.layers.Dense(1)
    model = keras.Sequential([keras.Input((4,)), first, *middle, last])
    rng = np.random.default_rng(1)
    for each in first.weights + last.weights:
        each.assign(rng.normal(0, 0.3, each.shape).astype("float32"))
    model.compile(optimizer or keras.optimizers.SGD(0.02, momentum=0.9), "mse", **options)
    return model


def train_killed(worker):
    os.environ["KERAS_BACKEND"] = "torch"
    import keras

    from paceline.integrations.keras import PacelineCallback

    def die_once(batch, logs):
        if int(model.optimizer.iterations.numpy()) == 13 and not (mark := Path(worker.args["mark"])).exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    model = build()
    callbacks = [PacelineCallback(worker), keras.callbacks.LambdaCallback(on_train_batch_begin=die_once)]
    model.fit(X, Y, 20, epochs=3, shuffle=False, verbose=0, callbacks=callbacks)


def train_in_order(worker):
    from paceline.integrations.keras import PacelineCallback, shard

    callbacks = [PacelineCallback(worker)]
    build().fit(*shard(worker, (X, Y)), 20, epochs=3, shuffle=False, verbose=0, callbacks=callbacks)


def train_mixed(worker):
    backend = os.environ["KERAS_BACKEND"] = ("tensorflow", "jax", "torch")[worker.rank]
    import keras

    from paceline.integrations.keras import PacelineCallback, shard

    assert keras.backend.backend() == backend
    for _ in range(worker.rank):
        build()  # This changes the layers' names.
    model = build(jit_compile=backend != "torch")
    model.fit(*shard(worker, (X, Y)), 7, epochs=15, shuffle=False, verbose=0, callbacks=[PacelineCallback(worker)])
