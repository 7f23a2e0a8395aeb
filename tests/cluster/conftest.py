"""These tests need root for their network namespaces. Only `make cluster` collects them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.links.emulation import namespaces
from tests.cluster.host import Host


@pytest.fixture(autouse=True)
def _needs_namespaces() -> None:
    if reason := namespaces.why_unavailable():
        pytest.skip(reason)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with namespaces.star(1, 1e9) as (name,), Host(name, tmp_path) as made:
        yield made
