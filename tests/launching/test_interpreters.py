"""Pythons that lack optional system calls, and the libraries that a child interpreter imports."""

import errno
import fcntl
import os
import signal
import site
import socket
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.errors import AddressError
from paceline.launching.processes import interpreter
from paceline.links.transport import shared_memory
from paceline.run.launcher.threads import launch_threads
from paceline.run.session import fork_server
from paceline.utils import posix
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, values

OPTIONAL = {
    os: ("memfd_create", "MFD_", "pidfd_", "posix_fa", "POSIX_FADV", "sched_get", "sched_set", "SCHED_"),
    fcntl: ("F_ADD_SEALS", "F_GET_SEALS", "F_SEAL_"),
    signal: ("sigwaitinfo", "pidfd_"),
    socket: ("SO_PEERCRED", "TCP_KEEP", "TCP_USER_TIMEOUT"),
}
"""The beginnings of the names that the builds of conda-forge, uv or macOS lack."""


@pytest.fixture(params=["C library", "system call", "nothing"])
def offered(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Remove all optional names, and return what still offers `memfd_create`."""
    for module, beginnings in OPTIONAL.items():
        for name in [each for each in dir(module) if each.startswith(beginnings)]:
            monkeypatch.delattr(module, name)
    if request.param != "C library":
        monkeypatch.setattr(posix, "libc", types.SimpleNamespace(syscall=posix.libc.syscall))
    if request.param == "nothing":
        monkeypatch.setattr(posix, "MEMFD_SYSCALLS", {})
    shared_memory.is_available.cache_clear()
    yield request.param
    shared_memory.is_available.cache_clear()


def fit(worker: Any = None) -> Any:
    model = small_model()
    optimizer = OPTIMIZERS["sgd"](model.parameters())
    if worker:
        model, optimizer = worker.prepare(model, optimizer)
    for _ in range(3):
        mse(model, *regression(8)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def test_memory_is_shared_if_the_kernel_can(offered: str) -> None:
    if offered == "nothing":
        with pytest.raises(AddressError, match="no shared memory"):
            shared_memory.Segment.create(8)
        return
    segment = shared_memory.Segment.create(8)
    segment.view(0, 8)[:] = b"paceline"
    assert shared_memory.Segment.attach(segment.path, 8).view(0, 8) == b"paceline"
    with pytest.raises(OSError, match=os.strerror(errno.EPERM)):
        os.truncate(segment.path, 1)


@pytest.mark.usefixtures("offered")
@pytest.mark.parametrize("via", ["servers", "allreduce:links", "gossip"])
def test_workers_train_without_optional_calls(via: str, tmp_path: Path) -> None:
    run = launch_threads(fit, workers=2, via=via, runs=str(tmp_path), lease_s=1000.0)
    assert difference(run.weights(), values(fit())) < 1e-9


@pytest.mark.usefixtures("offered")
def test_the_fork_server_has_a_file_for_its_output() -> None:
    with open(fork_server.output_file(), "wb", buffering=0) as file:
        file.write(b"warning")
        assert os.pread(file.fileno(), 100, 0) == b"warning"


@pytest.mark.parametrize(
    ("home", "given", "expected"),
    [
        ("site", "", ""),
        ("site", "chosen", "chosen"),
        ("clone", "", "clone"),
        ("clone", "chosen", "chosen clone"),
        ("clone", "chosen clone", "chosen clone"),
        ("clone", "older chosen", "clone older chosen"),
    ],
)
def test_children_keep_the_order_of_pythonpath(
    home: str, given: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def path(names: str) -> str:
        return os.pathsep.join(str(tmp_path / name) for name in names.split())

    for name in ("site", "clone", "older"):
        (tmp_path / name / "paceline").mkdir(parents=True)
        (tmp_path / name / "paceline" / "__init__.py").touch()
    monkeypatch.setattr(paceline, "__file__", str(tmp_path / home / "paceline" / "__init__.py"))
    monkeypatch.setattr(site, "getsitepackages", lambda: [path("site")])
    monkeypatch.setenv("PYTHONPATH", path(given))
    assert interpreter.environment(1)[b"PYTHONPATH"].decode() == path(expected)
