"""Answer a host's `host_environ.ask`: the value of a variable, or whether a file exists on the first machine."""

import contextlib
import json
import os
import socket
import threading

import msgspec

from paceline.launching.ssh.environment import SharedEnvironment

WAIT_S = 60.0
MAX_QUESTION_BYTES = 8 << 20


class Question(msgspec.Struct):
    """Has either `variables`, for `SharedEnvironment.answer`, or `paths` in the project."""

    variables: list[str] = []
    paths: list[str] = []


def connect(environment: SharedEnvironment) -> socket.socket:
    """Return a connection on which a thread answers one question."""
    ours, theirs = socket.socketpair()
    threading.Thread(target=_answer, args=(ours, environment), name="paceline-question", daemon=True).start()
    return theirs


def _answer(sock: socket.socket, environment: SharedEnvironment) -> None:
    sock.settimeout(WAIT_S)
    with sock, sock.makefile("rb") as file, contextlib.suppress(OSError, msgspec.DecodeError):  # The host asks again.
        question = msgspec.json.decode(file.readline(MAX_QUESTION_BYTES), type=Question)
        inside = (path for path in question.paths if not os.path.isabs(path) and ".." not in path.split("/"))
        answer = {"variables": environment.answer(question.variables), "paths": list(filter(os.path.lexists, inside))}
        sock.sendall(json.dumps(answer).encode() + b"\n")
