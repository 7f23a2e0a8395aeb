"""A process that imports PyTorch once and forks workers and servers on request, which saves seconds for each."""

import contextlib
import gc
import importlib
import json
import os
import socket
import sys
import tempfile
from pathlib import Path
from typing import Any

from paceline.launching.processes import control_socket, setup
from paceline.run.session import entry_point
from paceline.supervisor.lifeline import die_with_parent
from paceline.utils import signals
from paceline.utils.log import ignoring_errors
from paceline.utils.posix import memfd_create

DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dri", "/dev/accel")


def main(requests: socket.socket) -> int:
    """Warm up, then fork on request. Returns only in forked children, with their exit code."""
    if sys.platform != "linux":
        raise OSError("the fork server needs Linux")
    die_with_parent()
    gc.disable()  # Collection would take a quarter of the import time, and find little.
    collect_output(output_file())
    warm_up()
    while True:
        name, arguments, files = serve(requests)
        requests.close()
        if name == "fork":
            control, output = files
            collect_output(output)
            os.setsid()
            gc.enable()
            return entry_point.main(socket.socket(fileno=control))
        die_with_parent()
        requests = socket.socket(fileno=files[0])
        collect_output(output_file())
        import_all(*arguments)


def serve(requests: socket.socket) -> tuple[str, list[Any], list[int]]:
    """Answer requests until the launcher exits. Returns only in forked children, with the request."""
    if not can_fork():
        os._exit(0)
    gc.freeze()  # Scanning shared objects in a child would trigger copy-on-write.
    alive: set[int] = set()
    codes: dict[int, int] = {}
    signals.forward_sigterm_to(alive)  # Exiting would kill the children before they could save a checkpoint.
    _answer(requests, 0)  # it is ready
    while True:
        data, files = control_socket.receive_raw(requests, control_socket.MESSAGE_BYTES)
        if not data:
            os._exit(0)  # The children die with this process.
        number, name, arguments = json.loads(data)
        answer = None
        if name in ("fork", "copy"):
            with contextlib.suppress(OSError):  # no memory, or too many processes
                answer = os.fork()
                alive.add(answer)
                codes.pop(answer, None)  # An earlier child may have had this id.
            if answer == 0:
                return name, arguments, files
            for file in files:
                os.close(file)
        reap(alive, codes)
        if name == "code":
            answer = codes.get(arguments[0])
        elif name == "signal" and arguments[0] in alive:
            os.kill(*arguments)
        _answer(requests, number, answer)


def _answer(requests: socket.socket, number: int, answer: int | None = None) -> None:
    with contextlib.suppress(OSError):
        requests.send(json.dumps((number, answer)).encode())


def reap(alive: set[int], codes: dict[int, int]) -> None:
    """Collect the exit codes of finished children. Their process ids cannot be reused before this."""
    while alive:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        alive.discard(pid)
        codes[pid] = os.waitstatus_to_exitcode(status)


def warm_up() -> None:
    """Import everything that workers and servers need, without initialising CUDA, which does not survive a fork."""
    for name in (".server_session", ".worker_session", ".launched_mesh", "..server.shard_driver", "safetensors.torch"):
        importlib.import_module(name, "paceline.run.session")
    setup.warm_up_optimizers()


def import_all(statements: list[str], folder: str, path: list[str]) -> None:
    """Run the script's imports up to the first failure, which the worker will report when it loads the script."""
    from paceline.train.patches import function_apply

    os.chdir(folder)
    sys.path[:] = path
    # A worker cannot find references to the native method later, because `serve` freezes these objects.
    with function_apply.through_base_class(), ignoring_errors("running the script's imports in advance", SystemExit):
        for statement in statements:
            exec(statement, {"__name__": "__main__"})


def can_fork() -> bool:
    """Forking is safe only with a single thread and no open accelerator."""
    files = [os.readlink(entry) for entry in Path("/proc/self/fd").iterdir() if entry.is_symlink()]
    return len(os.listdir("/proc/self/task")) == 1 and not any(f.startswith(DEVICES) for f in files)


def output_file() -> int:
    """Return the descriptor of a file without a name, in memory if the kernel allows."""
    try:
        return memfd_create("output")
    except OSError:
        with tempfile.TemporaryFile() as file:
            return os.dup(file.fileno())


def collect_output(file: int) -> None:
    """Redirect stdout and stderr to `file`, replaying earlier output so that logs include messages from imports."""
    earlier = os.pread(1, 1 << 20, 0)
    os.dup2(file, 1)
    os.dup2(file, 2)
    os.close(file)
    while earlier:
        earlier = earlier[os.write(1, earlier) :]


if __name__ == "__main__":
    signals.ignore(signals.SIGINT)
    setup.fast_exit(main(socket.socket(fileno=int(sys.argv[1]))))
