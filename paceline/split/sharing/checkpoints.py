"""Tell the calls of an activation checkpoint from those that a backward hook makes, as a cached contrastive loss does.

A recomputation must be computed as its first call was, which is on the whole batch and on every machine. Any other call
is shared as usual, so that the same random state gives it the same dropout masks as a call outside the backward pass.
"""

from weakref import WeakKeyDictionary

from torch import nn
from torch.utils.checkpoint import CheckpointFunction

from paceline.model.passes.kernels import is_in_custom_function
from paceline.utils.torch_private import (
    current_autograd_node,
    custom_function_of,
    is_in_backward,
    top_saved_tensors_hooks,
)

_was_checkpointed = WeakKeyDictionary[nn.Module, bool]()
"""For each module that the script has called itself, whether it has ever done so inside a checkpoint."""


def is_checkpointed() -> bool:
    """Return whether an activation checkpoint will repeat the current code, or is doing that without reentering."""
    hooks = top_saved_tensors_hooks(False)
    return is_in_custom_function() or (
        hooks is not None and getattr(hooks[0], "__module__", "") == "torch.utils.checkpoint"
    )


def note_call(module: nn.Module) -> None:
    """Remember a call of the script, for `is_recomputation`."""
    if not is_in_backward():
        _was_checkpointed[module] = _was_checkpointed.get(module, False) or is_checkpointed()


def is_recomputation(module: nn.Module) -> bool:
    """Return whether a checkpoint makes the current call of this module during a backward pass."""
    if not is_in_backward():
        return False
    if is_checkpointed():
        return True
    # A reentrant checkpoint is an autograd function, and libraries have their own. So have some cached losses.
    function = custom_function_of(current_autograd_node())
    return function is CheckpointFunction or (function is not None and _was_checkpointed.get(module, True))
