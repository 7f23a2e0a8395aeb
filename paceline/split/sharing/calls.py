"""One call of the script into a shared model."""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from paceline.model import trees
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing import checkpoints, huggingface
from paceline.utils.torch_private import is_in_backward


class Call:
    """A call of a module. `function` takes the positional and the named `arguments` as one pair.

    Attributes:
        is_recomputation: Whether an activation checkpoint repeats an earlier call. A backward hook's call is a new one.
    """

    def __init__(self, module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> None:
        self.module = module
        self.forward = forward
        self.arguments = (args, kwargs)
        self.is_in_backward = is_in_backward()
        self.is_recomputation = checkpoints.is_recomputation(module)
        self.is_training = torch.is_grad_enabled() and not self.is_recomputation
        self.has_cache = bool(huggingface.find_caches(self.arguments))
        self.fills_cache = self.has_cache or bool(kwargs.get("use_cache") and not self.is_training)
        self.function: Callable[[Any], Any] = lambda arguments: forward(*arguments[0], **arguments[1])

    @functools.cached_property
    def work(self) -> Workload:
        """The call with a detached copy of its arguments."""
        return Workload(self.function, trees.detach(self.arguments))
