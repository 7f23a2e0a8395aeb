"""The results of calls that only one machine computes, and of the script's arithmetic on them.

Each such tensor has a *key*: a hash of all that its values depend on. The machine that computes it announces the key,
along with the values if they are small. A machine that has skipped the call finds the key by itself. It takes the
announced values if they have come, and otherwise computes its own.

No machine expects a certain message, so one machine alone may make a call or read a result. And a machine with other
inputs or weights gets another key, so it never takes another's values for its own.
"""

import functools
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

import msgspec
import torch
import xxhash
from torch import Tensor

from paceline.model import trees
from paceline.model.passes.model_state import is_plain
from paceline.model.tensor_bytes import Bytes, bytes_to_read, from_bytes
from paceline.model.tensor_hashes import digest_of
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.deliveries import EAGER_BYTES
from paceline.split.sharing.lazy_tensor import LazyTensor, Origin, Values, key_of_values

TOPIC = "named results"

CONSTANTS = bool | int | float | complex | str | torch.dtype | torch.layout | torch.memory_format | None


def hash_of(*parts: object) -> str:
    return xxhash.xxh3_128_hexdigest(repr(parts).encode())


def key_of(tree: Any) -> str | None:
    """Hash the arguments of a call or an operation. Return None if that would wait, or if one may change unseen."""
    found = [_describe(leaf) for leaf in trees.leaves(tree)]
    return None if None in found else hash_of(trees.with_leaves(tree, found))


def _describe(leaf: Any) -> str | None:
    if isinstance(leaf, LazyTensor):
        return key_of_values(leaf) or (None if leaf.is_pending else _describe(leaf.local()))
    if is_plain(leaf) and not (leaf.is_meta or leaf.is_quantized):
        return repr((leaf.shape, leaf.dtype, leaf.device.type, digest_of(leaf.detach())))
    if isinstance(leaf, torch.device):  # Machines on one host have other indices.
        return leaf.type
    return repr(leaf) if isinstance(leaf, CONSTANTS) else None


@dataclass(eq=False)
class Announcement:
    """What other machines have said about one key so far. `senders` has their machine numbers."""

    senders: frozenset[int] = frozenset()
    payload: bytes | None = None


class Announcements:
    """Sends and collects the keys. They arrive in the links' thread, and are kept for two steps or while in use.

    Attributes:
        steps: The number of calls of `end_step`.
    """

    def __init__(self, mesh: LinkMesh) -> None:
        self.steps = 0
        self.mesh = mesh
        self._lock = threading.Lock()
        self._by_key = WeakValueDictionary[str, Announcement]()
        self._of_this_step: list[Announcement] = []
        self._of_previous_step: list[Announcement] = []
        mesh.listeners[TOPIC] = self._on_message

    def of(self, key: str) -> Announcement:
        with self._lock:
            return self._by_key.setdefault(key, Announcement())

    def send(self, key: str, values: Tensor | None = None) -> None:
        message = msgspec.msgpack.encode((key, None if values is None else bytes_to_read(values)))
        for peer in self.mesh.peers:
            self.mesh.post(peer, TOPIC, message)

    def end_step(self) -> None:
        self.steps += 1
        with self._lock:
            self._of_previous_step = self._of_this_step
            self._of_this_step = []

    def _on_message(self, machine: int, message: Bytes) -> None:
        key, payload = msgspec.msgpack.decode(message, type=tuple[str, bytes | None])
        announcement = self.of(key)
        with self._lock:
            self._of_this_step.append(announcement)
        announcement.senders |= {machine}
        if payload is not None:
            announcement.payload = payload
        self.mesh.wake()


class CallState:
    """One call of a module, as its results see it. This base class is for a machine that computes it at once.

    Attributes:
        is_computed: Whether this machine has computed it at once.
        is_owned: Whether this machine owns its pass, and therefore announces its results.
        is_settled: Whether operations on its results have stopped being recorded.
    """

    is_computed = True

    def __init__(self, is_owned: bool) -> None:
        self.is_owned = is_owned
        self.is_settled = False

    def can_compute(self) -> bool:
        """Return whether this machine has the output, or can still get it by itself."""
        return True


class NamedResult(Origin):
    """One tensor with a key.

    Args:
        like: A meta tensor with its layout.
        calls: Those from whose outputs it follows.
        operands: The named operands of the operation that gives it. An output of a call has none.
    """

    def __init__(
        self,
        announcements: Announcements,
        key: str,
        like: Tensor,
        calls: Collection[CallState],
        operands: Sequence[NamedResult] = (),
    ) -> None:
        self.key = key
        self._announcements = announcements
        self._announcement = announcements.of(key)
        self._step = announcements.steps
        self._like = like
        self._calls = calls
        # Any machine can repeat an operation on operands that it has been sent, so its result need not travel too.
        is_derivable = bool(operands) and all(each._sources is not None for each in operands)  # noqa: SLF001
        self._is_sent = like.nbytes <= EAGER_BYTES and not is_derivable
        self._sources: set[Announcement] | None = {self._announcement} if self._is_sent else None
        """The announcements whose payloads give the values without a call of the module, if there are such."""
        if is_derivable:
            self._sources = {source for each in operands for source in each._sources or ()}  # noqa: SLF001

    @property
    def is_computed(self) -> bool:
        return all(each.is_computed for each in self._calls)

    @property
    def is_announced(self) -> bool:
        return bool(self._announcement.senders)

    @property
    def has_arrived(self) -> bool:
        """Within its step, a result stays lazy even if its values have come, so all machines find the same keys."""
        if all(each.is_settled for each in self._calls):
            return True
        has_sources = self._sources is not None and all(each.payload is not None for each in self._sources)
        return has_sources and self._step < self._announcements.steps

    def values(self, compute: Callable[[], Tensor], device: torch.device, depth: int = 0) -> Values:
        """Return the tensor's values. If this machine has made the calls, it computes them now."""
        if self.is_computed:
            own = compute()
            if any(each.is_owned for each in self._calls):
                self._announcements.send(self.key, own if self._is_sent else None)
            return Values(lambda: own, [self], depth=depth, origin=self)
        return Values(functools.partial(self._get, compute, device), [self], depth=depth, origin=self)

    def _get(self, compute: Callable[[], Tensor], device: torch.device) -> Tensor:
        announcement = self._announcement
        if announcement.payload is None:
            if not self._is_sent or all(each.can_compute() for each in self._calls):
                return compute()
            # The script has changed the module since the call, as when it updates a moving average.
            self._announcements.mesh.wait(lambda: announcement.payload is not None)
        assert announcement.payload is not None
        return from_bytes(announcement.payload, self._like.dtype, self._like.shape).to(device, copy=True)

    def derive(
        self, func: Any, arguments: Any, recorded: list[Values], likes: Sequence[Tensor], device: torch.device
    ) -> list[Values]:
        key = key_of(arguments)
        if key is None:
            return recorded
        origins = [each.elements.origin for each in trees.tensors(arguments) if isinstance(each, LazyTensor)]
        operands = [each for each in origins if isinstance(each, NamedResult)]
        calls = {call for each in operands for call in each._calls}  # noqa: SLF001
        results = []
        for index, (values, like) in enumerate(zip(recorded, likes, strict=True)):
            result = NamedResult(self._announcements, hash_of(str(func), key, index), like, calls, operands)
            results.append(result.values(values.get, device, values.depth))
        return results
