"""Split a data set among simulated clients. Each function returns row indices, and uses each row exactly once."""

import contextlib
import hashlib
import math
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sized
from numbers import Integral, Real
from typing import Any, Literal

import numpy as np

from paceline.errors import DataError

__all__ = ["by_id", "dirichlet", "iid"]

Method = Literal["by_label", "sequential"]


def iid(examples: int | Sized, clients: int, *, seed: int = 0) -> list[list[int]]:
    """Split rows at random into partitions whose sizes differ by at most one.

    Args:
        examples: The data set, or its length.
        clients: The number of partitions.
        seed: The seed of the split.

    Returns:
        Each client's row indices, in random order.

    Raises:
        DataError: There are fewer examples than clients.

    >>> [len(rows) for rows in iid(10, 3)]
    [4, 3, 3]
    """
    count = len(examples) if isinstance(examples, Sized) else examples
    _check_counts(examples=count, clients=clients, min_size=1, seed=seed)
    return [rows.tolist() for rows in np.array_split(np.random.default_rng(seed).permutation(count), clients)]


def dirichlet(
    labels: Iterable[Any],
    clients: int,
    alpha: float = 0.5,
    *,
    min_size: int = 1,
    seed: int = 0,
    method: Method | None = None,
) -> list[list[int]]:
    """Divide each class among the clients in shares drawn from Dirichlet(alpha), which skews labels and sizes.

    By default, a class's shares depend on its label and `seed`, but not on the rows. With one seed, a training set and
    its test set therefore give each client the same mix of classes.

    Args:
        labels: The class of each row.
        clients: The number of partitions.
        alpha: The concentration. At 0.1 a client has few classes, and at 100 the split is almost IID.
        min_size: The fewest rows of a client. A smaller client takes rows from the largest, so no draw is repeated.
        seed: The seed of the split.
        method: "by_label" is described above. "sequential" draws all shares and rows from one generator, so they also
            depend on the order and number of the rows. Only the resume of a run from 0.1.0 needs it.

    Returns:
        Each client's row indices, in random order.

    Raises:
        DataError: `alpha` or `method` is invalid, a label is missing, or there are too few rows for `min_size`.
    """
    classes = _group(labels, "labels")
    _check_counts(examples=sum(map(len, classes.values())), clients=clients, min_size=min_size, seed=seed)
    if not (isinstance(alpha, Real) and 0 < alpha < math.inf):
        raise DataError(f"alpha = {alpha!r}", "give a finite number above 0")
    if method not in (None, "by_label", "sequential"):
        raise DataError(f"method = {method!r}", 'give "by_label" or "sequential"')
    keyed = [(_key(label, rows), np.array(rows)) for label, rows in classes.items()]
    if method is None:
        method = "sequential" if _Default.sequential_blocks else "by_label"
        _Default.has_drawn_by_label |= method == "by_label"
    return _draw(keyed, clients, alpha, min_size, seed, method)


def _draw(
    classes: list[tuple[int, np.ndarray]], clients: int, alpha: float, min_size: int, seed: int, method: Method
) -> list[list[int]]:
    generator = np.random.default_rng(seed)
    partitions: list[list[int]] = [[] for _ in range(clients)]
    for key, members in classes if method == "sequential" else sorted(classes, key=lambda each: (each[0], each[1][0])):
        if method == "sequential":
            owners = generator.choice(clients, len(members), p=generator.dirichlet(np.full(clients, alpha)))
        else:
            shares = np.random.default_rng([seed, key]).dirichlet(np.full(clients, alpha))
            # Evenly spaced points give each client its share to within one row.
            points = (generator.permutation(len(members)) + generator.random()) / len(members)
            owners = shares.cumsum()[:-1].searchsorted(points, "right")
        for row, owner in zip(members.tolist(), owners, strict=True):
            partitions[owner].append(row)
    sizes = np.array([len(rows) for rows in partitions])
    for client, rows in enumerate(partitions):
        while len(rows) < min_size:
            donor = int(sizes.argmax())
            count = min(min_size - len(rows), int(sizes[donor]) - min_size)
            rows += [partitions[donor].pop() for _ in range(count)]  # Neighbours share a class, which keeps the skew.
            sizes[[client, donor]] += count, -count
    return [generator.permutation(rows).tolist() for rows in partitions]


def by_id(ids: Iterable[Any]) -> dict[Any, list[int]]:
    """Make one client for each natural id, such as a user or a hospital.

    Args:
        ids: The owner of each row.

    Returns:
        The row indices of each id, in order of appearance. `simulate` names the clients after the ids.

    Raises:
        DataError: An id is missing, or is not a single value.

    >>> by_id(["oslo", "lima", "oslo"])
    {'oslo': [0, 2], 'lima': [1]}
    """
    return _group(ids, "ids")


class _Default:
    """The state of the calls of `dirichlet` that name no method. Sites in threads share it."""

    lock = threading.Lock()
    sequential_blocks = 0
    has_drawn_by_label = False


@contextlib.contextmanager
def by_default(method: Method) -> Iterator[None]:
    """Give the calls of `dirichlet` during the block the method with which a run was started.

    Raises:
        DataError: The program has already drawn its partitions with the other method.
    """
    if method == "by_label":
        yield
        return
    if _Default.has_drawn_by_label:
        what = "the run was started with sequential Dirichlet partitions, but this process has drawn others"
        raise DataError(what, 'pass method="sequential" to each call of partitions.dirichlet, and start it again')
    with _Default.lock:
        _Default.sequential_blocks += 1
    try:
        yield
    finally:
        with _Default.lock:
            _Default.sequential_blocks -= 1


def _group(values: Iterable[Any], name: str) -> dict[Any, list[int]]:
    groups = defaultdict(list)
    for row, value in enumerate(map(_plain, _plain(values))):
        try:
            groups[value].append(row)
            is_valid = value is not None and bool(value == value)  # NaN differs from itself.
        except TypeError:
            is_valid = False
        if not is_valid:
            raise DataError(f"{name}[{row}] is {value!r:.60}", "give one number or string for each row")
    return dict(groups)


def _key(label: Any, rows: list[int]) -> int:
    """Return a number for a class that is the same in every process, and for equal labels such as 1 and 1.0."""
    if type(label).__repr__ is object.__repr__:  # Its text would hold a memory address.
        return rows[0]
    is_whole = isinstance(label, int) or (isinstance(label, float) and label.is_integer())
    return int.from_bytes(hashlib.sha256(repr(int(label) if is_whole else label).encode()).digest()[:8])


def _plain(value: Any) -> Any:
    """Convert arrays to Python values, because equal tensors have different hashes."""
    return value.tolist() if hasattr(value, "tolist") else value


def _check_counts(**counts: int) -> None:
    for name, value in counts.items():
        least = int(name == "clients")
        if not isinstance(value, Integral) or value < least:
            raise DataError(f"{name} = {value!r}", f"give a whole number of at least {least}")
    if counts["clients"] * counts["min_size"] > counts["examples"]:
        what = "{examples} examples cannot give {clients} clients at least {min_size} each".format(**counts)
        raise DataError(what, "use fewer clients")
