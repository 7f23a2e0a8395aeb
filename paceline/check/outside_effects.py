"""Notice when a program is about to do something that the sandbox cannot undo, such as an upload."""

import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

EFFECTS = {
    "subprocess.Popen": "start a process",
    "os.system": "start a process",
    "socket.connect": "open a network connection",
}
"""By Python's audit event."""

TRAINING_CODE = ("torch.utils.data", "torch.nn.", "torch._", "paceline.links.")
"""A DataLoader, a model, the compiler and the machines' links may need a connection or a process."""


def before_outside_effect(callback: Callable[[str], object]) -> None:
    """Call a function with the words for each such effect of the main thread, for the rest of the process."""

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in EFFECTS or threading.current_thread() is not threading.main_thread():
            return
        is_local = event == "socket.connect" and arguments[0].family == socket.AF_UNIX
        if not (is_local or _is_in_training_code()):
            callback(EFFECTS[event])

    sys.addaudithook(on_event)


def _is_in_training_code() -> bool:
    frame: Any = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(TRAINING_CODE):
            return True
        frame = frame.f_back
    return False
