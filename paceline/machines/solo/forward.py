"""Compute a call of the shared model on one machine, whichever way the machines share their steps in."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from torch import Tensor

from paceline.machines.solo.lending import Lending
from paceline.model import trees
from paceline.model.passes.quantized import set_values
from paceline.split.shards import BufferShard
from paceline.split.sharing.calls import Call
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.placement import Unit
from paceline.split.sharing.shared_model import SharedModel


class SoloForward:
    """Passes each call to the machines' way, unless the other machines do not make it.

    Attributes:
        is_permanent: Whether the other stages have left for good. Their weights then stay in this machine's files.
    """

    def __init__(self, shared: SharedModel, lending: Lending) -> None:
        self.is_permanent = False
        self._shared = shared
        self._lending = lending
        self._mesh = shared.link_mesh

    def route(self, call: Call, share: Callable[[], Any]) -> Any:
        """Return the output of a solo call, and otherwise the result of `share`."""
        meetings = self._mesh.meetings

        def start() -> Any:
            return self._compute(call) if meetings.is_solo or self.is_permanent else share()

        is_training_pass = call.is_training and call.module.training and meetings.is_in_batch
        if is_training_pass or call.is_in_backward:
            return start()
        is_read_only = not (call.is_training or call.module.training)
        if is_read_only and call.module in self._shared.interceptor.modules and self._shared.runner.evaluates_whole:
            meetings.may_have_drawn = True
            return start()
        return meetings.run(f"a call of {type(call.module).__name__}", start)

    def _compute(self, call: Call) -> Any:
        shared = self._shared
        shared.gradients.drain()
        if call.module in shared.interceptor.modules:
            self._lending.fetch(self._lending.shards.values())
        with self._sharing_buffers(), shared.borrowing(self._compute_unit):
            output = call.function(call.arguments)
        for tensor in trees.dense_tensors(output):
            if tensor.grad_fn is not None:
                tensor.register_hook(self._refuse_backward)
        return output

    def _compute_unit(self, invocation: Invocation) -> Any:
        """Another stage's weights are on the device for only one unit at a time."""
        with self._on_device(invocation.unit):
            return invocation.compute()

    @contextlib.contextmanager
    def _on_device(self, unit: Unit) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for name, parameter in unit.module.named_parameters() if self.is_permanent else ():
                stack.callback(set_values, unit.module, name, parameter, parameter.data)
                set_values(unit.module, name, parameter, parameter.data.to(self._mesh.device))
            yield

    @contextlib.contextmanager
    def _sharing_buffers(self) -> Iterator[None]:
        """Send the buffers that the call changes to the others, as batch norm does in training mode."""
        shards = self._lending.shards.values()
        before = {each: each.value.clone() for each in shards if isinstance(each, BufferShard) and each.module.training}
        yield
        for buffer, values in before.items():
            if not buffer.value.equal(values):
                self._lending.write(buffer, buffer.value)

    def _refuse_backward(self, _: Tensor) -> NoReturn:
        raise self._mesh.meetings.needs_others("a backward pass")
