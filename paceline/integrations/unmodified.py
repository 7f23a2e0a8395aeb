"""The one place where `paceline run` applies the integrations to a program that does not call them.

None of these libraries lets a plug-in choose the class that a program gets, so their constructors are patched. The
integrations are imported only when a constructor is called, because most processes of a command never train.
"""

import contextlib
import functools
import pkgutil
from collections.abc import Callable
from typing import Any

from paceline.integrations import guards
from paceline.launching.program import host_gpus


def _patch_class(base: Any, chooser: str) -> None:
    """Let `base` and its subclasses make instances of the class that `chooser`, a module:function, returns for them."""

    @functools.wraps(base.__init__)  # Libraries read the signature.
    def new(cls: type, /, *args: Any, **kwargs: Any) -> Any:
        return object.__new__(pkgutil.resolve_name(f"paceline.integrations.huggingface.{chooser}")(cls))

    base.__new__ = staticmethod(new)


def _patch_lightning(module: Any) -> None:
    plain = module.Trainer.__init__

    @functools.wraps(plain)
    def init(trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        from paceline.integrations import workers

        workers.lightning_package = module.__name__.removesuffix(".trainer.trainer")
        from paceline.integrations.lightning.drop_in import with_strategy

        plain(trainer, *args, **with_strategy(kwargs))

    module.Trainer.__init__ = init


def _patch_loading(module: Any) -> None:
    from paceline.integrations.pretrained import load_large_models_on_host

    load_large_models_on_host(module)


def _further_machine() -> Any:
    """Return this copy's assignment if it is not the first machine of a run's only worker, and otherwise None."""
    from paceline.launching.program.channel import Channel

    channel = Channel.of_this_process()
    return channel.assignment if channel is not None and channel.assignment.is_further_machine else None


# A program may use a guard before it builds its trainer, so these are closed from the start, and for good.


def _close_state_guards(module: Any) -> None:
    if (assignment := _further_machine()) is not None:
        guards.close_in_state(module.PartialState, not assignment.index, contextlib.ExitStack())


def _patch_arguments(module: Any) -> None:
    host_gpus.mark_default_count(module.TrainingArguments)
    if _further_machine() is not None:
        guards.close(module.TrainingArguments, "should_save", contextlib.ExitStack())


def _close_rank_zero_only(module: Any) -> None:
    if _further_machine() is not None:
        module.rank_zero_only.rank = 1


PATCHES: dict[str, Callable[[Any], None]] = {
    "os": host_gpus.follow_programs_choice,
    "accelerate.state": _close_state_guards,
    "transformers.training_args": _patch_arguments,
    "lightning_utilities.core.rank_zero": _close_rank_zero_only,
    "transformers.modeling_utils": _patch_loading,
    "transformers.trainer": lambda module: _patch_class(module.Trainer, "drop_in:trainer_class"),
    "accelerate.accelerator": lambda module: _patch_class(module.Accelerator, "drop_in_accelerator:accelerator_class"),
    "lightning.pytorch.trainer.trainer": _patch_lightning,
    "pytorch_lightning.trainer.trainer": _patch_lightning,
}
"""Each function gets its module, once the program has imported that."""
