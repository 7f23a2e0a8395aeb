"""Divide a model's tensors into shared, local and frozen ones. Only the shared ones ever leave a site."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, nearest
from paceline.federated.messages import Initial, Tensors
from paceline.model.sparse.embedding import Embedding
from paceline.model.tensor_hashes import digest_of

WRAPPED = (["_orig_mod"], ["_module"])
"""The children of the wrappers of `torch.compile` and Opacus, which are left out of names."""


class ModelTensors:
    """A model's live tensors by name. A tied tensor is listed once, and is local if any of its names is.

    Args:
        model: The model.
        local_layers: Names or glob patterns of modules and tensors.
        sent: The names in the global model. These count as shared even if they are frozen here.

    Raises:
        ModelError: A pattern matches nothing, or the model has a layer that cannot be federated.
    """

    def __init__(self, model: nn.Module, local_layers: Sequence[str] = (), sent: Collection[str] = ()) -> None:
        self.model = model
        if model._state_dict_pre_hooks:  # Such hooks bring the weights up to date, as for a Keras model.
            model.state_dict()
        self.all = dict(_named_tensors(model))
        local = {id(self.all[name]) for pattern in local_layers for name in self._matching(pattern)}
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

    def frozen_hash(self) -> str:
        """Return one hash of all frozen parameters, or "" if there is none."""
        digests = "".join(digest_of(self.frozen[name]) for name in sorted(self.frozen))
        return digests and hashlib.sha256(digests.encode()).hexdigest()

    def _matching(self, pattern: str) -> list[str]:
        prefix = f"{pattern.rstrip('.')}.*"
        if found := [name for name in self.all if fnmatchcase(name, pattern) or fnmatchcase(name, prefix)]:
            return found
        raise ModelError(f"local_layers has {pattern!r}, which matches no tensor", nearest(pattern, list(self.all)))


def copies(tensors: Mapping[str, Tensor]) -> Tensors:
    """Return detached copies on the CPU."""
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}


def load(targets: Tensors, values: Tensors, source: str) -> None:
    """Overwrite all `targets` and clear their gradients. Raises ModelError unless names, shapes and dtypes agree."""
    fix = "build the same model, with the same frozen and local layers, at every site and in every round"
    if targets.keys() != values.keys():
        missing, extra = sorted(targets.keys() - values.keys())[:5], sorted(values.keys() - targets.keys())[:5]
        raise ModelError(f"{source} does not fit this model: it lacks {missing} and adds {extra}", fix)
    with torch.no_grad():
        for name, target in targets.items():
            value = values[name]
            if value.shape != target.shape or value.dtype != target.dtype:
                here, there = (f"{each.dtype} {list(each.shape)}" for each in (target, value))
                raise ModelError(f"{name} is {here} here, but {there} in {source}", fix)
            target.copy_(value).grad = None


def _named_tensors(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters and persistent buffers. A simulation cannot afford `state_dict` for each client."""
    if isinstance(module, Embedding):
        raise ModelError("paceline.nn.Embedding needs parameter servers", "use torch.nn.Embedding in a federation")
    for name, tensor in (*module._parameters.items(), *module._buffers.items()):
        if nn.parameter.is_lazy(tensor):  # type: ignore[arg-type]
            raise ModelError(f"{prefix}{name} is not initialized", "call the model once before prepare()")
        if tensor is not None and name not in module._non_persistent_buffers_set:
            yield prefix + name, tensor
    is_wrapper = isinstance(module, nn.DataParallel) or list(module._modules) in WRAPPED
    for name, child in module._modules.items():
        if child is not None:
            yield from _named_tensors(child, prefix if is_wrapper else f"{prefix}{name}.")
