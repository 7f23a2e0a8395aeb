"""The part of an Accelerator that Trainer and accelerate loops share: collectives, and loaders for evaluation."""

import contextlib
import functools
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import accelerate
import torch
from accelerate.utils import concatenate, operations, recursively_apply
from torch import Tensor, nn

from paceline.errors import ScriptError
from paceline.integrations.huggingface import process_state
from paceline.train.lockstep import EvaluationLoader, Lockstep, reduce, waiting_blocks
from paceline.utils.libraries import TORCHMETRICS
from paceline.utils.log import notice

COUNTED_ONCE = (
    "every worker has evaluated all of the data, because the loop gathered nothing in its first batch, so equal "
    "totals count once. To divide such a loop, pass divide_evaluation=True"
)


class WorkerAccelerator(accelerate.Accelerator):
    """An Accelerator whose processes are paceline's data ranks. Its collectives leave out filler batches."""

    _gathers_fillers = False
    """Whether `gather` and `reduce` include a training filler, because scripts also use them for running totals."""

    def __init__(self, lockstep: Lockstep, divide_evaluation: bool | None, **kwargs: Any) -> None:
        self._connect(lockstep, divide_evaluation)
        with process_state.launcher_hidden(), process_state.as_one_process():
            super().__init__(**kwargs)
        self.dataloader_config.dispatch_batches = False  # Every worker reads its own batches.

    @classmethod
    def adopt(cls, built: Any, lockstep: Lockstep, divide_evaluation: bool | None) -> None:
        """Turn a plain Accelerator that the script has built into this class. It keeps its settings and overrides."""
        if isinstance(built, WorkerAccelerator):
            what = "a Trainer cannot use paceline's Accelerator, which has a training loop of its own"
            raise ScriptError(what, "let it create an accelerate.Accelerator")
        given = type(built)
        built.__class__ = cls if given is accelerate.Accelerator else type(given.__name__, (given, cls), {})
        built._connect(lockstep, divide_evaluation)
        built.dataloader_config.dispatch_batches = False

    def _connect(self, lockstep: Lockstep, divide_evaluation: bool | None) -> None:
        self._lockstep = lockstep
        self._divide_evaluation = divide_evaluation
        self._is_alone = lockstep.world == 1
        self.is_building_training_loader = False
        self.worker = lockstep.worker
        if not (self._is_alone or divide_evaluation):
            lockstep.loop.cleanup.enter_context(self._gathered_once())
            if "torchmetrics" in sys.modules:
                lockstep.loop.cleanup.enter_context(self._metrics_counted_once())

    def __getstate__(self) -> dict[str, Any]:
        """Leave the worker out, so that a collate function which uses the accelerator can go to a loader process."""
        ours = {name for name, value in vars(self).items() if type(value).__module__.startswith("paceline.")}
        return {name: value for name, value in vars(self).items() if name not in ours} | {"_dataloaders": []}

    # Preparing --------------------------------------------------------------------------------------------------------

    def prepare_model(self, model: nn.Module, device_placement: bool | None = None, *args: Any, **kwargs: Any) -> Any:
        """Prepare as in one process, because paceline averages the gradients."""
        is_moved = self.device_placement if device_placement is None else device_placement
        if is_moved and self.worker.job.parallel.ranks > 1 and not self.verify_device_map(model):
            waiting_blocks.hold_back_if_large(model, self.device)
        with process_state.as_one_process():
            return super().prepare_model(model, device_placement, *args, **kwargs)

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Return a loader whose batches are divided among the workers."""
        with process_state.as_one_process():
            loader = super().prepare_data_loader(data_loader, *args, **kwargs)
        return self._divided(loader)

    def _divided(self, loader: Any) -> Any:
        if self.is_building_training_loader:
            return loader
        return EvaluationLoader(loader, self._lockstep, self._divide_evaluation)

    @contextlib.contextmanager
    def building_training_loader(self) -> Iterator[None]:
        """Leave the loaders of this block whole, for a `ShardedLoader`.

        Nothing is gathered meanwhile, because a pass over such a loader covers all rows. TRL 0 makes one for DPO.
        """
        was_alone = self._is_alone
        self.is_building_training_loader = True
        self._is_alone = True
        try:
            with process_state.as_one_process():
                yield
        finally:
            self.is_building_training_loader = False
            self._is_alone = was_alone

    def start_training(self, models: Sequence[nn.Module], wrappers: Sequence[Any]) -> None:
        """Start training together, and put the prepared optimizers into accelerate's `wrappers`."""
        prepared = self._lockstep.prepare(models, [wrapper.optimizer for wrapper in wrappers])
        for wrapper, optimizer in zip(wrappers, prepared, strict=True):
            # The script and its schedulers already hold the wrapper, which caches methods of the optimizer inside it.
            wrapper.__init__(optimizer, device_placement=False, scaler=wrapper.scaler)

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2) -> Tensor:
        """Clip the averaged gradient. After the step, the returned tensor holds that gradient's norm."""
        self.unscale_gradients()
        return self._lockstep.clip_grad_norm_(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        """Clamp the averaged gradient."""
        self.unscale_gradients()
        self._lockstep.clip_grad_value_(parameters, clip_value)

    def join_uneven_inputs(self, joinables: Any, even_batches: bool | None = None) -> Any:
        """Return a context without effect, because all workers get equally many batches."""
        return contextlib.nullcontext(joinables)

    def end_training(self) -> None:
        """Finish the trackers. The process group lasts until the worker leaves."""
        for tracker in self.trackers:
            tracker.finish()

    # Collectives ------------------------------------------------------------------------------------------------------

    def wait_for_everyone(self) -> None:
        """Exchange pending local steps, and wait for all workers."""
        self._lockstep.synchronize()
        self._lockstep.gather("wait_for_everyone")

    def gather(self, tensor: Any) -> Any:
        """Concatenate the workers' tensors, whose first dimensions may differ."""
        return self._joined("gather", self._of_all("gather", tensor, self._gathers_fillers))

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Like `gather`, but return what one process would for each example, exactly once. Lists are joined too."""
        evaluated = self._lockstep.evaluated
        batch = self._lockstep.batch
        if self._is_alone or (evaluated is not None and evaluated.is_shared):
            self._note_gather(input_data)
            with process_state.as_one_process():
                return accelerate.Accelerator.gather_for_metrics(self, input_data, use_gather_object)
        is_objects = use_gather_object or not _holds_only_tensors(input_data)
        state = self.gradient_state
        rows = None
        if state.end_of_dataloader and state.remainder > 0 and (evaluated is None or evaluated.is_last):
            rows = batch.examples if evaluated is None else state.remainder
        if is_objects:
            parts = self._of_all("gather_for_metrics", list(input_data)[:rows], False, is_objects=True)
            return [item for part in parts for item in part]
        own = recursively_apply(lambda tensor: tensor[:rows] if tensor.ndim else tensor, input_data)
        return self._joined("gather_for_metrics", self._of_all("gather_for_metrics", own, False))

    def pad_across_processes(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        """Pad tensors to the workers' largest size, except in an evaluation that they do not divide."""
        if getattr(self._lockstep.evaluated, "is_shared", False):
            return tensor
        return super().pad_across_processes(tensor, *args, **kwargs)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Return the sum, mean or maximum of the workers' tensors."""
        columns = zip(*map(_tensors, self._of_all("reduce", tensor, self._gathers_fillers)), strict=True)
        operation = reduction if reduction in ("mean", "max") else "sum"
        results = (column[0].clone() if len(column) == 1 else reduce(column, operation) for column in columns)
        return recursively_apply(lambda _: next(results), tensor)

    def _of_all(self, name: str, data: Any, with_filler: bool, is_objects: bool = False) -> list[Any]:
        """Return the `data` of each worker that has computed it from examples of its own."""
        lockstep = self._lockstep
        evaluated = self._lockstep.evaluated
        if self._is_alone or (evaluated is not None and evaluated.is_shared):
            self._note_gather(data if name == "gather" else None)
            return [data]
        is_filler = evaluated.is_filler if evaluated is not None else not (with_filler or lockstep.batch.examples)
        own = data if is_objects else _tensors(data)
        parts = [each for each in lockstep.gather_state(name, None if is_filler else own).values() if each is not None]
        if self._counts_once(parts):
            return [data]
        return parts if is_objects else [_with_tensors(data, part) for part in parts]

    def _note_gather(self, data: Any) -> None:
        """Let the rest of an evaluation be divided if the script gathers rows. A scalar would become a vector."""
        if (evaluated := self._lockstep.evaluated) is not None and data is not None:
            evaluated.was_gathered |= not _holds_only_tensors(data) or all(each.ndim for each in _tensors(data))

    def _counts_once(self, parts: list[Any]) -> bool:
        """Return whether these are the equal results of an evaluation that every worker has made in full."""
        lockstep = self._lockstep
        lockstep.has_read_in_full = lockstep.has_read_in_full and lockstep.are_equal(parts)
        if lockstep.has_read_in_full and self._divide_evaluation is None:
            notice(COUNTED_ONCE)
        return lockstep.has_read_in_full

    @contextlib.contextmanager
    def _gathered_once(self) -> Iterator[None]:
        """In and after an evaluation, let accelerate's functions `gather` and `gather_object` count each row once."""
        lockstep = self._lockstep
        originals = (operations._gpu_gather, operations._gpu_gather_object)

        def gather(tensor: Any) -> Any:
            if lockstep.evaluated is None and not lockstep.has_read_in_full:
                return originals[0](tensor)
            return self._joined("gather", self._of_all("the function gather", tensor, True))

        def gather_object(items: Any) -> Any:
            if lockstep.evaluated is None and not lockstep.has_read_in_full:
                return originals[1](items)
            return [item for part in self._of_all("gather_object", items, True, is_objects=True) for item in part]

        operations._gpu_gather = gather
        operations._gpu_gather_object = gather_object
        yield
        operations._gpu_gather, operations._gpu_gather_object = originals

    @contextlib.contextmanager
    def _metrics_counted_once(self) -> Iterator[None]:
        """Apply `_counts_once` to torchmetrics, which has no hook that covers all metrics."""
        TORCHMETRICS.check()
        kind = sys.modules["torchmetrics"].Metric
        original = kind._sync_dist

        @functools.wraps(original)
        def sync(metric: Any, *args: Any, **kwargs: Any) -> None:
            lockstep = self._lockstep
            if lockstep.evaluated is not None and lockstep.evaluated.is_shared:
                return
            states = lockstep.gather_state("a metric", metric.metric_state) if lockstep.has_read_in_full else {}
            if not self._counts_once(list(states.values())):
                original(metric, *args, **kwargs)

        kind._sync_dist = sync
        yield
        kind._sync_dist = original

    def _joined(self, name: str, parts: list[Any]) -> Any:
        lockstep = self._lockstep
        if self._is_alone or lockstep.has_read_in_full or getattr(lockstep.evaluated, "is_shared", False):
            return parts[0]
        parts = [recursively_apply(torch.atleast_1d, part) for part in parts]
        for column in zip(*map(_tensors, parts), strict=True):
            if len({tensor.shape[1:] for tensor in column}) > 1:
                what = f"{name}() got the shapes {', '.join(str(tuple(tensor.shape)) for tensor in column)}"
                raise ScriptError(what, "call accelerator.pad_across_processes first, or pass divide_evaluation=False")
        return concatenate(parts)


def _tensors(data: Any) -> list[Tensor]:
    """Return the tensors in accelerate's order. Raises TypeError if `data` holds anything else."""
    found: list[Tensor] = []
    recursively_apply(found.append, data, error_on_other_type=True)
    return found


def _holds_only_tensors(data: Any) -> bool:
    try:
        _tensors(data)
    except TypeError:
        return False
    return True


def _with_tensors(data: Any, tensors: list[Tensor]) -> Any:
    remaining = iter(tensors)
    return recursively_apply(lambda own: next(remaining).to(own.device), data)
