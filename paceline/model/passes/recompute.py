"""Activation checkpointing of a model's blocks: keep a block's inputs, and run it again during backward."""

import contextlib
import copy
import dataclasses
import inspect
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from paceline.errors import ModelError
from paceline.model.passes.blocks import find_block_lists
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.model.passes.model_state import ModelState
from paceline.model.sparse.embedding import Embedding
from paceline.utils.log import notice
from paceline.utils.torch_private import tree_leaves, version_of


def apply_recompute(model: nn.Module, every: int, names: str | Sequence[str] | None = ()) -> None:
    """Recompute every `every`-th block of each list, from the first. Raises ModelError if the model has no blocks."""
    if not every:
        return
    if not (chosen := choose_blocks(model, every, names)):
        raise ModelError(
            f"`recompute` found no blocks in {type(model).__name__}",
            'put its layers in an nn.ModuleList or nn.Sequential, or name them: parallel={"blocks": ["encoder"]}',
        )
    recompute_blocks(model, chosen)


def choose_blocks(model: nn.Module, every: int, names: str | Sequence[str] | None) -> dict[nn.Module, str]:
    """Return the blocks of `apply_recompute` with their names. The model must not be split yet."""
    chosen: dict[nn.Module, str] = {}
    for blocks in find_block_lists(model, names) or _single_blocks(model):
        chosen |= [(block, name) for name, block in blocks.items() if _can_recompute(block)][::every]
    return chosen


def recompute_blocks(model: nn.Module, chosen: dict[nn.Module, str]) -> None:
    for block, name in chosen.items():
        _Recompute(block, name)
    for module in model.modules():
        has_cache = getattr(vars(module).get("config"), "use_cache", False)
        if has_cache and module not in chosen and not chosen.keys().isdisjoint(module.modules()):
            _WithoutCache(module)


def _single_blocks(model: nn.Module) -> list[dict[str, nn.Module]]:
    """Find the lists of one block, as in a model that was made shallow for a test."""
    lists = {name: each for name, each in model.named_modules() if isinstance(each, nn.ModuleList) and len(each) == 1}
    return [{f"{name}.0": each[0]} for name, each in lists.items()]


def _can_recompute(block: nn.Module) -> bool:
    """A lone activation function saves nothing, and a sparse table would fetch its rows twice."""
    return any(True for _ in block.parameters()) and not any(isinstance(each, Embedding) for each in block.modules())


class _Recompute(ForwardWrapper):
    """The second run starts from the state that the first one saw, and its side effects are discarded."""

    def __init__(self, block: nn.Module, name: str) -> None:
        super().__init__(block)
        self._name = name

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        block = self.module
        if not torch.is_grad_enabled() or (block.training and getattr(block, "gradient_checkpointing", False)):
            return self.__wrapped__(*args, **kwargs)
        if not torch.compiler.is_compiling():
            return self._run(args, kwargs)
        if not list(block.buffers()) and all(map(_is_immutable, (*args, *kwargs.values()))):
            return checkpoint(self.__wrapped__, *args, use_reentrant=False, **kwargs)
        uncompiled: Callable[..., Any] = torch.compiler.disable(self._run)
        return uncompiled(args, kwargs)

    def _run(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        versions = _versions(tensors)
        arguments = _copy_containers((args, kwargs), {})
        state = ModelState(self.module)
        state.copy_values(large_buffers=True).drop_graphs()
        originals = [(args, kwargs)]

        def run(*_: Tensor) -> Any:
            is_first = bool(originals)
            positional, named = originals.pop() if is_first else _copy_containers(arguments, {})
            with contextlib.nullcontext() if is_first else state.replayed():
                return self.__wrapped__(*positional, **named)

        output = checkpoint(run, *tensors, use_reentrant=False)  # the tensors tell it which devices' generators to keep
        if _versions(tensors) != versions:
            raise ModelError(
                f"block {self._name} changes its input in place, so `recompute` cannot run it again",
                "use inplace=False in its first layer and `x = x + y` for `x += y`, or leave `recompute` out",
            )
        state.share_unchanged_buffers()
        return output


class _WithoutCache(ForwardWrapper):
    """Turns off a Hugging Face model's default key-value cache in training, because it would keep activations."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__(module)
        self._names = list(inspect.signature(self.__wrapped__).parameters)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        given = dict(zip(self._names, args, strict=False)) | kwargs
        is_default = all(given.get(name) is None for name in ("use_cache", "cache", "past_key_values", "cache_params"))
        if is_default and "use_cache" in self._names[len(args) :] and self.module.training and torch.is_grad_enabled():
            if not torch.compiler.is_compiling():
                notice(
                    "`recompute` turns off the key-value cache in training. Pass use_cache=True if the loop needs it"
                )
            kwargs["use_cache"] = False
        return self.__wrapped__(*args, **kwargs)


def _versions(tensors: Sequence[Tensor]) -> list[int]:
    return [version_of(tensor) for tensor in tensors if not tensor.is_inference()]


def _is_immutable(value: Any) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_immutable, value))
    return value is None or isinstance(value, (Tensor, int, float, str))


def _copy_containers(value: Any, copies: dict[int, Any]) -> Any:
    """Copy the lists, dicts, dataclasses and caches that a block may extend. The copies share their tensors."""
    if id(value) in copies:
        return copies[id(value)]
    if type(value) in (tuple, list):
        copies[id(value)] = type(value)(_copy_containers(item, copies) for item in value)
    elif isinstance(value, dict):
        copied = copies[id(value)] = copy.copy(value)
        for key, item in value.items():
            copied[key] = _copy_containers(item, copies)
    elif _is_record(value):
        copies[id(value)] = copy.copy(value)
        vars(copies[id(value)]).update(_copy_containers(vars(value), copies))
    return copies.get(id(value), value)


def _is_record(value: Any) -> bool:
    if callable(value) or not hasattr(value, "__dict__"):
        return False
    is_cache = any("Cache" in base.__name__ for base in type(value).__mro__)
    return is_cache or dataclasses.is_dataclass(value) or isinstance(value, SimpleNamespace)
