"""Give a pass over the whole batch the dropout masks that the machines have drawn for their rows."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.machines.divided import rows
from paceline.model import batch_norm
from paceline.model.passes import kernels
from paceline.model.passes.micro_batches import Workload, take_rows
from paceline.model.random_states import torch_preserved
from paceline.split.sharing import randomness
from paceline.split.sharing.constant_draws import CONTINUOUS_DRAWS

Restoring = Callable[[], AbstractContextManager[None]]


def as_divided(
    module: nn.Module, work: Workload, batched: list[int], device: torch.device, restoring: Restoring
) -> AbstractContextManager[Any]:
    """Run each part of a divided pass again, and return the context in which the whole batch gets their draws.

    Args:
        restoring: Puts the module into its state before that pass, for a while.

    Raises:
        ModelError: The draws cannot be repeated.
    """
    if not randomness.are_generators_alike():
        raise ModelError("the machines' devices draw different random numbers in it")
    batch = rows.for_trial(work.batch)
    recordings = []
    for rank, part in enumerate(work.parts):
        with (
            restoring(),
            torch_preserved(device),
            batch_norm.replaced(batch_norm.training_layers(module), lambda values, *_: values.clone()),
        ):
            randomness.seed_own_stream(work.seed + rank, device)
            with _Draws(None) as recording:
                work.function(take_rows(batch, batched, part))
        recordings.append(recording.drawn)
    return _Draws(recordings)


class _Draws(kernels.OperatorMode):
    """Records random tensors, or replaces them by the joined ones of `recordings`."""

    def __init__(self, recordings: Sequence[list[Tensor]] | None) -> None:
        super().__init__()
        self.drawn: list[Tensor] = []
        self._parts = None if recordings is None else zip(*recordings, strict=False)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if kernels.is_higher_order(func) or torch.Tag.nondeterministic_seeded not in func.tags:
            return result
        name = kernels.operator_name(func)
        given = kernels.named_arguments(func, args, kwargs)
        if name == "native_dropout":
            self._exchange(mask := result[1])
            return args[0] * mask / ((1 - given["p"]) or 1), mask
        if name == "bernoulli" or name in CONTINUOUS_DRAWS:
            self._exchange(result)
        elif given.get("dropout_p") or given.get("dropout") or isinstance(result, Tensor):
            raise ModelError(f"it draws random numbers inside {name}()")
        return result

    def _exchange(self, drawn: Tensor) -> None:
        if self._parts is None:
            self.drawn.append(drawn.clone())
            return
        parts = next(self._parts, ())
        dims = [
            dim for dim, size in enumerate(drawn.shape) if any(each.shape[dim : dim + 1] != (size,) for each in parts)
        ]
        if len(dims) != 1 or sum(each.numel() for each in parts) != drawn.numel():
            raise ModelError("it draws random numbers that belong to no row")
        drawn.copy_(torch.cat(parts, dims[0]))
