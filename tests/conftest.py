"""What holds for all tests: one torch thread, and hypothesis without a clock (and without chance where CI is set). With
`--quick`, a test is skipped when it starts a process."""

from __future__ import annotations

import functools
import gc
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import settings

import paceline
from paceline.runtime.process import fork_client

torch.set_num_threads(1)
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job is deaf to it, and its children
settings.register_profile("paceline", deadline=None, derandomize="CI" in os.environ)
settings.load_profile("paceline")

STARTS_PROCESS = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="skip tests that start processes")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt the imported libraries from garbage collection. Scanning them dominates every full collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Tests of devices have processes of their own: `pytest tests/devices`."""
    named = any(Path(word.partition("::")[0]).parts[:2] == ("tests", "devices") for word in config.args)
    return True if collection_path == Path(__file__).parent / "devices" and not named else None


@pytest.fixture(params=[False, True], ids=["gloo", "links"])
def run_ranks(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """Run a pipeline test over torch.distributed, and again over the links of joined machines."""
    from tests.support import ranks

    return functools.partial(ranks.run_ranks, links=request.param)


@pytest.fixture(autouse=True)
def _quick(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.config.getoption("--quick"):
        starts = ((subprocess.Popen, "__init__"), (BaseProcess, "start"), (os, "fork"), (paceline, "serve"))
        for place, name in (*starts, (fork_client, "_start")):  # That one would skip in a thread.
            skip = functools.wraps(getattr(place, name))(lambda *_, **__: _skip(request.node))
            monkeypatch.setattr(place, name, skip)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Skip a test whose worker thread has tried to start a process, which the run reports as a failure."""
    try:
        yield
    finally:
        if item.stash.get(STARTS_PROCESS, False):
            _skip(item)


@pytest.fixture(autouse=True)
def _keep_fork_server() -> Iterator[None]:
    """A test that changes the environment evicts the usual fork server. Restore it, since a new one takes seconds."""
    usual = {key: server for key, server in fork_client._cached.items() if key == fork_client._inherited()}
    yield
    fork_client._cached.update(usual | fork_client._cached)


def _skip(item: pytest.Item) -> None:
    item.stash[STARTS_PROCESS] = True
    pytest.skip("it starts a process")
