"""Split arrays or a `tf.data.Dataset` among the workers."""

import sys
from typing import Any

import keras

from paceline.config import combinations
from paceline.errors import DataError
from paceline.federated.site.worker import FederatedWorker
from paceline.train.base_worker import BaseWorker


def shard(worker: BaseWorker, data: Any) -> Any:
    """Return every `worker.world`-th example, without padding or dropping any. A federated client keeps all its data.

    Args:
        worker: The train function's argument.
        data: An array, a nested tuple, list or dict of arrays, or a `tf.data.Dataset`. Its order must be the same on
            all workers, so shuffle afterwards.

    Returns:
        This worker's share, in the structure of `data`.

    Raises:
        DataError: The data has another type, the arrays differ in length, or a worker would get nothing.
        JobError: The run is elastic, so the number of shares is unknown.

    Example:
        `x, y = shard(worker, (x, y))`
    """
    if isinstance(worker, FederatedWorker):
        return data
    combinations.require("Keras's shard()", worker.job)
    rank = worker.rank
    world = worker.world
    if (tf := sys.modules.get("tensorflow")) is not None and isinstance(data, tf.data.Dataset):
        _check_length(int(data.cardinality()), world)
        return data.shard(world, rank)
    arrays = [each for each in keras.tree.flatten(data) if each is not None]
    for each in arrays:
        if not len(getattr(each, "shape", ())):
            raise DataError(f"cannot shard data of type {type(each).__name__}", "give arrays or a tf.data.Dataset")
    if len(lengths := sorted({each.shape[0] for each in arrays})) != 1:
        raise DataError(f"the arrays have lengths {lengths}", "give arrays with one row for each example")
    _check_length(lengths[0], world)
    return keras.tree.map_structure(lambda each: None if each is None else each[rank::world], data)


def _check_length(length: int, world: int) -> None:
    if 0 <= length < world:  # An unknown or infinite cardinality is negative.
        raise DataError(f"the data has {length} elements for {world} workers", "use fewer workers or more data")
