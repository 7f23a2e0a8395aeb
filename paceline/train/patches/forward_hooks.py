"""Temporary forward hooks, which observe a model's inputs."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack

import torch
from torch.nn.modules import module

from paceline.utils.torch_private import global_forward_hooks_with_kwargs

Hook = Callable[..., None]


def observe(models: Sequence[module.Module], before: Hook, after: Hook, is_global: bool) -> ExitStack:
    """Add the hooks until the result is closed. Global hooks stay out of copies and pickles of the model."""
    hooks = ExitStack()
    if is_global:
        hooks.enter_context(module.register_module_forward_pre_hook(before))
        handle = module.register_module_forward_hook(after, with_kwargs=True)
        # PyTorch leaves this entry behind, and torch.compile would warn about global hooks from then on.
        hooks.callback(global_forward_hooks_with_kwargs.pop, handle.id, None)
        hooks.enter_context(handle)
        return hooks
    for model in models:
        if not isinstance(model, torch.jit.ScriptModule):
            hooks.enter_context(model.register_forward_pre_hook(_Uncopied(before)))
            hooks.enter_context(model.register_forward_hook(_Uncopied(after), with_kwargs=True))
    return hooks


def surround(models: Sequence[module.Module], before: Hook, after: Hook, always_call: bool = False) -> ExitStack:
    """Add hooks that run outside the models' other hooks and receive keyword arguments, until the result is closed."""
    hooks = ExitStack()
    for model in models:
        if not isinstance(model, torch.jit.ScriptModule):
            hooks.enter_context(model.register_forward_pre_hook(_Uncopied(before), prepend=True, with_kwargs=True))
            hooks.enter_context(
                model.register_forward_hook(_Uncopied(after), with_kwargs=True, always_call=always_call)
            )
    return hooks


class _Uncopied:
    """A hook whose copies and pickles do nothing."""

    def __init__(self, hook: Hook | None = None) -> None:
        self._hook = hook

    def __call__(self, *args: object) -> None:
        if self._hook is not None:
            self._hook(*args)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return _Uncopied, ()
