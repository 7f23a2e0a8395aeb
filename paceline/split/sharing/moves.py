"""Bring weights, gradients, buffers and attributes to the ranks that a new placement gives them to."""

from collections.abc import Callable, Mapping

from torch import Tensor

from paceline.model.passes.quantized import set_values
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.split.sharing.placement import Placement
from paceline.split.sharing.stage_attributes import StageAttributes
from paceline.split.whole.hooks import PostponedHooks


class Moves:
    """Changes the placement of a shared model. Its methods are collective.

    Attributes:
        attributes: Those that a pipeline's passes may have changed since the previous move.
        on_released: Is called when this rank has emptied parameters, whose memory must then be freed.
        on_moved: Is called when tensors have moved to other ranks. Optimizer state stays where it was.
    """

    def __init__(self, placement: Placement, channel: Channel, hooks: PostponedHooks) -> None:
        self.attributes: StageAttributes | None = None
        self.on_released: Callable[[], None] = lambda: None
        self.on_moved: Callable[[], None] = lambda: None
        self._placement = placement
        self._channel = channel
        self._hooks = hooks

    def before_staged_pass(self) -> None:
        """Begin to follow the attributes. Only joined machines move a model that they have trained."""
        if self.attributes is None and isinstance(self._channel, LinkChannel):
            self.attributes = StageAttributes(self._placement, self._channel)

    def move(self, reassign: Callable[[], object]) -> None:
        """Call `reassign`, which changes the placement, and bring the tensors to their new holders."""
        placement = self._placement
        channel = self._channel
        if self.attributes is not None:
            self.attributes.spread()
            self.attributes = None
        named = {**dict(placement.model.named_parameters()), **dict(placement.model.named_buffers())}
        before = {name: placement.holders(name) for name in named}
        reassign()
        gained = {name: sorted({*placement.holders(name)} - {*before[name]}) for name in named}
        own = {name: each for name, each in named.items() if gained[name] and before[name][0] == channel.rank}
        earlier = self._hooks.earlier  # Inside the script's backward(), a hooked weight's gradient has two parts.
        gradients = {name: (each.grad, earlier.get(each)) for name, each in own.items()}
        devices = {n: x.device for n, x in own.items()}
        outgoing = self._release(own)  # The old and the new stage may not fit together.
        moved = [(name, outgoing.get(name, each), before[name][0]) for name, each in named.items() if gained[name]]
        for (name, tensor, source), known in zip(moved, placement.spares.compare("moving blocks", moved), strict=True):
            parts = gradients.pop(name, None)
            for target in gained[name]:
                if channel.rank == source:
                    channel.send((None if target in known else tensor.to(devices[name]), parts), target)
                elif channel.rank == target:
                    values, (gradient, earlier_gradient) = channel.receive(source)
                    if values is None:
                        values = placement.spares.copy(name, tensor.dtype, channel.device)
                    set_values(placement.model, name, tensor, values)
                    tensor.grad = gradient
                    if tensor in earlier:
                        earlier[tensor] = earlier_gradient
        self.on_moved()

    def _release(self, wanted: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Free what this rank no longer holds. Return the values of `wanted`, from the spares for the emptied ones."""
        placement = self._placement
        values = {name: each.data for name, each in wanted.items()}
        placement.release_foreign_parameters(self._channel.rank)
        self.on_released()
        emptied = [name for name, each in wanted.items() if each.numel() < values[name].numel()]
        spares = placement.spares
        return values | {name: spares.view(name).to(values[name].dtype) for name in emptied if placement.keeps_spares}
