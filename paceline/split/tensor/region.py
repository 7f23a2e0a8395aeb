"""The state of a split region: the computation between column-wise layers and the row-wise layer that follows."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from paceline.config.tensor_styles import Style
from paceline.errors import ModelError
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.split.tensor.collectives import sum_gradient
from paceline.utils.torch_private import is_in_backward, version_of


class SplitRegion(ForwardWrapper):
    """Gives each rank its own dropout masks inside a region, and lets q, k and v share one backward all-reduce.

    Outside a region activations are replicated, so all ranks must draw the same masks. Inside, equal masks would
    correlate different heads. The private seed is a hash of the shared generator's state, so recomputation and
    checkpoints have no second generator to restore.

    Attributes:
        is_split: False after `fall_back`.
        on_outside_call: Calls `fall_back`, given the reason, if a layer runs outside the owner. None raises instead.
    """

    def __init__(self, owner: nn.Module, mesh: DeviceMesh) -> None:
        super().__init__(owner)  # Hooks would miss a model that calls `owner.forward` directly.
        self.is_split = True
        self.on_outside_call: Callable[[str], None] | None = None
        self._mesh = mesh
        self._divided: list[tuple[nn.Module, str, int]] = []
        self._states: tuple[Tensor, Tensor] | None = None  # The shared and the private generator state on entry.
        self._inputs: list[tuple[Tensor, int, Tensor]] = []
        self._owner_type = type(owner).__name__
        self._is_owner_running = False

    def add_boundary(self, name: str, layer: nn.Module, style: Style) -> None:
        """Make a column-wise layer open the region, or a row-wise layer close it."""
        layer.register_forward_pre_hook(partial(self._check_caller, name))
        if style.has_split_output:
            # q has already opened the region when the LoRA dropout of k masks their replicated input.
            layer.register_forward_pre_hook(self._use_shared_seed)
            layer.register_forward_hook(self._use_private_seed)
        else:
            layer.register_forward_hook(self._close, always_call=True)

    def divide(self, module: nn.Module, attribute: str) -> None:
        """Divide an integer attribute, such as a head count, by the number of ranks."""
        self._divided.append((module, attribute, whole := getattr(module, attribute)))
        setattr(module, attribute, whole // self._mesh.size())

    def fall_back(self) -> None:
        """Keep activations whole from now on, so that each layer communicates on its own. The shards do not change."""
        self.is_split = False
        for module, attribute, whole in self._divided:
            setattr(module, attribute, whole)

    def enter(self, value: Tensor) -> Tensor:
        """Return `sum_gradient(value)`, reusing the result for layers that read the same input."""
        if not (value.requires_grad and torch.is_grad_enabled()):
            return value
        for known, version, entered in self._inputs:
            if known is value and version == version_of(value):
                return entered
        entered = sum_gradient(value, self._mesh)
        self._inputs.append((value, version_of(value), entered))
        return entered

    def _generator(self) -> torch.Generator:
        if self._mesh.device_type == "cpu":
            return torch.default_generator
        backend = torch.get_device_module(self._mesh.device_type)
        return backend.default_generators[backend.current_device()]

    def _use_private_seed(self, *_: object) -> None:
        if not self.is_split:
            return
        generator = self._generator()
        shared = generator.get_state()
        generator.manual_seed(xxhash.xxh3_64_intdigest(shared.numpy().data, seed=self._mesh.get_local_rank()))
        self._states = shared, generator.get_state()

    def _use_shared_seed(self, *_: object) -> None:
        if self._states is None:
            return
        (shared, private) = self._states
        self._states = None
        generator = self._generator()
        has_drawn = not torch.equal(generator.get_state(), private)
        generator.set_state(shared)
        # The next region needs a new seed. A region without dropout leaves the random stream as in one process.
        if has_drawn:
            torch.rand(1, generator=generator, device=generator.device)

    def _close(self, *_: object) -> None:
        self._use_shared_seed()
        self._inputs.clear()

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        self._is_owner_running = True
        self._states = None  # Recomputation can have stopped in the middle of the region.
        self._inputs.clear()
        try:
            return self.__wrapped__(*args, **kwargs)
        finally:
            self._is_owner_running = False
            self._close()

    def _check_caller(self, name: str, *_: object) -> None:
        """Other callers, such as an autoencoder's `encode` method, would silently get one rank's features."""
        is_recomputing = is_in_backward()
        if self._is_owner_running or is_recomputing or not self.is_split:
            return
        if self.on_outside_call is not None and not self._divided:  # The caller may have read a divided attribute.
            self.on_outside_call(f"{name} runs outside a call of its {self._owner_type}")
        else:
            raise ModelError(
                f"{name} works on one tensor rank's features, but ran outside a call of its {self._owner_type}",
                'call that module itself and not one of its methods, or use the styles "colwise_gather_output" and '
                '"rowwise_split_input" in `parallel.tensor_plan`',
            )
