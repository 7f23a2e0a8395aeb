"""The gradients of a part on their way into the group's sum, and the average that comes of it."""

from __future__ import annotations

import contextlib
import functools
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from paceline.exchange.allreduce.buckets import Bucket, plan
from paceline.exchange.allreduce.group import Broken, Group
from paceline.exchange.left import Watch
from paceline.state.replica import Replica

PATIENCE = 2
"""So many steps in a row in which gradients changed after they had left, and none leaves early any more."""


class Gradients:
    """Buckets leave in their order, each multiplied by its contribution's share of the weight of all. That is expected
    to be about what it was in the last sum: a power of two, so that the average has the same bits whatever it was. With
    `is_early` they leave as soon as backward has filled them and all before them; `foresee` says then what the
    contribution is going to weigh. `on_first` is called when the first one leaves.
    """

    def __init__(
        self, replica: Replica, part: int, is_early: bool, foresee: Callable[[], float], on_first: Callable[[], object]
    ) -> None:
        self.is_early = is_early
        self.buckets = plan(replica.spec, part)
        self._replica = replica
        self._foresee = foresee
        self._on_first = on_first
        self._group: Group | None = None
        self._memories: list[Tensor] = []
        self._views: list[list[Tensor]] = []
        self._watch = Watch()
        self._left = 0
        self._weight = 0.0
        self._total_weight = 1.0
        self._sums: list[Tensor] = []
        self._came = [0] * len(self.buckets)
        self._regrets = 0
        self._lock = threading.Lock()
        self._is_on_cpu = replica.device.type == "cpu"
        for number, bucket in enumerate(self.buckets if is_early else ()):
            for index in bucket.tensors:
                hook = functools.partial(_came, weakref.ref(self), number)
                replica.parameter(index).register_post_accumulate_grad_hook(hook)

    def __len__(self) -> int:
        """How many parameters there are."""
        return sum(len(bucket.tensors) for bucket in self.buckets)

    @property
    def nbytes(self) -> int:
        """What is summed in a step."""
        return sum(bucket.numel * bucket.dtype.itemsize for bucket in self.buckets)

    def use(self, group: Group) -> None:
        """Sum in this group from now on; nothing has left."""
        self._group = group
        self._memories = [self._empty(group, bucket) for bucket in self.buckets]
        self._views = [list(self._cut(*both)) for both in zip(self.buckets, self._memories, strict=True)]
        self._total_weight = 1.0
        self.forget()

    def _empty(self, group: Group, bucket: Bucket) -> Tensor:
        """Memory where the model is."""
        if (device := self._replica.device) == group.device:
            return group.empty(bucket.numel, bucket.dtype)
        return torch.empty(bucket.numel, dtype=bucket.dtype, device=device)

    def _cut(self, bucket: Bucket, memory: Tensor) -> Iterator[Tensor]:
        for index, start in zip(bucket.tensors, bucket.starts, strict=True):
            parameter = self._replica.parameter(index)
            yield memory[start : start + parameter.numel()].view(parameter.shape)

    def forget(self) -> None:
        """The sum is over, or void."""
        self._left = 0
        self._came = [0] * len(self.buckets)
        self._sums.clear()
        self._watch.forget()

    # Into the sum -----------------------------------------------------------------------------------------------------

    def on_gradient(self, number: int) -> None:
        """A backward pass has brought a gradient to this bucket."""
        with self._lock:  # PyTorch has a thread for each device of a model
            self._take(number)

    def _take(self, number: int) -> None:
        self._came[number] += 1
        if not self.is_early or self._group is None:
            return
        if self._left == 0:
            self._weight = self._foresee()
        try:
            while self._weight and self._left < len(self.buckets) and self._is_full(self._left):
                self._leave(self._weight, None, early=True)
        except Broken:
            self._group = None  # the step will find out, and join the next one
        except RuntimeError:
            self._replica.check_identity()  # which says what is wrong where the model was moved
            raise

    def _is_full(self, number: int) -> bool:
        return self._came[number] >= len(self.buckets[number].tensors)

    def finish(self, weight: float, instead: Mapping[str, Tensor] | None) -> bool:
        """Let all leave that has not yet; `instead` gives gradients by name, in place of the parameters' own. False
        where some that left early is not what it should be: then all members send all again. Raises Broken."""
        early = [index for bucket in self.buckets[: self._left] for index in bucket.tensors]
        is_right = not early or (
            instead is None
            and weight == self._weight
            and not self._watch.is_changed([(index, self._replica.gradient(index)) for index in early])
        )
        if early:
            self._regrets = 0 if is_right else self._regrets + 1
            self.is_early = self.is_early and self._regrets < PATIENCE
        while self._left < len(self.buckets):
            self._leave(weight, instead)
        return is_right

    @torch.no_grad()
    def _leave(self, weight: float, instead: Mapping[str, Tensor] | None, early: bool = False) -> None:
        if self._group is None:
            raise Broken("the group broke during the backward pass")
        if self._left == 0:
            self._on_first()
        bucket, memory = self.buckets[self._left], self._memories[self._left]
        factor = 1.0 if self._group.size == 1 else weight / self._total_weight
        for index, view in zip(bucket.tensors, self._views[self._left], strict=True):
            gradient = self._gradient(index, instead) if weight else None
            if gradient is None:
                view.zero_()
            elif (
                gradient.dtype == view.dtype
                and gradient.layout is torch.strided
                and (self._is_on_cpu or gradient.device == view.device)
            ):
                torch.mul(gradient, factor, out=view)
            else:
                view.copy_(gradient.to_dense() if gradient.layout is not torch.strided else gradient).mul_(factor)
            if gradient is not None:
                self._sums.append(view.sum())  # while it is in the processor's cache
                if early and gradient.layout is torch.strided:
                    self._watch.note(index, gradient)
        self._left += 1
        self._group.begin(torch.view_as_real(memory).view(-1) if memory.is_complex() else memory)

    def _gradient(self, index: int, instead: Mapping[str, Tensor] | None) -> Tensor | None:
        if instead is None:
            return self._replica.gradient(index)
        return instead.get(self._replica.spec.tensors[index].name)

    def present(self, weight: float, instead: Mapping[str, Tensor] | None) -> list[bool]:
        """Which parameters have a gradient, in the order of the buckets."""
        indices = [index for bucket in self.buckets for index in bucket.tensors]
        return [weight > 0 and self._gradient(index, instead) is not None for index in indices]

    # Out of it --------------------------------------------------------------------------------------------------------

    def sum(self) -> float:
        """Of all elements that have left. It is not finite if one of them is not."""
        return float(torch.stack([total.real for total in self._sums]).cpu().double().sum()) if self._sums else 0.0

    @torch.no_grad()
    def divide(self, weight: float) -> bool:
        """Make the sum the average, which has this weight. False when a value has become infinite."""
        assert self._group is not None
        before, self._total_weight = self._total_weight, 2.0 ** math.ceil(math.log2(weight))
        if self._group.size == 1 or before == weight:  # an average of finite values
            return True
        for memory in self._memories:
            memory.mul_(before / weight)
        return all(bool(memory.sum().isfinite()) or bool(memory.isfinite().all()) for memory in self._memories)

    @torch.no_grad()
    def clip(self, max_norm: float, max_value: float, others_squared: float = 0.0) -> float | None:
        """Clip the average by its L2 norm, then each of its elements, as `torch.nn.utils` does; 0: not at all. The
        answer is the norm, where it clips by that. `others_squared` is added to the squared norm."""
        parts, norm = [torch.view_as_real(m) if m.is_complex() else m for m in self._memories], None
        if max_norm:
            wide = None if self._replica.device.type == "mps" else torch.float64  # which that does not know
            squared = sum(float(torch.linalg.vector_norm(part, dtype=wide)) ** 2 for part in parts)
            norm = (squared + others_squared) ** 0.5
            if (scale := max_norm / (norm + 1e-6)) < 1:
                for part in parts:
                    part.mul_(scale)
        if max_value:
            for part in parts:
                part.clamp_(-max_value, max_value)
        return norm

    @contextlib.contextmanager
    def given(self, present: Sequence[float]) -> Iterator[None]:
        """Meanwhile each parameter has its average as its gradient, where `present` says that any member had one."""
        parameters = [self._replica.parameter(index) for bucket in self.buckets for index in bucket.tensors]
        own = [parameter.grad for parameter in parameters]
        views = (view for views in self._views for view in views)
        for parameter, view, count in zip(parameters, views, present, strict=True):
            parameter.grad = view.to(parameter.device, parameter.dtype) if count else None
        try:
            yield
        finally:
            for parameter, gradient in zip(parameters, own, strict=True):
                parameter.grad = gradient


def _came(gradients: weakref.ref[Gradients], number: int, _: Tensor) -> None:
    """What a parameter calls, which does not keep the run's memory after its end."""
    if (found := gradients()) is not None:
        found.on_gradient(number)
