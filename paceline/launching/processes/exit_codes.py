"""Give a script that a signal has ended the exit code that schedulers expect."""

import contextlib
import sys
from types import TracebackType

from paceline.errors import Interrupted, Suspended
from paceline.utils import signals


def use_exit_codes() -> None:
    """Make an uncaught `Suspended` or `Interrupted` end the script with its exit code, which schedulers act on."""
    is_interactive = hasattr(sys, "ps1") or sys.flags.inspect
    if not is_interactive and not isinstance(sys.excepthook, _ExitCodeHook):
        sys.excepthook = _ExitCodeHook()


class _ExitCodeHook:
    def __init__(self) -> None:
        self._previous = sys.excepthook

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not isinstance(error, Suspended | Interrupted):
            self._previous(kind, error, trace)
            return
        signals.ignore(signals.SIGTERM)  # Launchers signal the other ranks when the first one exits.
        with contextlib.suppress(OSError):
            print(f"paceline: {error}", file=sys.__stderr__, flush=True)  # torch.distributed's hook hides sys.stderr.
        raise SystemExit(error.exit_code)
