"""Notice whether the calls of a module that trains nothing do more than return their output."""

from collections.abc import Generator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from paceline.model import trees
from paceline.model.passes.micro_batches import versions_of
from paceline.model.passes.model_state import ModelState
from paceline.model.passes.trials import read_clock
from paceline.model.random_states import python_random_states
from paceline.model.tensor_bytes import flat
from paceline.model.tensor_hashes import digest_of
from paceline.split.sharing import randomness
from paceline.split.sharing.snapshots import Snapshot

QUIET_CALLS = 2
"""So many calls in a row must have had no effects, in the same state of the module."""

MAX_RESTLESS_CALLS = 4
"""If so many calls in a row have effects or find another state, watching further ones would only cost time."""


class CallWatch:
    """Follows the calls at one place in the script. It never communicates.

    Call `before_call` for each of them, and `observe` for those that this machine computes whole. An *effect* is a
    random draw, or a change of the module, of a variable that its code names, or of the arguments.

    Attributes:
        snapshot: The module's state at the latest call, apart from its weights.
        changes: How often that state has changed. Machines with unequal counts may have unequal modules.
        call_s: The time of the latest observed call.
    """

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self.snapshot = Snapshot(module)
        self.changes = 0
        self.call_s = 0.0
        self._module = module
        self._device = device
        self._quiet_calls = 0
        self._restless_calls = 0

    @property
    def is_quiet(self) -> bool:
        """Whether the next call is expected to have no effects."""
        return self._quiet_calls >= QUIET_CALLS

    @property
    def has_given_up(self) -> bool:
        return self._restless_calls >= MAX_RESTLESS_CALLS

    def before_call(self) -> None:
        """Forget the earlier calls if the script has changed the module, as `train()` does."""
        if not self.snapshot.is_current:
            self.snapshot = Snapshot(self._module)
            self.changes += 1
            self._on_restless_call()

    def observe(
        self, arguments: Any, scope: AbstractContextManager[object] | None = None
    ) -> Generator[Any, Any, tuple[Any, bool]]:
        """Make the call in `scope`, as the steps of a `Resumable`. Return its output, and whether it had effects."""
        containers = ModelState(nn.Module(), [*arguments[0], *arguments[1].values()])
        weights = None if self.is_quiet else fingerprint_weights(self._module)  # A write to `.data` raises no version.
        marks = self._read_marks(arguments)
        began_s = read_clock(self._device)
        with scope or nullcontext():
            output = yield arguments
        self.call_s = read_clock(self._device) - began_s
        has_effects = (
            marks != self._read_marks(arguments)
            or bool(self.snapshot.effects()[0] or containers.changed_values())
            or (weights is not None and weights != fingerprint_weights(self._module))
        )
        if has_effects:
            self._on_restless_call()
        else:
            self._quiet_calls += 1
            if self.is_quiet:
                self._restless_calls = 0
        return output, has_effects

    def _on_restless_call(self) -> None:
        self._quiet_calls = 0
        self._restless_calls += 1

    def _read_marks(self, arguments: Any) -> object:
        versions = versions_of([arguments, list(self._module.parameters())])
        return versions, randomness.fingerprint(self._device), python_random_states()


def removes_padding(module: nn.Module) -> bool:
    """Return whether a `TorchFunctionMode`, as in a trial, may change the module's output at padded positions."""
    return any(isinstance(each, nn.TransformerEncoder) and each.use_nested_tensor for each in module.modules())


def fingerprint_weights(module: nn.Module) -> str:
    """Return a value that changes with the parameters and buffers, however the script has written them.

    It reads each of them once, which a forward pass does too. An accelerator adds up each tensor's bits instead of
    copying them to the host, so the value is comparable only between devices of one type.
    """
    tensors = [each.detach() for each in trees.dense_tensors([*module.parameters(), *module.buffers()])]
    found: list[object] = [(each.shape, each.dtype, each.device.type) for each in tensors]
    found += [digest_of(each) for each in tensors if each.is_cpu]
    sums = [_sum_of_bits(each) for each in tensors if not (each.is_cpu or each.is_meta)]
    if sums:
        found += torch.stack([each.to(sums[0].device) for each in sums]).tolist()
    return xxhash.xxh3_128_hexdigest(repr(found).encode())


def _sum_of_bits(tensor: Tensor) -> Tensor:
    raw = flat(tensor).view(torch.uint8)
    has_whole_words = not (len(raw) % 4 or raw.storage_offset() % 4)
    return (raw.view(torch.int32) if has_whole_words else raw).sum(dtype=torch.int64)
