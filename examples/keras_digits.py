"""Train a Keras classifier on two workers: `KERAS_BACKEND=torch python examples/keras_digits.py`."""

import keras
from sklearn.datasets import load_digits

import paceline
from paceline.integrations.keras import PacelineCallback, load_weights, shard


def load():
    x, y = load_digits(return_X_y=True)
    x = (x / 16).astype("float32")
    return (x[:1500], y[:1500]), (x[1500:], y[1500:])


def build():
    model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(64, "relu"), keras.layers.Dense(10, "softmax")])
    model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def train(worker):
    training, validation = load()
    early = keras.callbacks.EarlyStopping(patience=2, restore_best_weights=True)
    callbacks = [PacelineCallback(worker, keep=[early]), early]
    build().fit(*shard(worker, training), epochs=8, validation_data=validation, callbacks=callbacks, verbose=0)


if __name__ == "__main__":
    run = paceline.launch(train, workers=2)
    model = build()
    load_weights(model, run)
    print(f"accuracy {model.evaluate(*load()[1], verbose=0)[1]:.0%}")
