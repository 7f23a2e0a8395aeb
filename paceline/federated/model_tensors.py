"""Divide a model's tensors into shared, local and frozen ones. Only the shared ones ever leave a site."""

import functools
import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, nearest
from paceline.federated.messages import Initial, Tensors
from paceline.model.sparse.embedding import Embedding
from paceline.model.tensor_bytes import dtype_name
from paceline.model.tensor_hashes import digest_of
from paceline.utils.log import notice
from paceline.utils.phrases import first_few
from paceline.utils.torch_private import (
    non_persistent_buffers,
    own_buffers,
    own_modules,
    own_parameters,
    state_dict_pre_hooks,
)

WRAPPED = (["_orig_mod"], ["_module"])
"""The children of the wrappers of `torch.compile` and Opacus, which are left out of names."""

BY_TYPE = "type:"
"""Starts a pattern that selects modules by their class."""


class ModelTensors:
    """A model's live tensors by name. A tied tensor is listed once, and is local if any of its names is.

    Args:
        model: The model.
        local_layers: Names or glob patterns of modules and tensors. After "type:", a pattern matches the name of a
            module's class or base class, without leading underscores.
        sent: The names in the global model. These count as shared even if they are frozen here.

    Raises:
        ModelError: A pattern matches nothing, or the model has a layer that cannot be federated.
    """

    def __init__(self, model: nn.Module, local_layers: Sequence[str] = (), sent: Collection[str] = ()) -> None:
        self.model = model
        if state_dict_pre_hooks(model):  # Such hooks bring the weights up to date, as for a Keras model.
            model.state_dict()
        self._modules = list(_named_modules(model))
        self.all = dict(_named_tensors(self._modules))
        local = {id(tensor) for pattern in local_layers for tensor in self._matching(pattern)}
        if not all(pattern.startswith(BY_TYPE) for pattern in local_layers):
            self._warn_of_shared_statistics(local)
        self.parameters: Tensors = {}
        self.buffers: Tensors = {}
        self.local: Tensors = {}
        self.frozen: Tensors = {}
        self.aliases: dict[str, str] = {}
        first: dict[int, str] = {}
        for name, tensor in self.all.items():
            if first.setdefault(id(tensor), name) != name and name not in sent:
                self.aliases[name] = first[id(tensor)]
            elif id(tensor) in local:
                self.local[name] = tensor
            elif not isinstance(tensor, nn.Parameter):
                self.buffers[name] = tensor
            else:
                (self.parameters if tensor.requires_grad or name in sent else self.frozen)[name] = tensor
        self.shared = self.parameters | self.buffers

    def initial(self) -> Initial:
        """Return a copy of the shared tensors, as the start of a federation."""
        if not self.parameters:
            raise ModelError("all parameters are frozen or local", "leave at least one trained layer shared")
        aliases = {name: same for name, same in self.aliases.items() if same in self.shared}
        return Initial(copies(self.shared), tuple(self.buffers), aliases, self.frozen_hash())

    def frozen_digests(self) -> dict[str, str]:
        """Return a digest of each frozen parameter that the model uses.

        PEFT trains a copy of each of its `modules_to_save`. The unused original is often a head with random weights.
        """
        unused = tuple(f"{prefix}original_module." for prefix, module in self._modules if _is_replaced(module))
        used = {id(tensor) for name, tensor in self.all.items() if not name.startswith(unused)}
        return {name: digest_of(tensor) for name, tensor in self.frozen.items() if id(tensor) in used}

    def frozen_hash(self) -> str:
        """Return one hash of the frozen parameters that the model uses, or "" if there is none."""
        return combined_hash(self.frozen_digests()) if self.frozen else ""

    def released_frozen_hash(self) -> str:
        """Return the hash that older checkpoints hold, which also covers the unused parameters."""
        return combined_hash({name: digest_of(tensor) for name, tensor in self.frozen.items()})

    def _matching(self, pattern: str) -> list[Tensor]:
        if pattern.startswith(BY_TYPE):
            modules = [module for _, module in self._modules if _has_type(module, pattern)]
            found = [tensor for module in modules for _, tensor in _named_tensors(_named_modules(module))]
        else:
            prefix = f"{pattern.rstrip('.')}.*"
            found = [each for name, each in self.all.items() if fnmatchcase(name, pattern) or fnmatchcase(name, prefix)]
        if found:
            return found
        known = self._types() if pattern.startswith(BY_TYPE) else list(self.all)
        raise ModelError(f"local_layers has {pattern!r}, which matches no tensor", nearest(pattern, known))

    def _types(self) -> list[str]:
        """Return a pattern for each class of module that has tensors."""
        holders = (module for _, module in self._modules if any(_named_tensors(_named_modules(module))))
        return sorted({BY_TYPE + type(module).__name__.lstrip("_") for module in holders})

    def _warn_of_shared_statistics(self, local: Collection[int]) -> None:
        """Warn if only some layers of a kind are local, as when "*.bn*" misses a ResNet's `downsample.1`."""
        means = [
            (prefix, each, own_buffers(each).get("running_mean")) for prefix, each in self._modules if own_buffers(each)
        ]
        for kind in ("BatchNorm", "InstanceNorm"):
            pattern = BY_TYPE + kind
            layers = {name: mean for name, each, mean in means if mean is not None and _has_type(each, pattern)}
            shared = [prefix.rstrip(".") for prefix, mean in layers.items() if id(mean) not in local]
            if 0 < len(shared) < len(layers):
                names = first_few(shared, 8)
                notice(
                    f"local_layers keeps some {kind} layers at the site, but the running statistics of {names} are "
                    f'sent to the server and averaged. Add "{pattern}" to local_layers to keep them all'
                )


def combined_hash(digests: Mapping[str, str]) -> str:
    """Return one hash of the values of `ModelTensors.frozen_digests`, or "" if there is none."""
    text = "".join(digests[name] for name in sorted(digests))
    return text and hashlib.sha256(text.encode()).hexdigest()


def shapes_of(tensors: Tensors) -> dict[str, str]:
    return {name: f"{dtype_name(each.dtype)} {list(each.shape)}" for name, each in tensors.items()}


def copies(tensors: Mapping[str, Tensor]) -> Tensors:
    """Return detached copies on the CPU."""
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}


def load(targets: Tensors, values: Tensors, source: str) -> None:
    """Overwrite all `targets` and clear their gradients. Raises ModelError unless names, shapes and dtypes agree."""
    fix = "build the same model, with the same frozen and local layers, at every site and in every round"
    if targets.keys() != values.keys():
        missing = sorted(targets.keys() - values.keys())[:5]
        extra = sorted(values.keys() - targets.keys())[:5]
        raise ModelError(f"{source} does not fit this model: it lacks {missing} and adds {extra}", fix)
    with torch.no_grad():
        for name, target in targets.items():
            value = values[name]
            if value.shape != target.shape or value.dtype != target.dtype:
                here, there = (f"{each.dtype} {list(each.shape)}" for each in (target, value))
                raise ModelError(f"{name} is {here} here, but {there} in {source}", fix)
            target.copy_(value).grad = None


def _named_modules(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield each module with the prefix of its tensors' names."""
    if isinstance(module, Embedding):
        raise ModelError("paceline.nn.Embedding needs parameter servers", "use torch.nn.Embedding in a federation")
    yield prefix, module
    is_wrapper = isinstance(module, nn.DataParallel) or list(own_modules(module)) in WRAPPED
    for name, child in own_modules(module).items():
        if child is not None:
            yield from _named_modules(child, prefix if is_wrapper else f"{prefix}{name}.")


def _named_tensors(modules: Iterable[tuple[str, nn.Module]]) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters and persistent buffers. A simulation cannot afford `state_dict` for each client."""
    for prefix, module in modules:
        for name, tensor in (*own_parameters(module).items(), *own_buffers(module).items()):
            if nn.parameter.is_lazy(tensor):
                raise ModelError(f"{prefix}{name} is not initialized", "call the model once before prepare()")
            if tensor is not None and name not in non_persistent_buffers(module):
                yield prefix + name, tensor


def _has_type(module: object, pattern: str) -> bool:
    kind: type = type(module)
    return _is_subclass(kind, pattern)


@functools.lru_cache(maxsize=1024)
def _is_subclass(kind: type, pattern: str) -> bool:
    wanted = pattern.removeprefix(BY_TYPE).lstrip("_")
    return any(fnmatchcase(base.__name__.lstrip("_"), wanted) for base in kind.__mro__)


def _is_replaced(module: nn.Module) -> bool:
    """Return whether this is PEFT's wrapper of a module to save, and calls a copy in place of the original."""
    saved = own_modules(module).get("modules_to_save")
    return isinstance(saved, nn.ModuleDict) and any(name in saved for name in getattr(module, "active_adapters", ()))
