"""Give a script's Opacus objects secret noise and batches, and count their steps. Importing this imports Opacus."""

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Iterable, Sequence, Sized
from contextvars import ContextVar
from typing import Any

from opacus import PrivacyEngine
from opacus.optimizers import DPOptimizer, DPPerLayerOptimizer
from opacus.utils.uniform_sampler import UniformWithReplacementSampler
from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader

from paceline.errors import OptimizerError
from paceline.federated.privacy import noise
from paceline.federated.privacy.accounting import Release
from paceline.federated.privacy.batches import Batches, SecretSampler
from paceline.train.data.loader_views import LoaderView, SamplerProxy
from paceline.utils.libraries import OPACUS

OPACUS.check()

_active: ContextVar[DpSgd | None] = ContextVar("dp_sgd", default=None)


class DpSgd:
    """The Opacus objects of one call of the train function.

    Args:
        prepared: The arguments of `prepare`. The results of a later `make_private` are adopted too.
        wrap_loader: Prepares the loader of such a later call.
        cleanup: Restores the objects when the train function has returned.

    Attributes:
        parameters: The parameters that have received noise.
        edited: The parameters that `find_edits` has seen change outside the noisy steps.
        steps: The noise multiplier and the batch size of each step.
    """

    def __init__(self, prepared: Sequence[Any], wrap_loader: Callable[[Any], Any], cleanup: contextlib.ExitStack):
        self.has_optimizer = False
        self.parameters: set[Tensor] = set()
        self.edited: set[Tensor] = set()
        self.steps: list[tuple[float, int]] = []
        self.sampler: SecretSampler | None = None
        self._wrap_loader = wrap_loader
        self._cleanup = cleanup
        self._batches = Batches()
        self._expected: dict[Tensor, Tensor] = {}
        for each in prepared:
            if isinstance(each, nn.Module):
                self._remember(each.parameters())
            self._adopt(each)
        for each in prepared if self.has_optimizer else ():
            self._record(each)
        _patch_make_private()
        cleanup.callback(_active.reset, _active.set(self))

    def releases(self) -> Counter[Release]:
        """Describe the steps to the accountant."""
        return self._batches.releases(self.steps)

    def find_edits(self, parameters: Iterable[Tensor]) -> None:
        """Add to `edited` the parameters that have changed since their last noisy step, or else since `prepare`."""
        for each in parameters:
            if each in self._expected:
                value = each.detach()
                expected = self._expected[each].to(each)
                if not (value.equal(expected) or value.allclose(expected, rtol=0, atol=0, equal_nan=True)):
                    self.edited.add(each)

    def after_make_private(self, result: tuple[Any, ...]) -> tuple[Any, ...]:
        *others, loader = result
        before = self.sampler
        for each in result:
            self._adopt(each)
        self._record(loader)
        return result if self.sampler is before else (*others, self._wrap_loader(loader))

    def _adopt(self, thing: Any) -> None:
        if type(thing) in (DPOptimizer, DPPerLayerOptimizer):
            self.has_optimizer = True
            self._replace(thing, "clip_and_accumulate", functools.partial(self._clip, thing))
            self._replace(thing, "add_noise", functools.partial(self._add_noise, thing))
            hook = thing.original_optimizer.register_step_post_hook(lambda *_: self._remember(thing.params))
            self._cleanup.callback(hook.remove)
        elif isinstance(thing, DPOptimizer):
            fix = 'use clipping="flat" or "per_layer", without ghost clipping or DDP'
            raise OptimizerError(f"paceline cannot account for Opacus's {type(thing).__name__}", fix)
        elif type(getattr(thing, "batch_sampler", None)) is UniformWithReplacementSampler:
            self.sampler = self._batches.poisson(thing.batch_sampler, thing.dataset)
            self._replace(thing, "batch_sampler", self.sampler)

    def _record(self, loader: Any) -> None:
        """Follow the indices of a loader without Poisson sampling, which may repeat an example in a batch."""
        loader = loader._loader if isinstance(loader, LoaderView) else loader  # noqa: SLF001
        if not isinstance(loader, DataLoader) or isinstance(batches := loader.batch_sampler, SecretSampler):
            return
        # Opacus reads the length of a BatchSampler only if that keeps its class.
        holder, name = (batches, "sampler") if type(batches) is BatchSampler else (loader, "batch_sampler")
        if isinstance(sampler := getattr(holder, name), Sized) and not isinstance(sampler, SamplerProxy):
            self._replace(holder, name, self._batches.recorded(loader))

    def _remember(self, parameters: Iterable[Tensor]) -> None:
        self._expected.update((each, each.detach().clone()) for each in parameters if each.requires_grad)

    def _replace(self, thing: Any, name: str, value: Any) -> None:
        self._cleanup.callback(vars(thing).update, {name: getattr(thing, name)})
        vars(thing)[name] = value  # A DataLoader forbids assignment.

    def _clip(self, optimizer: Any) -> None:
        type(optimizer).clip_and_accumulate(optimizer)
        self._batches.add_gradients(optimizer.grad_samples, optimizer.accumulated_iterations)

    def _add_noise(self, optimizer: Any) -> None:
        self.find_edits(optimizer.params)
        type(optimizer).add_noise(optimizer)  # Only for its checks: the gradients with seeded noise are replaced.
        for parameter in optimizer.params:
            drawn = noise.gaussian(parameter.numel(), optimizer.noise_multiplier * optimizer.max_grad_norm)
            parameter.grad = drawn.add_(parameter.summed_grad.cpu().flatten()).view_as(parameter).to(parameter)
        self.parameters.update(optimizer.params)
        self.steps.append((float(optimizer.noise_multiplier), self._batches.end_step()))


@functools.cache
def _patch_make_private() -> None:
    """Opacus has no hook for this, and the prepared objects do not refer to the wrappers that it makes later."""
    original = PrivacyEngine.make_private

    @functools.wraps(original)
    def make_private(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        active = _active.get()
        return result if active is None else active.after_make_private(result)

    PrivacyEngine.make_private = make_private
