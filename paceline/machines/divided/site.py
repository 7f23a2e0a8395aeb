"""Describe one call of a module, and tell which calls take the same path through it."""

import copy
import dataclasses
import functools
from collections.abc import Hashable
from operator import attrgetter
from typing import Any

import torch
from torch import nn

from paceline.model import batch_norm
from paceline.model.passes import micro_batches
from paceline.model.passes.blocks import all_modules, describe_hooks
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing import huggingface
from paceline.utils.torch_private import BatchNormBase


class Site:
    """A call that may be a body.

    Args:
        caller: The module, or what identifies the loss function of `worker.backward`.
        is_inner: Whether the model makes the call, and not the script.

    Attributes:
        kind: Identifies the calls that take the same path through the module.
    """

    def __init__(
        self, module: nn.Module, caller: object, work: Workload, is_inner: bool = False, has_micro_batches: bool = False
    ) -> None:
        self.module = module
        self.work = work
        self.is_inner = is_inner
        self.has_micro_batches = has_micro_batches
        self.has_gradients = torch.is_grad_enabled()
        self._caller = caller

    @functools.cached_property
    def modules(self) -> list[nn.Module]:
        """The called module, and then all modules inside it."""
        return all_modules(self.module)

    @functools.cached_property
    def kind(self) -> Hashable:
        flags = self.is_inner, self.has_gradients, self.has_micro_batches
        return self._caller, flags, micro_batches.signature(self.work.batch), self._module_settings

    def reuse_walk(self, other: Site) -> None:
        """Take what `other` has found in the same modules. None of the script's code may have run since."""
        self.modules = other.modules
        self.training_flags = other.training_flags
        self._module_settings = other._module_settings

    def with_batch(self, batch: Any) -> Site:
        """Return this call with other inputs."""
        other = copy.copy(self)
        other.work = dataclasses.replace(self.work, batch=batch)
        return other

    @functools.cached_property
    def training_flags(self) -> bytes:
        """Whether each of the `modules` is in training mode."""
        return bytes(map(attrgetter("training"), self.modules))

    @functools.cached_property
    def _module_settings(self) -> Hashable:
        return self.training_flags, describe_hooks(self.modules[1:]), huggingface.configured_outputs(self.modules)

    def training_norms(self) -> list[nn.Module]:
        """Return the batch norm layers that use the batch's statistics. Most large models have none to search for."""
        has_norms = any(issubclass(each, BatchNormBase) for each in set(map(type, self.modules)))
        return batch_norm.training_layers(self.module) if has_norms else []
