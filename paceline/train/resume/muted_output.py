"""Keep the code after a replayed epoch from printing or publishing its metrics, which the first run has done.

That code evaluates the checkpoint's weights, so its numbers would be false. Warnings and errors still appear.
"""

import contextlib
import functools
import logging
import pkgutil
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

PUBLISHERS = (
    "torch.utils.tensorboard.writer:FileWriter.add_event",
    "tensorboardX.writer:FileWriter.add_event",
    "wandb:log",
    "wandb.sdk.wandb_run:Run.log",
    "mlflow.tracking.client:MlflowClient.log_metric",
    "mlflow.tracking.client:MlflowClient.log_batch",
    "huggingface_hub.hf_api:HfApi.upload_file",
    "huggingface_hub.hf_api:HfApi.upload_folder",
)
"""The functions through which libraries send metrics or models away. Only those of imported modules are muted."""

_muted_threads: set[int] = set()


@contextlib.contextmanager
def muted() -> Iterator[None]:
    """Drop what this thread writes to standard output, logs below the level WARNING, or passes to the PUBLISHERS."""
    with contextlib.ExitStack() as undo:
        undo.enter_context(_dropping(sys.stdout, "write"))
        undo.enter_context(_dropping(logging.Logger, "handle", is_needed=_is_diagnostic))
        for path in PUBLISHERS:
            module, _, attribute = path.partition(":")
            owner, _, name = attribute.rpartition(".")
            if module in sys.modules:
                with contextlib.suppress(AttributeError):  # Another version may lack it.
                    undo.enter_context(_dropping(pkgutil.resolve_name(f"{module}:{owner}"), name))
        _muted_threads.add(threading.get_ident())
        undo.callback(_muted_threads.discard, threading.get_ident())
        yield


def _is_diagnostic(logger: logging.Logger, record: logging.LogRecord) -> bool:
    return record.levelno >= logging.WARNING or logger.name.partition(".")[0] == "paceline"


@contextlib.contextmanager
def _dropping(owner: Any, name: str, is_needed: Callable[..., bool] = lambda *_, **__: False) -> Iterator[None]:
    if not hasattr(owner, "__dict__"):  # `sys.stdout` may be None.
        yield
        return
    plain = getattr(owner, name)
    is_inherited = name not in vars(owner)

    @functools.wraps(plain)
    def call(*args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() in _muted_threads and not is_needed(*args, **kwargs):
            return 0
        return plain(*args, **kwargs)

    setattr(owner, name, call)
    try:
        yield
    finally:
        # Another thread's or the script's own replacement stays. This one then passes every call on.
        if vars(owner).get(name) is call:
            if is_inherited:
                delattr(owner, name)
            else:
                setattr(owner, name, plain)
