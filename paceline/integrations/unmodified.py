"""The one place where `paceline run` applies the integrations to a program that does not call them.

None of these libraries lets a plug-in choose the class that a program gets, so their constructors are patched. The
integrations are imported only when a constructor is called, because most processes of a command never train.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable
from typing import Any


def _patch_class(base: Any, chooser: str) -> None:
    """Let `base` and its subclasses make instances of the class that a function of `drop_in.py` returns for them."""

    @functools.wraps(base.__init__)  # Libraries read the signature.
    def new(cls: type, /, *args: Any, **kwargs: Any) -> Any:
        drop_in = importlib.import_module("paceline.integrations.huggingface.drop_in")
        return object.__new__(getattr(drop_in, chooser)(cls))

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


PATCHES: dict[str, Callable[[Any], None]] = {
    "transformers.modeling_utils": _patch_loading,
    "transformers.trainer": lambda module: _patch_class(module.Trainer, "trainer_class"),
    "accelerate.accelerator": lambda module: _patch_class(module.Accelerator, "accelerator_class"),
    "lightning.pytorch.trainer.trainer": _patch_lightning,
    "pytorch_lightning.trainer.trainer": _patch_lightning,
}
"""Each function gets its module, once the program has imported that."""
