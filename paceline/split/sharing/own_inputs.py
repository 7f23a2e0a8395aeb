"""Notice if the ranks give a call that trains nothing different inputs, as when their disks list files in other orders.

Sharing such a call would mix the ranks' data. Each rank gets the output for its own inputs instead.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import DataError
from paceline.model import trees
from paceline.model.tensor_hashes import digest_of
from paceline.split.sharing import huggingface, input_differences
from paceline.split.sharing.calls import Call
from paceline.split.sharing.input_differences import Inputs
from paceline.split.sharing.lazy_tensor import is_unfetched, with_values
from paceline.split.sharing.messages import Channel
from paceline.utils.log import notice

MAX_ELEMENTS = 1 << 16
"""Of a larger tensor, only a sample is compared. Reading a whole batch of images may take longer than the call."""

FIX = "sort the lists of files, and seed all random generators alike"

NOT_SHARED = (
    "the machines give different inputs to a call that trains nothing, such as a validation, so they do not share its "
    f"work, and each gets its own output. Faster: {FIX}"
)

MIXED = "the stages of the pipeline give different inputs to a call with a cache, such as generate()"


class OwnInputs:
    """Its methods are collective.

    Args:
        steps: Returns the number of the script's steps.
    """

    def __init__(self, channel: Channel, steps: Callable[[], int]) -> None:
        self._channel = channel
        self._mesh = channel.mesh
        self._steps = steps
        self._step = 0
        self._latest_modes: dict[nn.Module, bool] = {}
        """Each module's `training` flag at its latest call with gradients in this step."""
        self._trained_modes = defaultdict[nn.Module, set[bool]](set)
        """The flags that it has had at the ends of earlier steps."""

    def differ(self, call: Call) -> bool:
        """Return whether this call trains nothing, and has other inputs on another rank. Ask before sharing it."""
        is_only_split = self._mesh.size == self._mesh.parallel.pipeline  # The ranks of FSDP have their own batches.
        if not is_only_split or not self._trains_nothing(call):
            return False
        caches = huggingface.find_caches(call.arguments)
        is_later_token = any(isinstance(each, huggingface.MissingCache) or each.get_seq_length() for each in caches)
        if is_later_token or self.are_same(call.arguments):
            return False
        if call.fills_cache:  # Each stage has the cache of only its own layers, so it cannot serve several inputs.
            self._mesh.on_wrong_step(MIXED, FIX)
        notice(NOT_SHARED)
        return True

    def are_same(self, data: Any) -> bool:
        """Return whether all ranks have the same tensors, apart from rounding."""
        mesh = self._mesh
        # A large output of a shared call is the same for all ranks, and reading it would send it.
        tensors = [each for each in trees.dense_tensors(data) if not is_unfetched(each)]
        shapes = str([tuple(each.shape) for each in tensors])
        samples = list(map(_sample, tensors))
        found = mesh.all_gather("a call that trains nothing", [shapes, *map(digest_of, samples)])
        if all(each == found[0] for each in found):
            return True
        if any(each[0] != shapes for each in found):
            return False
        first, *others = mesh.all_gather("comparing the inputs", Inputs.summarize(samples, mesh.device), Inputs)
        return not any(input_differences.find_difference(first, other, "") for other in others)

    def for_each_rank(self, call: Call, forward: Callable[[Call], Any]) -> Any:
        """Make the call once with each rank's inputs, for a way in which no rank can compute it alone."""
        arguments = trees.map_tensors(with_values, call.arguments)
        own = trees.tensors(arguments)
        if len(counts := set(self._mesh.all_gather("the number of inputs", len(own)))) > 1:
            raise DataError(f"the stages of a pipeline give one call {min(counts)} and {max(counts)} tensors", FIX)
        outputs = []
        for rank in range(self._mesh.size):
            given = iter(self._channel.broadcast([each.detach() for each in own], rank))
            args, kwargs = trees.map_tensors(lambda _: next(given), arguments)  # noqa: B023
            output = forward(Call(call.module, call.forward, args, kwargs))
            outputs.append(trees.map_tensors(with_values, output))  # The ranks could not fetch different outputs later.
        return outputs[self._mesh.rank]

    def _trains_nothing(self, call: Call) -> bool:
        """Scripts also call frozen models without `no_grad`, and validate with nothing but `eval()`."""
        module = call.module
        if not torch.is_grad_enabled():
            return True
        if (step := self._steps()) != self._step:
            self._step = step
            for each, mode in self._latest_modes.items():
                self._trained_modes[each].add(mode)
            self._latest_modes.clear()
        self._latest_modes[module] = module.training
        if trees.differentiable(call.arguments):
            return False
        is_validation = not module.training and self._trained_modes[module] == {True}
        return is_validation or not any(each.requires_grad for each in module.parameters())


def _sample(tensor: Tensor) -> Tensor:
    elements = with_values(tensor.detach()).reshape(-1)
    stride = math.ceil(len(elements) / MAX_ELEMENTS) or 1
    while math.gcd(stride, len(elements)) > 1:  # It might otherwise meet nothing but the border of each image.
        stride += 1
    return elements[::stride].contiguous().cpu()
