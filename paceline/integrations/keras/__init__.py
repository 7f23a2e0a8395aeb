"""Distributed and federated training for Keras 3 on TensorFlow, JAX or PyTorch. See docs/guides/libraries.md#keras."""

from paceline.utils import libraries

try:
    import keras  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"{error}: pip install '.[keras]' in paceline's clone, and set KERAS_BACKEND to an installed backend"
    ) from error

with libraries.checked(libraries.KERAS):
    from paceline.integrations.keras.callback import PacelineCallback
    from paceline.integrations.keras.devices import use_own_device
    from paceline.integrations.keras.sharding import shard
    from paceline.integrations.keras.torch_copy import load_weights
    from paceline.train.lockstep import on_assignment

on_assignment(use_own_device)

__all__ = ["PacelineCallback", "load_weights", "shard"]
