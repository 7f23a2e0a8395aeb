"""Weights and table files carry a format version. Files without one still load, and newer ones raise."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load, save_file
from torch import nn

from paceline.errors import SaveError
from paceline.model.serialization.frozen_archive import header_reserve
from paceline.model.serialization.table_files import save_tables
from paceline.model.serialization.tensor_file import write_tensors
from paceline.model.serialization.weights_file import complete_weights, save_weights
from paceline.model.sparse.table_shard import TableShard
from paceline.model.table_spec import SGD, TableSpec
from paceline.model.tensor_hashes import digest_of
from paceline.store.export import export
from paceline.store.run import Run
from paceline.utils.atomic_files import ARCHIVE

KEY = "paceline.format_version"


def replace_version(path: Path, version: str | None) -> None:
    """Check that a file has version 1, and rewrite it with another version or none."""
    metadata = safe_open(path, "pt").metadata()
    assert metadata.pop(KEY) == "1"
    save_file(load(path.read_bytes()), path, metadata | {KEY: version} if version else metadata or None)


@pytest.fixture(params=["direct", "from archive", "uploaded"])
def model(request: pytest.FixtureRequest, tmp_path: Path) -> nn.Module:
    """A model whose weights file was written in each of the three possible ways."""
    model, path = nn.Linear(2, 2), tmp_path / "model.safetensors"
    write_tensors({"bias": model.bias}, tmp_path / ARCHIVE, header_reserve(model.state_dict()))
    archived = None if request.param == "direct" else {"bias": digest_of(model.bias)}
    if request.param == "uploaded":
        save_weights(model, tmp_path / "upload", 7, archived, upload=True)
        complete_weights(tmp_path / "upload", tmp_path / ARCHIVE, path)
    else:
        save_weights(model, path, 7, archived)
    assert (tmp_path / ARCHIVE).exists() == (request.param != "from archive")
    return model


@pytest.fixture
def table_file(tmp_path: Path) -> Path:
    """The second of a table's two shard files."""
    for shard in range(2):
        table = TableShard(TableSpec("users", 0, 1, init="zeros", rule=SGD(1.0)))
        table.update(np.array([5 - shard]), torch.tensor([[shard + 1.0]]), 1)
        save_tables([table], tmp_path / "tables", shard)
    return tmp_path / "tables" / "users.1.safetensors"


def test_weights_without_a_version_load(tmp_path: Path, model: nn.Module) -> None:
    replace_version(tmp_path / "model.safetensors", None)
    torch.testing.assert_close(Run(tmp_path).weights(), model.state_dict())


@pytest.mark.parametrize("version", ["3", "10", "next"])
def test_newer_weights_raise(tmp_path: Path, model: nn.Module, version: str) -> None:
    replace_version(tmp_path / "model.safetensors", version)
    for read in (lambda: Run(tmp_path).load_into(model), lambda: export(tmp_path, tmp_path / "out.safetensors")):
        with pytest.raises(SaveError, match=f"format version {version}, .* version 2; upgrade"):
            read()


def test_a_table_without_a_version_loads(tmp_path: Path, table_file: Path) -> None:
    replace_version(table_file, None)
    ids, rows = Run(tmp_path).table("users")
    assert (ids.tolist(), rows.tolist()) == ([4, 5], [[-2.0], [-1.0]])


def test_a_newer_table_raises(tmp_path: Path, table_file: Path) -> None:
    replace_version(table_file, "2")
    with pytest.raises(SaveError, match=r"users\.1\.safetensors has format version 2, .* version 1; upgrade"):
        Run(tmp_path).table("users")
