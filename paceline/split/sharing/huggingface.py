"""The side channels of Transformers models: key-value caches, and outputs that hooks collect."""

import contextlib
import sys
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Set
from typing import Any, NoReturn

import torch
from torch import nn

from paceline.errors import ModelError
from paceline.model import trees
from paceline.split.mesh import RankMesh
from paceline.split.sharing import capture_wrappers
from paceline.split.sharing.dataflow import WITHOUT_STAGES
from paceline.split.sharing.interception import Invocation
from paceline.utils.torch_private import forward_hooks, set_forward_hooks

INNER_FLAGS = ("output_attentions", "output_router_logits")
"""These ask for tensors from inside the blocks."""

ASK_ALWAYS = "ask for them in every call, or switch them on with a bool argument of the model or in its config"


def _configs(modules: Iterable[nn.Module]) -> list[Any]:
    """Return the modules' configurations, each once."""
    return list({id(config): config for each in modules if (config := vars(each).get("config")) is not None}.values())


def configured_outputs(modules: Iterable[nn.Module]) -> Hashable:
    """Return which further outputs the modules' configurations ask for. The script may change them at any time."""
    flags = ("output_hidden_states", *INNER_FLAGS)
    return tuple(repr(getattr(config, flag, None)) for config in _configs(modules) for flag in flags)


class InferredSettings:
    """The entries of the modules' configurations that are None, and that a forward pass may fill in.

    A classifier infers its `problem_type` from the first labels, in code that only the last stage runs.
    """

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._tables = [vars(config) for config in _configs(modules) if hasattr(config, "__dict__")]
        self._unset = [(index, key) for index, table in enumerate(self._tables) for key in table if table[key] is None]

    def spread(self, mesh: RankMesh) -> None:
        """Give all ranks the plain values that any has filled in. All ranks call this, and only once counts."""
        if not self._tables:
            return
        values = [(index, key, self._tables[index].get(key)) for index, key in self._unset]
        own = [each for each in values if type(each[2]) in (bool, int, float, str)]
        for filled in mesh.all_gather("the inferred settings", own):
            for index, key, value in filled:
                if self._tables[index].get(key) is None:
                    self._tables[index][key] = value
        self._tables = []


def check_requested_outputs(module: nn.Module, kwargs: Mapping[str, Any]) -> None:
    """Raise ModelError for outputs from inside the blocks, of which each rank would collect only its own."""
    for flag in INNER_FLAGS:
        default = getattr(getattr(module, "config", None), flag, False)
        if default if kwargs.get(flag) is None else kwargs[flag]:
            what = f"{flag}=True collects tensors from inside the blocks, which run on different pipeline stages"
            upgrade = "" if can_share_outputs() or torch.is_grad_enabled() else "install transformers 5.2 or later, "
            raise ModelError(what, f"set {flag}=False, {upgrade}or {WITHOUT_STAGES}")


def can_share_outputs() -> bool:
    """Return whether this version of Transformers collects outputs where `collected_outputs` finds them."""
    return _collector() is not None


def collected_outputs() -> dict[str, list[Any]]:
    """Return the lists that the running Transformers model's hooks are filling, such as "attentions"."""
    lists = _collector().get() if can_share_outputs() else None
    return {key: items for key, items in (lists or {}).items() if isinstance(items, list)}


@contextlib.contextmanager
def restoring_collected(model: nn.Module) -> Iterator[None]:
    """Surround a trial inside a running model, and remove what its hooks have collected meanwhile."""
    lists = [(items, len(items)) for items in collected_outputs().values()]
    try:
        with capture_wrappers.suspended(model.modules()):
            yield
    finally:
        for items, length in lists:
            del items[length:]


def _collector() -> Any:
    return getattr(sys.modules.get("transformers.utils.output_capturing"), "_active_collector", None)


def find_unplanned_output(planned: Set[str]) -> str:
    """Name an output that the model collects although the trial passes have not, so that it would not travel."""
    return min(collected_outputs().keys() - planned, default="")


def record_output(invocation: Invocation, output: Any) -> None:
    """Run the hooks behind `output_hidden_states` for a block that another rank has computed."""
    capture_wrappers.record(invocation.unit.module, invocation.args, output)
    for hook in forward_hooks(invocation.unit.module).values():
        if _is_recorder(hook):
            hook(invocation.unit.module, invocation.args, output)


@contextlib.contextmanager
def without_recording(module: nn.Module) -> Iterator[None]:
    """Suspend the hooks that `record_output` runs."""
    hooks = forward_hooks(module)
    set_forward_hooks(module, OrderedDict((key, hook) for key, hook in hooks.items() if not _is_recorder(hook)))
    try:
        with capture_wrappers.suspended([module]):
            yield
    finally:
        set_forward_hooks(module, hooks)


def _is_recorder(hook: Any) -> bool:
    return getattr(hook, "__name__", "") == "output_capturing_hook"


class MissingCache:
    """Stands for the cache of a pass that ran in micro-batches, and raises if the script continues from it.

    >>> hasattr(MissingCache(), "dtype")
    False
    """

    _PROBED = frozenset({"self_attention_cache", "to", "dtype", "device", "shape", "detach", "cpu"})
    """Libraries ask every part of an output for these, as accelerate does to convert half precision."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or name in self._PROBED:
            raise AttributeError(name)
        reject_cache()


def without_caches(output: Any) -> Any:
    """Replace the caches in a model's output."""
    return trees.map_leaves(lambda leaf: MissingCache() if find_caches(leaf) else leaf, output)


def find_caches(tree: Any) -> list[Any]:
    """Return the self-attention caches among the leaves of `tree`."""
    return [
        getattr(leaf, "self_attention_cache", leaf)
        for leaf in trees.leaves(tree)
        if isinstance(leaf, MissingCache)
        or any(base.__name__ == "Cache" and base.__module__.startswith("transformers.") for base in type(leaf).__mro__)
    ]


def cache_lengths(cache: Any) -> dict[int, int]:
    """Return the number of tokens in each layer. Raises ModelError for a cache that `mirror_cache` cannot follow."""
    for layer in cache.layers:
        if (name := type(layer).__name__) not in ("DynamicLayer", "DynamicSlidingWindowLayer"):
            raise ModelError(f"a pipeline does not support a cache with a {name}", "pass use_cache=False")
    return {index: int(layer.get_seq_length()) for index, layer in enumerate(cache.layers)}


def mirror_cache(cache: Any, lengths: Mapping[int, int], rows: int, device: torch.device) -> None:
    """Pad other ranks' layers with one number per token, because the model derives positions from their lengths."""
    own = cache_lengths(cache)
    for index, length in lengths.items():
        if (missing := length - own.get(index, 0)) > 0:
            padding = torch.full((rows, 1, missing, 1), torch.nan, device=device)
            cache.update(padding, padding, index)


def reject_cache(*_: Any, **__: Any) -> NoReturn:
    raise ModelError(
        "a pipeline keeps no key-value cache while gradients are enabled, or while it runs micro-batches",
        "make all calls that fill or use the cache under torch.no_grad(), and with use_cache=True",
    )


def invalidate_caches(output: Any) -> None:
    """Make the empty cache of a training pass raise if the script continues from it."""
    for cache in find_caches(output):
        cache.get_seq_length = cache.update = reject_cache
