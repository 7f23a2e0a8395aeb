"""Average an epoch's metrics over the workers, so that callbacks which monitor them decide alike."""

from typing import Any

import keras

from paceline.integrations.keras.torch_copy import read
from paceline.train.base_worker import BaseWorker
from paceline.utils.log import notice

DIFFERENT_RATES = (
    "the workers' Keras optimizers have different learning rates. Put PacelineCallback before callbacks such as "
    "ReduceLROnPlateau, so that they monitor the metrics of all workers"
)


def average_logs(worker: BaseWorker, logs: dict[str, Any], examples: tuple[float, float], optimizer: Any) -> None:
    """Replace the numbers in `logs` with their means, weighted by the training or validation `examples`."""
    own = {name: [value, examples[name.startswith("val_")]] for name, value in logs.items() if type(value) is float}
    is_set_by_hand = isinstance(optimizer.learning_rate, keras.Variable)  # A schedule follows each worker's steps.
    rate = float(read(optimizer.learning_rate)) if is_set_by_hand else None
    metrics, rates = zip(*worker.all_gather("end of a Keras epoch", [own, rate]).values(), strict=True)
    if len(set(rates)) > 1:
        notice(DIFFERENT_RATES)
    for name in own:
        pairs = [each[name] for each in metrics if name in each]
        pairs = [(value, count) for value, count in pairs if count] or [(value, 1) for value, _ in pairs]
        if len({value for value, _ in pairs}) == 1:
            logs[name] = pairs[0][0]
        else:
            logs[name] = sum(value * count for value, count in pairs) / sum(count for _, count in pairs)
