"""Run a Python command line in a fork of an interpreter that has imported PyTorch, which saves seconds each time.

The process has its own environment, folder, session and random seeds, and exits as any interpreter does. Unlike a new
interpreter, it has the hash seed 0 and starts with one PyTorch thread, and variables that Python or PyTorch read at
their start have no effect, except PYTHONPATH. A test of how a process starts must use `subprocess`.
"""

import atexit
import contextlib
import functools
import gc
import importlib
import io
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import ModuleType
from unittest import mock

from paceline.launching.processes import fork_client, setup
from paceline.launching.processes.fork_client import ForkedProcess, ForkServer
from paceline.launching.processes.interpreter import THREADS, environment
from paceline.links.emulation import namespaces
from paceline.run.session import fork_server

HASH_SEED = {"PYTHONHASHSEED": "0"}
SERVER_VARIABLES = os.environ | HASH_SEED | dict.fromkeys(THREADS, "1")

PRELOADED = ["torch._dynamo"]
"""What the interpreter imports before its first fork. Every optimizer imports this module."""


class WarmPython(ForkedProcess):
    """Runs `python WORDS...`, for a script or `-m MODULE`, with the methods of `subprocess.Popen`.

    `output` is the file or descriptor for stdout and stderr. Without it, `communicate` returns their texts. `namespace`
    names a network namespace to run in.
    """

    def __init__(self, words, output=None, cwd=".", env=os.environ, namespace=""):
        self.args = [*map(str, words)]
        request = self.args, os.path.abspath(cwd), env | HASH_SEED, namespace
        server, _ = _server()
        self._outputs = [tempfile.TemporaryFile("w+") if output is None else output for _ in range(2)]  # noqa: SIM115
        files = [each if isinstance(each, int) else each.fileno() for each in self._outputs]
        super().__init__(server, server.request("fork", *request, files=files))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    @property
    def returncode(self):
        return self.poll()

    def wait(self, timeout):
        until_s = time.monotonic() + timeout
        while self.poll() is None:
            if time.monotonic() > until_s:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(0.05)
        return self.returncode

    def communicate(self, timeout):
        try:
            self.wait(timeout)
        finally:
            self.kill()
        for file in self._outputs:
            file.seek(0)
        return tuple(file.read() for file in self._outputs)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def run_warm(words, timeout_s, cwd=".", env=os.environ):
    """Run `python WORDS...` to its end, and return what `subprocess.run` would."""
    process = WarmPython(words, cwd=cwd, env=env)
    stdout, stderr = process.communicate(timeout_s)
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


@contextlib.contextmanager
def preloading(*modules):
    """Fork the block's processes from an interpreter of their own, which has also imported these modules."""
    _server.cache_clear()
    try:
        with mock.patch(f"{__name__}.PRELOADED", [*PRELOADED, *modules]):
            yield
    finally:
        _server.cache_clear()


@functools.cache
def _server():
    """Return the connection to this process's server, and the server's process, which exits when that closes."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__, str(theirs.fileno()), *PRELOADED],
            env=SERVER_VARIABLES,
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
    return ForkServer(ours), process


def _serve(requests, modules):
    gc.disable()
    sys.modules["triton"] = None  # At each exit, it would report the objects that `serve` freezes as leaks.
    for name in modules:
        importlib.import_module(name)
    del sys.modules["triton"]
    _, (words, cwd, env, namespace), outputs = fork_server.serve(requests)  # Only the forks return.
    requests.close()
    gc.enable()
    _set_up_process(outputs, cwd, env, namespace)
    if words[:2] == ["-m", "paceline"]:
        fork_client._start = start_fork_server
    _run(words)


def _set_up_process(outputs, cwd, env, namespace):
    import numpy as np
    import torch

    for number, output in enumerate(outputs, 1):
        os.dup2(output, number)
        os.close(output)
    sys.stdout = sys.__stdout__ = _reopened(sys.stdout)
    sys.stderr = sys.__stderr__ = _reopened(sys.stderr)
    os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if namespace:
        namespaces.enter(namespace)
    # These are as in a terminal, although background jobs ignore SIGINT, and `nohup` ignores SIGHUP.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    torch.seed()
    np.random.seed()


def _reopened(stream):
    """A stream remembers whether its first file could seek, which a terminal or a pipe cannot."""
    binary = open(stream.fileno(), "wb", 0 if stream.write_through else -1, closefd=False)  # noqa: SIM115
    by_line = stream.line_buffering or binary.isatty()
    return io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", by_line, stream.write_through)


def start_fork_server(otherwise=fork_client._start):
    """Fork a command's fork server from it, with all of its imports. Call this before a run has opened any file."""
    if not fork_server.can_fork():
        return otherwise()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork():
        theirs.close()
        return ForkServer(ours)
    ours.close()
    if "_pytest" in sys.modules:  # Its exit handler deletes old folders, for longer than a server may take to exit.
        atexit._clear()
    os.setsid()
    os.environb.update(environment(threads=1))
    os.dup2(os.open(os.devnull, os.O_RDWR), 1)
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    return setup.fast_exit(fork_server.main(theirs))


def _run(words):
    sys.orig_argv = [sys.executable, *words]
    sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    # The main module must outlast the script, for its exit handlers. The public functions of runpy remove it.
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    if words[0] == "-m":
        sys.argv = ["-m", *words[2:]]
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(words[1])
    else:
        script = Path(words[0]).absolute()
        sys.argv, main.__file__ = words, str(script)
        sys.path.insert(0, str(script.parent))
        exec(compile(script.read_bytes(), script, "exec"), vars(main))


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:])
