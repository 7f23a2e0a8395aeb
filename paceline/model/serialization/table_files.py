"""Save and load sparse tables: one safetensors file per table and shard, with ids, rows and optimizer state."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from paceline.errors import ModelError, SaveError, nearest
from paceline.model.serialization.tensor_file import FORMAT_KEY, check_format, save_tensors
from paceline.model.sparse.embedding import IDS, ROWS
from paceline.model.sparse.table_shard import TableShard

FORMAT_VERSION = 1


def save_tables(tables: Sequence[TableShard], folder: Path, shard: int) -> None:
    """Write each table of a shard atomically. Raises SaveError after trying all of them."""
    errors = []
    for table in tables:
        ids, rows, state = table.export()
        tensors = {"ids": torch.from_numpy(ids), "rows": rows.contiguous(), "state": state.contiguous()}
        try:
            save_tensors(tensors, folder / f"{table.spec.name}.{shard}.safetensors", {FORMAT_KEY: str(FORMAT_VERSION)})
        except SaveError as error:
            errors.append(error)
    if errors:
        what, fix = ("; ".join(dict.fromkeys(texts)) for texts in zip(*[(e.what, e.fix) for e in errors], strict=True))
        raise SaveError(what, fix)


def load_table(folder: Path, name: str, count: int | None = None) -> tuple[np.ndarray, Tensor]:
    """Return a table's updated ids [n], ascending, and their rows [n, dim], from all shards. Raises ModelError for an
    unknown table, and SaveError for a newer format. With `count`, only so many shards are read."""
    from safetensors import safe_open

    files = _table_of_each_file(folder)
    if name not in files.values():
        raise ModelError(f"the run has no table {name!r}", nearest(name, sorted(set(files.values()))))
    shards = {path: safe_open(path, framework="pt") for path in sorted(files) if files[path] == name}
    shards = {path: file for path, file in shards.items() if count is None or int(path.suffixes[-2][1:]) < count}
    for path, file in shards.items():
        check_format(path, file.metadata(), FORMAT_VERSION)
    ids, rows = (torch.cat([file.get_tensor(key) for file in shards.values()]) for key in ("ids", "rows"))
    order = torch.argsort(ids)
    return ids[order].numpy(), rows[order]


def table_names(folder: Path) -> list[str]:
    """Return the names of the tables that have files in `folder`."""
    return sorted(set(_table_of_each_file(folder).values()))


def table_weights(folder: Path, prefixes: Mapping[str, str], shards: int) -> dict[str, Tensor]:
    """Return the state dict entries of the tables that `prefixes` maps to. Raises ModelError and SaveError.

    Args:
        shards: The run's number of servers. Further files are from before a resume with fewer of them.
    """
    weights = {}
    for prefix, name in prefixes.items():
        for path in (folder / f"{name}.{shard}.safetensors" for shard in range(shards)):
            if not path.exists():
                what = f"the run lacks {path}, which has trained rows of table {name}"
                raise ModelError(
                    what, "copy it there from that server's machine, and build the model as the script did"
                )
        ids, rows = load_table(folder, name, shards)
        weights[prefix + IDS] = torch.from_numpy(ids)
        weights[prefix + ROWS] = rows
    return weights


def _table_of_each_file(folder: Path) -> dict[Path, str]:
    return {path: path.name.removesuffix(".safetensors").rpartition(".")[0] for path in folder.glob("*.safetensors")}
