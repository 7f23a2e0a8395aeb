"""Answer `model.parameters()` without a walk over the modules. Trainer calls it twice in every step."""

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

import torch
from torch import nn

from paceline.split.whole.scope import is_using_shards
from paceline.utils.torch_private import LISTING_METHOD, get_modules_and_parameters


def inherits(module: nn.Module, *methods: str) -> bool:
    """Return whether these methods of a module are those of `nn.Module`."""
    return all(getattr(getattr(module, name), "__func__", None) is getattr(nn.Module, name) for name in methods)


class ParameterListing:
    """Caches the parameters that a model shows the script.

    Each use compares all modules' children and parameters with those of the last walk, so it finds any edit of the
    model. That comparison runs in C, and is many times faster than PyTorch's nested generators.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._modules: list[nn.Module] = []
        self._parameters: list[nn.Parameter] = []
        self._entry_ids: list[int] | None = None

    def parameters(self, recurse: bool = True) -> Iterator[nn.Parameter]:
        """Stands in for `model.parameters`."""
        walk = nn.Module.parameters(self._model, recurse)
        if torch.compiler.is_compiling() or is_using_shards() or not recurse:
            return walk
        return self._continue_from_cache(walk)

    def _continue_from_cache(self, walk: Iterator[nn.Parameter]) -> Iterator[nn.Parameter]:
        # `next(model.parameters()).device` must not pay for the comparison.
        yield from islice(walk, 1)
        if self._entry_ids is None or self._entry_ids != self._read_entry_ids():
            self._fill_cache()
        yield from walk if self._entry_ids is None else self._parameters[1:]

    def _fill_cache(self) -> None:
        self._modules = list(self._model.modules())
        self._entry_ids = None
        if is_ordinary(self._model):
            self._parameters = list(nn.Module.parameters(self._model))
            self._entry_ids = self._read_entry_ids()

    def _read_entry_ids(self) -> list[int]:
        """The cached lists and the shards keep the entries alive, so no other object can take one of their ids."""
        tables: Iterator[Any] = filter(None, chain.from_iterable(map(get_modules_and_parameters, self._modules)))
        return list(map(id, chain.from_iterable(map(dict.values, tables))))


def is_ordinary(model: nn.Module) -> bool:
    """Return whether plain dicts decide which parameters a model lists. TorchScript's modules have other tables."""
    return inherits(model, "named_parameters", LISTING_METHOD) and all(
        inherits(module, "named_modules")
        and all(isinstance(table, dict) for table in get_modules_and_parameters(module))
        for module in model.modules()
    )
