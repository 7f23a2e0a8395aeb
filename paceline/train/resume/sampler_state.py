"""Save what a script has changed in its sampler, such as the weights of a `WeightedRandomSampler`.

A resumed run computes the interrupted epoch's order again. It needs the sampler as it was before that epoch's shuffle,
and afterwards as it was at the checkpoint.
"""

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import xxhash
from torch import Tensor
from torch.utils.data import DataLoader, Sampler

from paceline.errors import SaveError
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.tensor_hashes import digest_of
from paceline.train import generators

Snapshot = dict[str, dict[str, Any]]
"""The changed "values" and the states of the "generators", by their path from the outermost sampler."""


class SamplerState:
    """Follows the attributes of `sampler` and of the samplers in it, except `dataset`. It is idle until `track`."""

    def __init__(self, sampler: Any, dataset: Any) -> None:
        self._sampler = sampler
        self._dataset = dataset
        self._initial: dict[str, tuple[Any, str]] | None = None
        """Each attribute's object and hash when tracking began."""
        self._epoch = -1
        self._before: Snapshot = {"values": {}, "generators": {}}
        """The state before the shuffle of `_epoch`."""
        self._saved: dict[str, Any] | None = None
        self.has_extra_shuffles = False
        """Whether an epoch was shuffled twice, so that a replay would not bring the generators to their state."""

    def track(self, saved: Mapping[str, Any] | None = None) -> None:
        """Start following changes. `saved` is the `state_dict` of the checkpoint that is being resumed."""
        if self._initial is not None:
            return
        self._initial = {path: (value, _hash(value)) for path, value in self._values().items()}
        if saved is not None:
            self.has_extra_shuffles = saved.get("has_extra_shuffles", False)
            changed_later = saved["now"]["values"].keys() - saved["before"]["values"].keys()
            initial = {path: _copied(self._initial[path][0]) for path in changed_later & self._initial.keys()}
            self._saved = {**saved, "before": saved["before"] | {"values": initial | saved["before"]["values"]}}

    def before_shuffle(self, epoch: int) -> None:
        if self._initial is not None:
            self._before = self._snapshot()
            self._epoch = epoch

    def state_dict(self) -> dict[str, Any] | None:
        """Return None if the sampler is as it was created."""
        if self._saved is not None or self._initial is None:
            return self._saved
        now = self._snapshot()
        initial = self._initial
        if not (self._before["values"] or now["values"] or self.has_extra_shuffles):
            return None
        replaced = [path for path, value in self._values().items() if value is not initial.get(path, [None])[0]]
        state = {"epoch": self._epoch, "before": self._before, "now": now, "replaced": replaced}
        return state | {"has_extra_shuffles": self.has_extra_shuffles}

    def undo_replay(self) -> None:
        """Call this before a replayed epoch's shuffle. The script may have computed weights from an empty epoch."""
        if self._saved is not None:
            self._load(self._saved["before"] | {"generators": {}}, self._saved["replaced"])

    def resume(self, epoch: int) -> None:
        """Call this before the interrupted pass is opened. It loads a state from before that epoch's shuffle."""
        if (saved := self._saved) is not None and epoch > saved["epoch"]:
            self._saved = None
            self._load(saved["now"], saved["replaced"])

    def shuffling[T](self, epoch: int, shuffle: Callable[[], T]) -> T:
        """Call `shuffle`. If that repeats the saved run's last shuffle, load the saved states around the call."""
        if (saved := self._saved) is None or epoch < saved["epoch"]:
            return shuffle()
        self._saved = None
        self._load(saved["before"], saved["replaced"])
        order = shuffle()
        self._load(saved["now"], saved["replaced"])
        return order

    def _values(self) -> dict[str, Any]:
        return {path: owner[name] for path, owner, name in _attributes(self._sampler, self._dataset)}

    def _snapshot(self) -> Snapshot:
        """Copy the changed attributes, and the generators, from which other weights may draw other amounts."""
        changed = {}
        drawn = {}
        initial = self._initial or {}
        for path, value in self._values().items():
            if generators.kind_of(value):
                drawn[path] = generators.get_state(value)
            elif (found := _hash(value)) and found != initial.get(path, (None, ""))[1]:
                with contextlib.suppress(SaveError):
                    EncodedState(value, path)
                    changed[path] = _copied(value)
        return {"values": changed, "generators": drawn}

    def _load(self, snapshot: Snapshot, replaced: list[str]) -> None:
        """Keep the objects that the first run changed in place, because the script may hold them too."""
        owners = {path.rpartition(".")[0]: owner for path, owner, _ in _attributes(self._sampler, self._dataset)}
        for path, value in _copied(snapshot["values"]).items():
            parent, _, name = path.rpartition(".")
            if (owner := owners.get(parent)) is not None:
                owner[name] = value if path in replaced else overwrite(owner.get(name), value)
        for path, value in self._values().items():
            if generators.kind_of(value) and path in snapshot["generators"]:
                generators.set_state(value, snapshot["generators"][path])


def arrays(loader: Any) -> list[Any]:
    """Return the tensors and arrays of a DataLoader's samplers."""
    if not isinstance(loader, DataLoader):
        return []
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    found = (owner[name] for _, owner, name in _attributes(sampler, loader.dataset))
    return [each for each in found if isinstance(each, Tensor | np.ndarray)]


def overwrite(target: Any, value: Any) -> Any:
    """Return `target` with the contents of `value` if it can take them, and otherwise `value`."""
    if type(target) is not type(value) or getattr(target, "shape", None) != getattr(value, "shape", None):
        return value
    if isinstance(target, Tensor):
        target.detach().copy_(value)
    elif isinstance(target, np.ndarray | list):
        target[:] = value
    elif isinstance(target, dict):
        target.clear()
        target.update(value)
    else:
        return value
    return target


def _attributes(sampler: Any, dataset: Any, prefix: str = "") -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield each attribute's path, the `__dict__` that holds it, and its name there."""
    for name, value in list(getattr(sampler, "__dict__", {}).items()):
        if isinstance(value, Sampler):
            yield from _attributes(value, dataset, f"{prefix}{name}.") if prefix.count(".") < 8 else ()
        elif value is not dataset:
            yield prefix + name, vars(sampler), name


def _copied(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.detach().clone()
    if type(value) in (list, tuple):
        return type(value)(map(_copied, value))
    return {key: _copied(item) for key, item in value.items()} if type(value) is dict else copy.copy(value)


def _hash(value: Any) -> str:
    """Return "" for anything but plain data."""
    try:
        return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode(value, enc_hook=_hash_array))
    except TypeError, ValueError, OverflowError, RuntimeError:
        return ""


def _hash_array(value: Any) -> str:
    if isinstance(value, Tensor):
        return digest_of(value.detach())
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        return xxhash.xxh3_128_hexdigest(value.tobytes())
    raise TypeError(type(value).__name__)
