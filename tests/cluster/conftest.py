"""These tests need root for their network namespaces. Only `make cluster` collects them."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from paceline.links.emulation import namespaces
from tests.cluster.host import Host
from tests.cluster.ssh_lab import PROGRAM, Lab
from tests.support import ssh_server
from tests.support.terminals import execute


@pytest.fixture(autouse=True)
def _needs_namespaces() -> None:
    if reason := namespaces.why_unavailable():
        pytest.skip(reason)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with namespaces.star(1, 1e9) as (name,), Host(name, tmp_path) as made:
        yield made


@pytest.fixture
def lab(tmp_path):
    if reason := ssh_server.why_unavailable():
        pytest.skip(reason)
    with Lab(tmp_path) as made:
        yield made


@pytest.fixture(scope="session")
def plain_weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    (folder / "train.py").write_text(PROGRAM)
    execute(folder, "python train.py", GATES=str(folder))
    return torch.load(folder / "weights.pt")
