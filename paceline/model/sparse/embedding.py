"""An embedding module that fetches only the rows a batch needs, and sends back only their gradients."""

import contextlib
import functools
import re
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Literal, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.errors import ModelError
from paceline.model.sparse.table_shard import TableShard, merge
from paceline.model.table_spec import Adagrad, Evict, RowRule, TableSpec
from paceline.model.tensor_bytes import dtype_name, dtype_of

NAME = re.compile(r"\w[\w.-]*")
"""Table names are used as file names."""

IDS = "ids"
ROWS = "rows"
"""A table's keys in a state dict."""

_leaves_rows_out = ContextVar("leaves_rows_out", default=False)


class RowSource(Protocol):
    """Storage for a table's rows, on the servers or in this process."""

    def read(self, ids: np.ndarray) -> Tensor:
        """Return a copy of the rows [n, dim] for unique `ids` [n]."""

    def trained(self) -> tuple[np.ndarray, Tensor]:
        """Return the ids [n] of all rows that have been updated, ascending, and a copy of those rows [n, dim]."""


class RemoteRowSource(RowSource, Protocol):
    """Row storage on the servers."""

    def prefetch(self, ids: np.ndarray, steps: int) -> None:
        """Request rows that will be read `steps` updates from now."""


class Embedding(nn.Module):
    """A replacement for `nn.Embedding` or `nn.EmbeddingBag` whose rows are sharded over the parameter servers.

    A row takes memory only after its first update. Rows are not parameters: `rule` updates them, with this module's
    `lr`. After `worker.prepare`, `optimizer.step()` applies their gradients and `optimizer.zero_grad()` clears them.
    Outside a run, the rows stay in this process and `update()` applies the gradients.

    The state dict has the `ids` and `rows` that have been updated. All other rows follow from `init`, `scale` and
    `seed`. In a run, `state_dict()` fetches them from the servers, and `load_state_dict` cannot change them.

    Args:
        rows: The number of rows, or None to accept any 64-bit id.
        dim: The size of each row.
        init: The distribution of initial values.
        scale: The standard deviation for "normal", or the bound for "uniform".
        rule: The row optimizer. The default is `Adagrad()`.
        mode: None to act like `nn.Embedding`; "sum" or "mean" to act like `nn.EmbeddingBag`.
        padding_idx: An id whose row is zero and is not trained.
        max_staleness: For how many updates a worker may reuse a cached row.
        evict: When to drop rows. By default they are kept.
        seed: Determines a row's initial values, together with its id.
        dtype: `torch.float32` or `torch.float64`.
        name: The table's name. The default is the module's path in the model.

    Raises:
        ModelError: An argument is out of range.
    """

    def __init__(
        self,
        rows: int | None,
        dim: int,
        *,
        init: Literal["normal", "uniform", "zeros"] = "normal",
        scale: float = 1.0,
        rule: RowRule | None = None,
        mode: Literal["sum", "mean"] | None = None,
        padding_idx: int | None = None,
        max_staleness: int = 0,
        evict: Evict | None = None,
        seed: int = 0,
        dtype: torch.dtype = torch.float32,
        name: str | None = None,
    ) -> None:
        super().__init__()
        if (rows is not None and rows < 1) or dim < 1:
            raise ModelError(f"an embedding of {rows} rows of {dim}", "give 1 or more of each; rows=None is any id")
        if mode not in (None, "sum", "mean"):
            raise ModelError(f"mode = {mode!r}", 'use None, "sum" or "mean"')
        if init not in ("normal", "uniform", "zeros"):
            raise ModelError(f"init = {init!r}", 'use "normal", "uniform" or "zeros"')
        if dtype not in (torch.float32, torch.float64):
            raise ModelError(f"an embedding of {dtype}", "use torch.float32 or torch.float64")
        if max_staleness < 0:
            raise ModelError(f"max_staleness = {max_staleness}", "give a number of versions, 0 or more")
        if padding_idx is not None and rows is not None:
            if not -rows <= padding_idx < rows:
                raise ModelError(f"padding_idx = {padding_idx} in a table of {rows} rows", "give one of its rows")
            padding_idx %= rows
        self.mode = mode
        self.padding_idx = padding_idx
        self._trains = True
        self.max_staleness = max_staleness
        rule = Adagrad() if rule is None else rule
        evict = Evict() if evict is None else evict
        self.spec = TableSpec(name or "", rows or 0, dim, dtype_name(dtype), init, scale, seed, rule, evict)
        self.lr = rule.lr
        self._table: TableShard | None = None
        self._remote: RemoteRowSource | None = None
        self._gradients: list[tuple[np.ndarray, Tensor]] = []
        self.arrivals = 0

    def forward(self, ids: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        """Look up rows, and reduce them by bag if `mode` is set.

        Args:
            ids: Integer ids. With a mode and no `offsets`, each row of this matrix is a bag.
            offsets: The start of each bag in one-dimensional `ids`.
            per_sample_weights: A weight for each id, as in `nn.EmbeddingBag`.

        Returns:
            A tensor of shape [..., dim], or [bags, dim] with a mode.

        Raises:
            ModelError: An id is out of range or not an integer, or bag arguments are given without a mode.
        """
        if self.mode is None and not (offsets is None and per_sample_weights is None):
            raise ModelError("offsets or per_sample_weights without a mode", 'give the Embedding mode="sum" or "mean"')
        keys, inverse = self.distinct(ids)
        rows = self.home.read(keys)
        padding = None if self.padding_idx is None else np.flatnonzero(keys == self.padding_idx)
        skip = int(padding[0]) if padding is not None and padding.size else None
        if skip is not None:
            rows[skip] = 0
        inverse = inverse.view(ids.shape).to(ids.device)
        rows = rows.to(ids.device)
        if torch.is_grad_enabled() and self._trains:  # gradients stay on the device, so backward does not block
            rows.requires_grad_().register_post_accumulate_grad_hook(functools.partial(self._on_gradient, keys))
        if self.mode is None:
            return functional.embedding(inverse, rows, skip)
        return functional.embedding_bag(
            inverse, rows, offsets, mode=self.mode, per_sample_weights=per_sample_weights, padding_idx=skip
        )

    def distinct(self, ids: Tensor) -> tuple[np.ndarray, Tensor]:
        """Return the sorted unique ids and the inverse indices. Raises ModelError for an invalid id."""
        if ids.dtype not in (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8):
            raise ModelError(f"ids of {ids.dtype}", "give integers: torch.int64 or torch.int32")
        unique, inverse = torch.unique(ids.detach().reshape(-1).to("cpu", torch.int64), return_inverse=True)
        keys = unique.numpy()
        if self.spec.rows and keys.size and not 0 <= keys[0] <= keys[-1] < self.spec.rows:
            wrong = keys[0] if keys[0] < 0 else keys[-1]
            raise ModelError(f"id {wrong} in a table of {self.spec.rows} rows", "use 0 to rows - 1, or set rows=None")
        return keys, inverse

    def prefetch(self, ids: Tensor, steps: int) -> None:
        """Request the rows for a batch that is `steps` updates ahead. Outside a run, do nothing."""
        if self._remote is not None:
            self._remote.prefetch(self.distinct(ids)[0], steps)

    def requires_grad_(self, requires_grad: bool = True) -> Embedding:
        """Freeze or unfreeze the table."""
        self._trains = requires_grad
        return super().requires_grad_(requires_grad)

    def _on_gradient(self, ids: np.ndarray, rows: Tensor) -> None:
        assert rows.grad is not None
        self._gradients.append((ids, rows.grad))
        self.arrivals += 1
        rows.grad = None  # a second backward through the same graph adds to the list, not to this

    def scale_gradients(self, factor: float) -> None:
        """Multiply the accumulated gradients by `factor`."""
        for _, gradient in self._gradients:
            gradient.mul_(factor)

    @property
    def has_gradients(self) -> bool:
        """Whether any gradients have accumulated since the last step."""
        return bool(self._gradients)

    def gradients(self) -> list[tuple[np.ndarray, Tensor]]:
        """Remove and return the accumulated ids [n] and gradients [n, dim], one pair per lookup."""
        found = self._gradients
        self._gradients = []
        return [(ids, rows.cpu()) for ids, rows in found]

    def update(self, version: int = 0) -> None:
        """Apply the gradients to the local table. Raises ModelError within a run."""
        if self._remote is not None:
            raise ModelError("update() of an embedding in a run", "call optimizer.step() instead")
        table = self.local()
        ids, gradients = merge([(1.0, ids, gradient) for ids, gradient in self.gradients()])
        table.update(ids, gradients, version, self.lr)

    @property
    def home(self) -> RowSource:
        """The storage that rows are read from."""
        return self._remote if self._remote is not None else self.local()

    def local(self) -> TableShard:
        """Return the in-process table, creating it on first use."""
        if self._table is None:
            self._table = TableShard(self.spec, 0, 1)
        return self._table

    def move(self, home: RemoteRowSource, spec: TableSpec) -> None:
        """Switch to storage on the servers. Raises ModelError if the local table has been trained."""
        if self._table is not None and len(self._table):
            what = f"table {spec.name} was trained before prepare(), or loaded, and those rows would be lost"
            raise ModelError(what, "prepare the model first, or continue the earlier run with --resume")
        self._table = None
        self._remote = home
        self.spec = spec

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if _leaves_rows_out.get():
            destination[prefix + IDS] = destination[prefix + ROWS] = torch.empty(0, device="cpu")
            return
        ids, rows = self.home.trained()
        destination[prefix + IDS] = torch.from_numpy(ids)
        destination[prefix + ROWS] = rows

    def _load_from_state_dict(
        self, state_dict: dict[str, Any], prefix: str, metadata: Any, strict: bool, missing: list[str], *rest: Any
    ) -> None:
        keys = [prefix + IDS, prefix + ROWS]
        others = {key: value for key, value in state_dict.items() if key not in keys}
        super()._load_from_state_dict(others, prefix, metadata, strict, missing, *rest)
        if absent := [key for key in keys if key not in state_dict]:
            missing.extend(absent)
        else:
            self._load_rows(*(state_dict[key].detach().cpu() for key in keys))

    def _load_rows(self, ids: Tensor, rows: Tensor) -> None:
        """Replace the table. Raises ModelError if the rows do not fit it, or would have to change on the servers."""
        keys, places = self.distinct(ids)
        if rows.shape != (len(keys), self.spec.dim):
            what = f"the state dict has {tuple(rows.shape)} values for {len(keys)} rows of {self.spec.dim}"
            raise ModelError(what, "build the Embedding as the script did")
        rows = rows[torch.argsort(places)].to(dtype_of(self.spec.dtype))
        if self._remote is None:
            self._table = TableShard(self.spec, 0, 1)
            self._table.assign(keys, rows)
            return
        own_ids, own_rows = self._remote.trained()
        if not (np.array_equal(keys, own_ids) and torch.equal(rows, own_rows)):
            what = f"table {self.spec.name} lives on the run's servers, where load_state_dict() cannot change its rows"
            raise ModelError(what, "load the state dict into a new model, or continue the run with --resume")

    def extra_repr(self) -> str:
        rows = self.spec.rows or "any"
        return f"{rows}, {self.spec.dim}, rule={type(self.spec.rule).__name__}" + (
            f", mode={self.mode}" if self.mode else ""
        )


@contextlib.contextmanager
def without_rows() -> Iterator[None]:
    """Let this thread's `state_dict()` calls give empty tensors for all tables, and fetch nothing."""
    token = _leaves_rows_out.set(True)
    try:
        yield
    finally:
        _leaves_rows_out.reset(token)


def find_embeddings(model: nn.Module) -> dict[str, Embedding]:
    """Return the model's sparse embeddings by table name. Raises ModelError for an invalid or duplicate name."""
    found: dict[str, Embedding] = {}
    for path, module in model.named_modules():
        if isinstance(module, Embedding):
            name = module.spec.name or path or "table"
            if not NAME.fullmatch(name):
                raise ModelError(
                    f"invalid table name {name!r}", "use letters, digits and _, with . or - after the start"
                )
            if name in found:
                raise ModelError(f"two tables are called {name}", "give each Embedding a unique name")
            found[name] = module
    return found


def refuse_embeddings(model: nn.Module, why: str, fix: str) -> None:
    """Raise ModelError if the model has a sparse table. For backends that do not support them."""
    if tables := find_embeddings(model):
        raise ModelError(f"table {next(iter(tables))} lives on servers, and {why}", fix)
