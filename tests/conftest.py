"""What holds for all tests: one torch thread, and hypothesis without a clock (and without chance where CI is set)."""

import functools
import gc
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import settings
from torch.nn.parallel import DistributedDataParallel

from paceline.federated import partitions
from paceline.launching.processes import fork_client
from paceline.utils import advice
from tests import tiers

torch.set_num_threads(1)
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job is deaf to it, and its children
# Garbage of earlier tests can own native threads. A fork lacks those, and would crash if it collected that garbage.
os.register_at_fork(after_in_child=gc.freeze)
settings.register_profile("paceline", deadline=None, derandomize="CI" in os.environ)
settings.load_profile("paceline")


def pytest_addoption(parser: pytest.Parser) -> None:
    tiers.add_options(parser)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(tiers.Tiers(config))
    # Sites list their folders there. One value serves all tests, because a changed environment evicts the fork server.
    os.environ["XDG_STATE_HOME"] = state_home = tempfile.mkdtemp(prefix="paceline-state-")
    config.add_cleanup(functools.partial(shutil.rmtree, state_home, ignore_errors=True))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt the imported libraries from garbage collection. Scanning them dominates every full collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_unconfigure() -> None:
    gc.unfreeze()  # Triton would report its frozen objects as leaks at exit.


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Tests of devices have processes of their own: `pytest tests/devices`."""
    named = any(Path(word.partition("::")[0]).parts[:2] == ("tests", "devices") for word in config.args)
    return True if collection_path == Path(__file__).parent / "devices" and not named else None


@pytest.fixture(autouse=True)
def _advice_for_train_functions() -> None:
    """An earlier test may have supervised an unmodified program in this process."""
    advice.has_worker = True


@pytest.fixture(params=[False, True], ids=["gloo", "links"])
def run_ranks(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """Run a pipeline test over torch.distributed, and again over the links of joined machines."""
    from tests.support import ranks

    return functools.partial(ranks.run_ranks, links=request.param)


@pytest.fixture(autouse=True)
def _keep_fork_server() -> Iterator[None]:
    """A test that changes the environment evicts the usual fork server. Restore it, since a new one takes seconds."""
    usual = {key: server for key, server in fork_client._cached.items() if key == fork_client._inherited()}
    yield
    fork_client._cached.update(usual | fork_client._cached)


@pytest.fixture(autouse=True)
def _forget_ddp_forward() -> None:
    """DDP saves and restores a class attribute around each forward pass. Ranks in threads can leave it set."""
    DistributedDataParallel._active_ddp_module = None


@pytest.fixture(autouse=True)
def _forget_sites() -> None:
    """Tests use the same names for their sites, whose privacy ledgers must not add up."""
    shutil.rmtree(Path(os.environ["XDG_STATE_HOME"], "paceline"), ignore_errors=True)


@pytest.fixture(autouse=True)
def _forget_partitions() -> None:
    """A federation from 0.1.0 does not resume in a process that has drawn today's partitions, as earlier tests do."""
    partitions._Default.has_drawn_by_label = False
