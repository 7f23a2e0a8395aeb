"""`Worker.average_gradients`: give every worker the averaged gradient before the step, through the coordinator."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from paceline.client.all_gather import ROUND_BYTES
from paceline.errors import ModelError
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.model.weighted_sums import sum_dtype

Piece = tuple[str, slice]
"""A range of a parameter's elements."""


@torch.no_grad()
def average_gradients(
    parameters: Mapping[str, Tensor], weight: float, workers: int, gather: Callable[[Any], Mapping[int, Any]]
) -> None:
    """Replace each `.grad` by the weighted mean over the workers. It stays None if no worker has one.

    Args:
        parameters: The same whole parameters on all workers, by name.
        weight: This worker's weight in the step.
        workers: The most workers that may take part.
        gather: Exchanges one plain value with the workers that make this step.
    """
    flat: dict[str, Tensor] = {}
    for name, parameter in parameters.items():
        if (gradient := parameter.grad) is not None:
            if gradient.layout is not torch.strided:
                raise ModelError(f"average_gradients() found a sparse gradient in {name}", "set sparse=False")
            flat[name] = gradient.reshape(-1)
    for pieces in _rounds(parameters, ROUND_BYTES // workers):
        own = [bytes(as_bytes(flat[name][span])) if name in flat and weight else None for name, span in pieces]
        found = list(gather([weight, own]).values())
        total = sum(share for share, _ in found)
        for index, (name, span) in enumerate(pieces):
            dtype = parameters[name].dtype
            shape = [span.stop - span.start]
            terms = [
                from_bytes(each[index], dtype, shape).to(sum_dtype(dtype)) * (share / total)
                for share, each in found
                if each[index] is not None
            ]
            if terms:
                if name not in flat:
                    flat[name] = parameters[name].new_zeros(parameters[name].numel())
                flat[name][span] = sum(terms[1:], terms[0])
    for name, mean in flat.items():
        if (parameter := parameters[name]).grad is None:
            parameter.grad = torch.empty_like(parameter)
        if parameter.grad.data_ptr() != mean.data_ptr():
            parameter.grad.copy_(mean.view_as(parameter))


def _rounds(parameters: Mapping[str, Tensor], limit_bytes: int) -> Iterator[list[Piece]]:
    pieces: list[Piece] = []
    used_bytes = 0
    for name, parameter in parameters.items():
        length = max(1, limit_bytes // parameter.element_size())
        for start in range(0, parameter.numel(), length):
            stop = min(start + length, parameter.numel())
            if (used_bytes := used_bytes + (stop - start) * parameter.element_size()) > limit_bytes and pieces:
                yield pieces
                pieces = []
                used_bytes = (stop - start) * parameter.element_size()
            pieces.append((name, slice(start, stop)))
    yield pieces
