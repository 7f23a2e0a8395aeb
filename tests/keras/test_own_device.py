"""A worker's Keras model is on its own device. CPU devices stand in for GPUs, in a process of their own."""

import os
import subprocess
import sys

import keras
import pytest

ON_JAX = """
import keras, jax
from paceline.train.device import assign_device
assign_device(3)
import paceline.integrations.keras
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(keras.ops.ones((4, 1)), keras.ops.ones((4, 1)), verbose=0)
assert model.weights[0].value.devices() == {jax.devices()[1]}
"""

ON_TENSORFLOW = """
import tensorflow as tf
from tensorflow.python.eager import context
tf.config.list_physical_devices()
gpus = [tf.config.PhysicalDevice(f"/physical_device:GPU:{index}", "GPU") for index in range(2)]
context.context()._physical_devices += gpus
context.context()._visible_device_list += gpus
import paceline.integrations.keras
from paceline.train.device import assign_device
assign_device(3)
assert tf.config.get_visible_devices("GPU") == [gpus[1]]
"""


def test_the_fourth_worker_of_a_host_gets_the_second_of_two_devices():
    if not (script := {"jax": ON_JAX, "tensorflow": ON_TENSORFLOW}.get(keras.backend.backend())):
        pytest.skip("Keras on PyTorch follows the current device")
    variables = os.environ | {"XLA_FLAGS": "--xla_force_host_platform_device_count=2"}
    done = subprocess.run([sys.executable, "-c", script], env=variables, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
