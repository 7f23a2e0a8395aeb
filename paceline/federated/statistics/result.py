"""`Statistics`, as scripts see it, the file `statistics.json`, and a weights file's reference to it."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from safetensors import SafetensorError, safe_open

from paceline.errors import DataError, JobError
from paceline.federated.declaration import Declaration
from paceline.federated.messages import Pooled
from paceline.utils.atomic_files import write_file

FILE = "statistics.json"
HEADER_KEY = "paceline.inputs"
OTHER_ROWS = (
    "the data differs from that in the statistics, which stay fixed, as do earlier scores. If that data was wrong, "
    "start a new study"
)
CONSTANT = 1e-12
"""A column counts as constant if its deviation is below this share of its mean."""


@dataclass(frozen=True, eq=False)
class Statistics:
    """Exact statistics over all sites' rows, as NumPy arrays with a value for each column. ε does not cover them.

    Attributes:
        count: The number of values that are not NaN. For `class_counts`, the number of rows in each class.
        mean: The mean, or NaN without values.
        variance: The population variance, as from `numpy.var`.
        histogram: The counts between the `edges`, as from `numpy.histogram`, or None without bins.
        edges: The edges of the bins, or None.
        classes: The names of the classes of `class_counts`.
        sites: The number of sites that took part.
        withheld: How many of them left out values because of their `min_count`.
    """

    count: np.ndarray
    mean: np.ndarray
    variance: np.ndarray
    histogram: np.ndarray | None
    edges: np.ndarray | None
    classes: tuple[str, ...]
    sites: int
    withheld: int

    @property
    def std(self) -> np.ndarray:
        """The standard deviation."""
        return np.sqrt(self.variance)

    def standardize(self, values: Any) -> Any:
        """Return `(values - mean) / std`. A constant column is only shifted.

        Args:
            values: A tensor, array or data frame with the columns last. Floats keep their type and device.

        Raises:
            DataError: The columns differ, or one has no values at any site.
        """
        if self.classes or not self.count.all():
            raise DataError("a column has no mean, because its values are missing or withheld", "leave it out")
        if self.mean.ndim and np.shape(values)[-1:] != self.mean.shape:
            raise DataError(f"the values have the shape {list(np.shape(values))}", f"give {len(self.mean)} columns")
        scale = np.where(self.std > CONSTANT * np.abs(self.mean), self.std, 1.0)
        if isinstance(values, torch.Tensor):
            scaled = (values.cpu().double() - torch.tensor(self.mean, device="cpu")) / torch.tensor(scale, device="cpu")
            return scaled.to(values.device, values.dtype if values.is_floating_point() else torch.get_default_dtype())
        result = (values - self.mean) / scale
        return result.astype(values.dtype) if isinstance(values, np.ndarray) and values.dtype.kind == "f" else result


class Stored(msgspec.Struct):
    """The content of `statistics.json`: what a user of the model needs to prepare its inputs."""

    declaration: Declaration = Declaration()
    statistics: dict[str, Pooled] = {}
    run: str = ""


class Inputs(msgspec.Struct):
    """What a weights file records about its model's inputs. It has only the names of the statistics, because ε does not
    cover their values."""

    declaration: Declaration = Declaration()
    statistics: tuple[str, ...] = ()
    run: str = ""


class Inherited(NamedTuple):
    """The `inputs` of a run's initial weights, and those of their `statistics` that were found beside the file."""

    inputs: Inputs = Inputs()
    statistics: Mapping[str, Pooled] = {}


def from_pooled(pooled: Pooled) -> Statistics:
    query = pooled.query
    cells = np.array(pooled.cells, np.int64)
    if query.classes:
        return Statistics(cells, np.empty(0), np.empty(0), None, None, query.classes, pooled.clients, pooled.withheld)
    count = np.array(pooled.count, np.int64).reshape(query.shape)
    mean, variance = (np.where(count, np.reshape(each, query.shape), np.nan) for each in (pooled.mean, pooled.variance))
    histogram = cells.reshape(*query.shape, -1) if query.edges else None
    edges = np.array(query.edges[0] if len(query.edges) == 1 else query.edges) if query.edges else None
    return Statistics(count, mean, variance, histogram, edges, (), pooled.clients, pooled.withheld)


def read(folder: str | os.PathLike[str]) -> dict[str, Statistics]:
    """Return the statistics in a run folder or a site's study folder by name. Raises JobError if they are damaged."""
    return {name: from_pooled(pooled) for name, pooled in load(Path(folder).expanduser()).statistics.items()}


def load(folder: Path, name: str = FILE) -> Stored:
    try:
        return msgspec.json.decode((folder / name).read_bytes(), type=Stored)
    except FileNotFoundError:
        return Stored()
    except (OSError, msgspec.DecodeError) as error:
        raise JobError(f"cannot read {folder / name}: {error}", "restore it from a backup") from None


def header(run: str, declaration: Declaration, statistics: Mapping[str, Pooled]) -> dict[str, str]:
    """Return the metadata for a weights file, which is empty if the script has used neither."""
    inputs = Inputs(declaration, tuple(statistics), run)
    return {} if inputs == Inputs(run=run) else {HEADER_KEY: msgspec.json.encode(inputs).decode()}


def inherited_by(weights: Path) -> Inherited:
    """Read a weights file's `header`, and the statistics of the same run in its folder. Raises JobError."""
    if (inputs := _inputs_of(weights)) is None:
        return Inherited()
    found = (load(weights.parent, name) for name in (_own_name(weights), FILE))
    return Inherited(
        inputs, next((each.statistics for each in found if each.statistics and each.run == inputs.run), {})
    )


def export(model: Path, run: str, declaration: Declaration, statistics: Mapping[str, Pooled]) -> Path:
    """Write the statistics beside an exported file or into an exported folder, and return their path.

    They get the file's name as a prefix if the usual name is taken by something that is still needed.
    """
    folder = model if model.is_dir() else model.parent
    name = _own_name(model) if folder != model and _is_taken(folder, run) else FILE
    write(folder, run, declaration, statistics, name)
    return folder / name


def _own_name(weights: Path) -> str:
    return f"{weights.stem}.{FILE}"


def _inputs_of(weights: Path) -> Inputs | None:
    with safe_open(weights, framework="pt") as file:
        text = (file.metadata() or {}).get(HEADER_KEY)
    try:
        return None if text is None else msgspec.json.decode(text, type=Inputs)
    except msgspec.DecodeError as error:
        raise JobError(f"cannot read {HEADER_KEY} in {weights}: {error}", "export the model again") from None


def _is_taken(folder: Path, run: str) -> bool:
    """Return whether the folder's `FILE` is not paceline's, or belongs to another run that has weights there."""
    if not (folder / FILE).exists():
        return False
    with contextlib.suppress(JobError, OSError, SafetensorError):
        if owner := load(folder).run:
            headers = (_inputs_of(each) for each in folder.glob("*.safetensors"))
            is_needed = (folder / "federation.toml").exists() or any(each and each.run == owner for each in headers)
            return owner != run and is_needed
    return True


def write(folder: Path, run: str, declaration: Declaration, statistics: Mapping[str, Pooled], name: str = FILE) -> None:
    """Replace the file, or remove it if there is nothing to store. Raises SaveError."""
    if (stored := Stored(declaration, dict(statistics), run)) == Stored(run=run):
        (folder / name).unlink(missing_ok=True)
        return
    write_file(folder / name, msgspec.json.format(msgspec.json.encode(stored)) + b"\n")
