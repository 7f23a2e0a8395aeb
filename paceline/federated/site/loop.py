"""Follow the script's loop through its loader and optimizer hooks: end it on time, and count its examples."""

import contextlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from typing import Any, NoReturn

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, IterableDataset, RandomSampler

from paceline.errors import DataError, OptimizerError, ScriptError, Stopped
from paceline.model import trees
from paceline.model.optimizers.introspection import nested
from paceline.train.data.loader_views import LoaderView
from paceline.train.library_loop import LibraryLoop
from paceline.utils.log import notice
from paceline.utils.torch_private import STEP_PRE_HOOKS

MAX_EMPTY_PASSES = 1000
"""Ends a `while True` loop over a loader that yields nothing."""

EXITED = (
    "a client's loop continued after its local training had ended, so the rest of the train function was skipped. "
    "Loop over worker.epochs() or worker.steps() if code after the loop must run"
)
UNCHANGED = (
    "a client's training left the prepared model unchanged, so its update is zero. Train the model that was given to "
    "prepare(), not a copy, with an optimizer over that model's parameters"
)
UNWEIGHTED = "a client prepared no loader, so its update has weight 1. Call worker.weight(examples) to change that"


class LocalLoop:
    """One round's progress against `max_epochs` and `max_steps`, where 0 is no limit. An evaluation allows no step.

    A dry run is a training round that exits before its first step, or else before its second batch.
    """

    def __init__(
        self, round: int, max_epochs: int, max_steps: int, is_training: bool, is_dry_run: bool = False
    ) -> None:
        self.max_epochs = max_epochs
        self.max_steps = max_steps
        self.is_training = is_training
        self.is_dry_run = is_dry_run
        self.has_tried_step = False
        self.steps = 0
        """The steps of the optimizer that has made the most."""
        self.counted_epochs = 0
        """The epochs that `worker.epochs` has completed."""
        self.empty_passes = 0
        self.stop_requested = False
        self.correct: Callable[[Optimizer], None] | None = None
        """The algorithm's gradient correction."""
        self.loader: Any = None
        self._length = 0  # of the loader; 0 if unknown
        self.round = round
        self._steps_of: Counter[int] = Counter()
        self._depth = 0  # A subclass that calls super().step() can fire the hooks twice.
        self._is_iterating = False
        self._pass_ended = self._pass_stepped = False
        self._passes = self._longest_pass = 0
        self._batches = self._unstepped_batches = self._stepped_batches = self._rows = 0
        self._batch_weights: dict[int, float] = {}
        self._step_weights: dict[int, float] = {}

    @property
    def epochs(self) -> int:
        """The completed passes over the data. A look at one batch, or a pass without a step, does not count."""
        passes = self._passes + (self._pass_ended and self._pass_stepped)
        return max(self.counted_epochs, passes, self._length and self._stepped_batches // self._length)

    @property
    def all_steps(self) -> int:
        """The steps of all optimizers together."""
        return self._steps_of.total()

    @property
    def stopped(self) -> bool:
        return self.stop_requested or 0 < self.max_steps <= self.steps or 0 < self.max_epochs <= self.epochs

    def watch_optimizer(self, optimizer: Optimizer, cleanup: contextlib.ExitStack) -> None:
        """Hook the innermost optimizers, which step after a wrapper such as Opacus's has made the final gradient."""
        found = [optimizer] if type(optimizer).__module__.startswith("torch.optim") else nested(optimizer)
        for each in found:
            if STEP_PRE_HOOKS in vars(each) and (len(found) == 1 or len(nested(each)) == 1):
                cleanup.callback(each.register_step_pre_hook(self._before_step).remove)
                cleanup.callback(each.register_step_post_hook(self._after_step).remove)

    def watch_loader(self, loader: Any) -> LocalLoader:
        """Return the loader for the script to use."""
        is_dataset = isinstance(loader, Dataset) and not isinstance(loader, IterableDataset)
        is_iterable = isinstance(loader, Iterable) or hasattr(loader, "__getitem__")
        if is_dataset or isinstance(loader, Mapping) or not is_iterable:
            raise DataError(f"{type(loader).__name__} is not a loader", "give a DataLoader or an iterable of batches")
        self.loader = loader
        with contextlib.suppress(TypeError):
            self._length = len(loader)
        return LocalLoader(self)

    def check_open(self) -> None:
        """Exit the train function if it starts a pass after the round's training has ended."""
        if self.stopped or self.empty_passes >= MAX_EMPTY_PASSES:
            self._exit()

    def batches(self) -> Iterator[Any]:
        """Yield the batches of one training pass."""
        self.check_open()
        self._passes += self._pass_ended and self._pass_stepped
        self._pass_ended = self._pass_stepped = False
        self._unstepped_batches = count = 0
        counts_rows = self._examples() is None
        self._is_iterating = True
        try:
            for count, batch in enumerate(self._rotated() if self.is_training else (), 1):
                self._batches += 1
                self._unstepped_batches += 1
                self._longest_pass = max(self._longest_pass, count)
                self._rows += trees.count_examples(batch) if counts_rows else 0
                yield batch
                if self.is_dry_run:
                    self._exit()
                self._depth = 0  # The script may have caught an error in a step.
                if self.stop_requested or 0 < self.max_steps <= self.steps:
                    return
            self._pass_ended = True
            self.empty_passes += not count
        finally:
            self._is_iterating = False

    def add_batch(self, weight: float, length: int) -> None:
        """Count a batch of a loader that a library reads, which has `length` batches."""
        self._batches += 1
        self._unstepped_batches += 1
        self._length = length
        self._longest_pass = self._batches
        self._batch_weights[self._batches] = weight

    def add_weight(self, amount: float) -> None:
        weights, key = (self._batch_weights, self._batches) if self._is_iterating else (self._step_weights, self.steps)
        weights[key] = weights.get(key, 0.0) + amount

    def weight(self, warn: bool) -> float:
        """Return the size of one pass over the data, so that training for longer earns a client no more weight."""
        length = self._length or self._longest_pass
        for weights, scale in ((self._batch_weights, length), (self._step_weights, 1)):
            if weights:
                return sum(weights.values()) * scale / len(weights)
        if self.loader is None:
            if warn:
                notice(UNWEIGHTED)
            return 1.0
        if (examples := self._examples()) is not None:
            return float(examples if self._length else 0)
        if not self._batches and self.steps:
            raise DataError("the loop never read the loader that prepare() returned", "iterate over that loader")
        return self._rows * length / (self._batches or 1)

    def check(self, delta: Iterable[torch.Tensor]) -> None:
        """Raise or warn if the settings have not had their effect on a finished loop."""
        has_changed = any(each.any() for each in delta)
        needs_steps = self.correct or self.max_epochs or self.max_steps
        if needs_steps and self._depth and not self.stop_requested:
            raise OptimizerError("the script caught an error in optimizer.step()", "let it fail the round instead")
        if needs_steps and has_changed and not self.steps:
            what = "the model changed without a prepared optimizer's step, which the algorithm or a local limit needs"
            raise OptimizerError(what, "pass a torch.optim.Optimizer to prepare(), and call its step()")
        if (self.steps or self._batches) and not has_changed:
            notice(UNCHANGED)
        if (self.max_epochs or self.max_steps) and (self.steps or self._batches) and not self.stopped:
            unit, limit = ("steps", self.max_steps) if self.max_steps else ("epochs", self.max_epochs)
            notice(f"local_{unit} = {limit} is an upper limit that a client did not reach: loop over worker.epochs()")

    def _examples(self) -> int | None:
        """Return a DataLoader's number of examples, if that is known without reading it."""
        loader = self.loader
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return None
        if hasattr(loader, "sample_rate"):  # Opacus's batches have random sizes, which must stay secret.
            return len(loader.dataset)  # type: ignore[arg-type]
        sampler = getattr(loader.batch_sampler, "sampler", None)
        return len(sampler) if isinstance(sampler, Sized) else None

    def first_batch(self, length: int) -> int:
        """Start further on in each round. Otherwise `max_steps` would never reach the end of unshuffled data."""
        return (self.round - 1) * self.max_steps % length if 0 < self.max_steps < length else 0

    def _rotated(self) -> Iterable[Any]:
        sampler = getattr(self.loader, "sampler", None)
        is_shuffled = isinstance(sampler, RandomSampler) and sampler.generator is None
        if is_shuffled or not (start := self.first_batch(self._length)):
            return self.loader
        return (batch for ends in ((start, None), (start,)) for batch in itertools.islice(self.loader, *ends))

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        self.has_tried_step = True
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if self.is_dry_run:
            if callable(closure):  # Lightning and L-BFGS run the batch only in there.
                with torch.enable_grad():
                    closure()
            self._exit()
        self._depth += 1
        if self._depth > 1:
            return None
        steps = self._steps_of[id(optimizer)]
        is_bypassed = not (self._is_iterating or self._unstepped_batches)  # as by itertools.cycle, or Opacus's loader
        if is_bypassed and 0 < self.max_epochs * self._length <= steps:
            self._exit()
        if not self.is_training or 0 < self.max_steps <= steps or (self.stop_requested and is_bypassed):
            self._exit()
        if (correct := self.correct) is None:
            return None
        if getattr(optimizer, "grad_scale", None) is not None:
            raise OptimizerError(
                "the algorithm cannot correct scaled gradients", "call scaler.unscale_(optimizer) first"
            )
        if not callable(closure):
            return correct(optimizer)
        if optimizer.defaults.get("line_search_fn"):
            raise OptimizerError("the algorithm corrects gradients, but not the loss", "turn the line search off")

        def corrected() -> Any:
            loss = closure()
            correct(optimizer)
            return loss

        return args[:1], kwargs | {"closure": corrected}

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._depth -= 1
        if not self._depth:
            self._steps_of[id(optimizer)] += 1
            self.steps = max(self._steps_of.values())
            self._stepped_batches += self._unstepped_batches
            self._unstepped_batches = 0
            self._pass_stepped = True

    def _exit(self) -> NoReturn:
        if self.is_training and not (self.stop_requested or self.is_dry_run):
            notice(EXITED)
        self.stop_requested = True
        raise Stopped


class ClientLoop(LibraryLoop):
    """Lets a library's loop report to the round's `LocalLoop`. A client trains alone, on all of its own data."""

    def __init__(self, loop: LocalLoop, cleanup: contextlib.ExitStack) -> None:
        super().__init__(cleanup)
        self._loop = loop
        self.round = loop.round

    def begin_pass(self) -> bool:
        self._loop.check_open()
        self._loop.empty_passes += not self._loop.is_training
        return self._loop.is_training

    def check_can_resume(self, option: str) -> None:
        what = f"{option} loads a local checkpoint, but each round of a federation starts from the global model"
        raise ScriptError(what, "leave it out, and continue a study with `paceline federate serve --resume`")

    def first_batch(self, length: int) -> int:
        return self._loop.first_batch(length)

    def record_batch(self, weight: float, examples: int, length: int) -> None:
        self._loop.add_batch(weight, length)


class LocalLoader(LoaderView):
    """The script's loader, ended by the round's limits. Without gradients, as in `worker.evaluate`, it has no limit."""

    def __init__(self, loop: LocalLoop) -> None:
        self._loop = loop
        self._loader = loop.loader

    def __iter__(self) -> Iterator[Any]:
        is_current = self._loader is self._loop.loader  # Opacus's loader takes its place.
        return self._loop.batches() if is_current and torch.is_grad_enabled() else iter(self._loader)

    def __len__(self) -> int:
        return len(self._loader)
