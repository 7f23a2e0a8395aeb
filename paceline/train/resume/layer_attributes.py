"""Record the plain attributes of layers that the script changes after `prepare`, such as dropout's `p`."""

from collections.abc import Mapping
from types import NoneType
from typing import Any

from torch import Tensor, nn

from paceline.utils.torch_private import non_persistent_buffers, own_buffers

SCALARS = {NoneType, bool, int, float, str}
MAX_ITEMS = 16
"""A longer tuple or list is considered data."""

OF_EVERY_MODULE = frozenset(vars(nn.Module()))
ABSENT = object()

Attributes = dict[str, Any]
"""Values by the module's path and the attribute's name, as in "encoder.0.dropout.p"."""


class LayerAttributes:
    """The public numbers, flags and strings of a model's modules, and short tuples and lists of them.

    Attributes that never change are not saved, so a resumed script may build its model with other settings. A change
    before the loop's first pass is restored only if this process's script has not made its own, which may depend on its
    rank or on new settings.
    """

    def __init__(self, model: nn.Module) -> None:
        self._modules = dict(model.named_modules())
        self._objects = {path: _objects(module) for path, module in self._modules.items()}
        self._prepared = self._read()
        self._initial: Attributes | None = None
        """The values at the loop's first pass."""
        self._changed: set[str] = set()
        """The attributes that have ever differed from those values. Replayed epochs may change them again."""

    def _read(self) -> Attributes:
        found = {}
        for path, module in self._modules.items():
            values = vars(module)
            for name in values.keys() - OF_EVERY_MODULE:
                if not name.startswith("_") and _is_plain(value := values[name]):
                    found[f"{path}.{name}"] = list(value) if type(value) is list else value
        return found

    def observe(self) -> Attributes:
        """Note which attributes have changed, and return all. Call this at the start of each pass."""
        now = self._read()
        if self._initial is None:
            self._initial = now
        self._changed |= _differing(now, self._initial)
        return now

    def forget_initial(self) -> None:
        """Discard what was observed at a peek, because the code up to the real loop is still setup."""
        self._initial = None
        self._changed.clear()

    def state_dict(self) -> dict[str, Attributes]:
        now = self.observe()
        groups = {"setup": _differing(now, self._prepared) - self._changed, "loop": self._changed & now.keys()}
        return {
            group: {key: now[key] for key in sorted(keys) if self._stands_alone(key, now[key])}
            for group, keys in groups.items()
        }

    def _stands_alone(self, key: str, value: Any) -> bool:
        """A size or flag may describe an object that its module has replaced, such as a cache, which is not saved."""
        path = key.rpartition(".")[0]
        if float in (type(value), type(self._prepared.get(key))):
            return True
        return _objects(self._modules[path]) == self._objects[path]

    def load_state_dict(self, state: Mapping[str, Attributes]) -> None:
        own = _differing(self.observe(), self._prepared) - self._changed
        setup = {key: value for key, value in state["setup"].items() if key not in own}
        for key, value in (setup | state["loop"]).items():
            path, _, name = key.rpartition(".")
            if path in self._modules:  # a resumed script may drop a module without weights
                self._modules[path].__dict__[name] = value
        self._initial = (self._initial or {}) | setup
        self._changed |= state["loop"].keys()


def _is_plain(value: Any) -> bool:
    if type(value) in (tuple, list):
        return len(value) <= MAX_ITEMS and all(type(item) in SCALARS for item in value)
    return type(value) in SCALARS


def _objects(module: nn.Module) -> dict[str, tuple[int, Any]]:
    """Return the identity and shape of each other attribute that a checkpoint lacks."""
    held = {name: value for name, value in vars(module).items() if name not in OF_EVERY_MODULE}
    held |= {name: own_buffers(module).get(name) for name in non_persistent_buffers(module)}
    return {
        name: (id(value), value.shape if isinstance(value, Tensor) else None)
        for name, value in held.items()
        if not _is_plain(value)
    }


def _differing(now: Attributes, before: Attributes) -> set[str]:
    return {key for key, value in now.items() if value is not (old := before.get(key, ABSENT)) and value != old}
