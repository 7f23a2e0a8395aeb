"""Keep TensorFlow and JAX on the worker's own GPU. Keras on PyTorch follows the current device."""

import importlib
import os

import keras

from paceline.utils.log import notice

TOO_LATE = (
    "TensorFlow has started before this process became a worker, so it uses the host's first GPU. Import "
    "paceline.integrations.keras and call paceline.join() first, or set CUDA_VISIBLE_DEVICES"
)


def use_own_device(local_rank: int) -> None:
    """Choose a device round-robin. Both libraries would reserve most of its memory, which other workers may need."""
    if keras.backend.backend() == "tensorflow":
        os.environ.setdefault("TF_FORCE_GPU_ALLOW_GROWTH", "true")
        _confine_tensorflow(local_rank)
    elif keras.backend.backend() == "jax":
        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
        jax = importlib.import_module("jax")
        if local_rank and jax.config.jax_default_device is None and len(devices := jax.local_devices()) > 1:
            jax.config.update("jax_default_device", devices[local_rank % len(devices)])


def _confine_tensorflow(local_rank: int) -> None:
    config = importlib.import_module("tensorflow").config
    if len(gpus := config.get_visible_devices("GPU")) > 1:
        try:
            config.set_visible_devices(gpus[local_rank % len(gpus)], "GPU")
        except RuntimeError:
            if local_rank % len(gpus):
                notice(TOO_LATE)
