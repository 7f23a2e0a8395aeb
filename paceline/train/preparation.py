"""The work of `Worker.prepare`: validate the script's objects, join training, and wrap them for the loop."""

import contextlib
import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from paceline.errors import DataError, ModelError, OptimizerError
from paceline.model.optimizers.introspection import is_optimizer
from paceline.model.passes.forward_wrapper import remove_wrappers
from paceline.model.passes.precision import apply_autocast, widen
from paceline.model.passes.quantized import keep_formats
from paceline.model.passes.recompute import apply_recompute
from paceline.model.replica.device_queue import DeviceQueue
from paceline.model.serialization.huggingface import describe_pretrained
from paceline.model.serialization.weights_file import spec_names
from paceline.model.sparse.embedding import find_embeddings
from paceline.model.spec import FROZEN
from paceline.model.tensor_bytes import remove_gradient_hooks
from paceline.protocol import messages as m
from paceline.train.checks.averaged_buffers import BlendedMaskCheck
from paceline.train.checks.duplicate_data import InputFingerprint
from paceline.train.checks.hyperparameters import SettingsRecorder
from paceline.train.checks.process_setup import describe_setup
from paceline.train.checks.schedule_length import ScheduleLengthCheck
from paceline.train.checks.unpatched_torch import UnpatchedChecks
from paceline.train.context import WorkerContext
from paceline.train.data.batch_size import batch_size_of, resized
from paceline.train.data.batch_sources import WHOLE, BatchSource
from paceline.train.data.data_fingerprint import DataFingerprint
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.loader import EpochIterator
from paceline.train.data.prepared_loader import PreparedLoader, unwrap_loader, wrap_loader
from paceline.train.data.script_collectives import ScriptCollectives
from paceline.train.data.source_choice import make_source, reject_undivided
from paceline.train.data.strided_sources import EndlessSource, StridedSource
from paceline.train.device import describe_devices
from paceline.train.exchange.interfaces import JoinResult
from paceline.train.exchange.weight_sync import ExchangeWeightSync
from paceline.train.optim import opacus_usage
from paceline.train.optim.accumulation import Window
from paceline.train.optim.custom_methods import following_weights
from paceline.train.optim.running_stats_guard import RunningStatsGuard
from paceline.train.optim.sparse_gradients import SparseGradients
from paceline.train.optim.wrappers import AddGroup, PreparedOptimizer, PreparedScheduler
from paceline.train.patches import backward_passes, clipping, guards, loss_scaling
from paceline.train.patches.file_writes import DURING_REPLAY, FileGuard
from paceline.train.resume import object_registry
from paceline.train.resume.variable_capture import register_missed_schedulers
from paceline.train.step import Stepper
from paceline.utils.torch_private import STEP_PRE_HOOKS


def apply_batch_size(context: WorkerContext, loader: Any) -> Any:
    """Return the loader with the job's `batch_size`, and log the size in use."""
    loader = resized(loader, context.job.batch_size)
    context.has_batch_size = True
    context.log.write("loader", batch_size=batch_size_of(loader))
    return loader


class Preparation:
    """One call of `prepare`. The constructor validates the arguments; then call `join` and `wrap`."""

    _slice = WHOLE

    def __init__(self, context: WorkerContext, stepper: Stepper, objects: Sequence[Any], shard: bool) -> None:
        earlier = [each for each in objects if isinstance(each, PreparedOptimizer)]
        self._wrappers = {id(PreparedOptimizer.unwrap(each)): each for each in earlier}
        objects = [unwrap_loader(PreparedScheduler.unwrap(PreparedOptimizer.unwrap(each))) for each in objects]
        self._context = context
        self._stepper = stepper
        self._objects = objects
        self._shard = shard
        self._models = [each for each in objects if isinstance(each, nn.Module)]
        self._optimizers = [each for each in objects if is_optimizer(each)]
        loaders = [each for each in objects if not (isinstance(each, nn.Module | LRScheduler) or is_optimizer(each))]
        if not self._models:
            raise ModelError("prepare() got no model", "pass the model and its optimizer in one call")
        if not self._optimizers:
            raise OptimizerError("prepare() got no optimizer", "pass the model and its optimizer in one call")
        opacus_usage.reject(self._optimizers)
        if len(loaders) > 1:
            raise DataError(f"prepare() got {len(loaders)} loaders", "prepare the training loader only")
        if not loaders and not context.has_batch_size:
            resized(None, context.job.batch_size)  # raises if there is a batch size to apply
        self._loader: Any = loaders[0] if loaders else None
        self._has_loader = bool(loaders)
        self._model = self._models[0] if len(self._models) == 1 else nn.ModuleList(self._models)
        self._data_owner = "" if shard else f"{context.rank} of {context.job.workers}"

    def _set_up_model(self) -> None:
        context = self._context
        guards.check_unwrapped(self._model)
        # These read the state dict, which a split model would have to gather.
        context.state.components.names = spec_names(self._model)
        context.pretrained = describe_pretrained(self._model) if context.rank == 0 else None
        self._stepper.checks.watch_hooks(self._model)
        self._transform_model()

    def _transform_model(self) -> None:
        job = self._context.job
        self._context.phase_cleanup.callback(remove_gradient_hooks, list(self._model.parameters()))
        remove_wrappers(self._model)
        self._stepper.statistics.watch(self._model)
        keep_formats(self._model)
        widen(self._model, self._optimizers, job.precision)
        apply_recompute(self._model, job.recompute, job.parallel.blocks)
        apply_autocast(self._model, job.precision)

    def _make_window(self, parameters: Mapping[str, nn.Parameter], tables: SparseGradients) -> Window:
        return Window(parameters, tables)

    def _make_source(self) -> BatchSource:
        context = self._context
        job = self._context.job
        loader = apply_batch_size(context, self._loader)
        source = make_source(loader, self._shard, context.rank, job.workers, job.seed, context.client, self._slice)
        source.on_sampler_ignored = functools.partial(reject_undivided, loader, job.max_workers * self._slice.ranks)
        if self._shard and isinstance(source, StridedSource | EndlessSource) and job.max_workers > job.workers:
            raise DataError(
                f"this {type(self._loader).__name__} cannot be sharded among a varying number of workers",
                "set a fixed number of workers, use a DataLoader over a dataset with __getitem__ and __len__, or pass "
                "shard=False if each worker has its own data",
            )
        return source

    def _describe_setup(self) -> None:
        """Take the data's fingerprint if anything will be compared with it, and tell the client what to register."""
        context = self._context
        job = self._context.job
        has_peers = job.on_mismatch != "ignore" and job.max_workers * job.parallel.ranks > 1
        is_shared = has_peers and self._shares_data()
        is_saved = any(job.saves) or context.state.replay.position is not None
        self._fingerprint = DataFingerprint(
            self._loader if is_shared or is_saved else None,
            self._data_owner,
            job if is_shared else None,
            is_saved=is_saved,
            can_refuse=context.expects_same_data,
        )
        self._fingerprint.is_enforced = job.on_mismatch in ("auto", "stop") and not job.accept_changes
        if has_peers:
            data = self._fingerprint.sample if self._shard else None
            context.client.setup = describe_setup(data, may_differ=not context.expects_same_data)
        elif is_saved and job.on_mismatch != "ignore":
            context.client.setup = m.Setup(describe_setup(None).files, is_alone=True)
        if context.client.setup is not None:
            context.client.setup = msgspec.structs.replace(context.client.setup, accepts_changes=job.accept_changes)

    def _describe_devices(self) -> m.Devices | None:
        return describe_devices(each.device for each in self._model.parameters())

    def _shares_data(self) -> bool:
        """Return whether another process must have the same dataset."""
        return self._shard

    def join(self) -> JoinResult:
        """Wait for the other workers, load the common weights, and set up the stepper."""
        self._source = self._make_source() if self._has_loader else None
        self._describe_setup()
        if not self._shard:
            self._context.state.checkpointer.protect_own_data()
        self._context.client.devices = self._describe_devices()
        self._set_up_model()
        context = self._context
        stepper = self._stepper
        model = self._model
        optimizers = self._optimizers
        data = self._source.spec if self._source is not None else m.DataSpec(in_lockstep=context.in_lockstep)
        exchange = context.exchange = context.exchange.for_optimizers(model, optimizers)
        is_independent = exchange.optimizer_home == "independent"
        context.client.protocol.weights = ExchangeWeightSync(exchange, stepper.rejoin)
        context.state.attach(exchange, model, optimizers, self._loader, stepper, context.job)
        with following_weights(optimizers if is_independent else ()):
            result = exchange.join(model, optimizers, data, context.in_flight.weigher.expected_weight)
        context.model = model
        context.in_flight.stopped = result.stop
        if isinstance(self._source, DispatchedSource):
            self._source.rounds = result.rounds
            self._source.workers = context.job.workers
        if not context.state.is_replaying:
            self._enter(result)

        spec = exchange.spec
        named = dict(model.named_parameters())
        embeddings = find_embeddings(model)
        for optimizer_index in range(len(optimizers)):
            trained = {
                t.name: named[t.name]
                for t in spec.tensors
                if t.optimizer_index == optimizer_index and t.group != FROZEN
            }
            tables = [embeddings[table.name] for table in spec.tables if table.optimizer_index == optimizer_index]
            stepper.windows.append(self._make_window(trained, SparseGradients(tables)))
        if context.job.max_workers > 1 and context.job.on_mismatch != "ignore":
            pairs = enumerate(zip(optimizers, stepper.windows, strict=True))
            stepper.checks.recorders = [
                SettingsRecorder(context, model, each, i, window) for i, (each, window) in pairs
            ]
        stepper.optimizers = [] if getattr(model, "hides_learning_rate", False) is True else optimizers
        context.in_flight.watch([window.gradients for window in stepper.windows])
        stepper.clipper.watch(model, is_independent)
        buffers = [buffer.name for buffer in spec.buffers]
        stepper.checks.buffers.watch(model, buffers)
        context.phase_cleanup.callback(stepper.checks.buffers.close)
        if context.job.max_workers > 1:
            stepper.checks.masks = BlendedMaskCheck(stepper.checks.report, model, buffers)
        if context.job.max_workers * context.job.parallel.fsdp > 1 and context.job.on_mismatch != "ignore":
            # Libraries seed their ranks as under DDP, and workers that are threads have only one generator.
            is_own_process = threading.current_thread() is threading.main_thread()
            stepper.checks.random_numbers.is_active = is_own_process and not context.in_lockstep
        if context.job.on_nan == "skip":
            stepper.stats_guard = RunningStatsGuard(model, buffers)

        if context.rank == 0:
            context.log.write("model", spec=spec, data=data)
            if context.pretrained is not None:
                phase = context.client.protocol.training_phase
                context.log.write("pretrained", model=context.pretrained, training_stage=phase)
        context.meter.queue = DeviceQueue.of(named.values())
        context.meter.ready()
        return result

    def _enter(self, result: JoinResult) -> None:
        """Start replaying if this worker was restarted or has joined late."""
        context = self._context
        if self._source is not None and result.in_progress:
            context.state.replay.aim_at(context.state.reports.fetch())
        elif self._source is None and (
            result.in_progress or (context.exchange.version > 0 and not context.state.is_replaying)
        ):
            context.exchange.finish_replay()
            context.loops.is_late = True

    def wrap(self, add_group: Callable[[AddGroup], None]) -> tuple[Any, ...]:
        """Return the objects for the loop, in the order of the arguments. `add_group`: see `PreparedOptimizer`."""
        stepper = self._stepper
        optimizers = [self._wrappers.get(id(each)) or self._wrap_optimizer(each) for each in self._optimizers]
        for optimizer_index, optimizer in enumerate(optimizers):
            optimizer.attach(
                functools.partial(stepper.step_for_script, optimizer_index),
                functools.partial(self._context.exchange.optimizer_state, optimizer_index),
                stepper.windows[optimizer_index].tables,
                functools.partial(stepper.on_zero_grad, optimizer_index),
                add_group,
                self._context.exchange.optimizer_home,
                functools.partial(self._context.exchange.switching_mode, optimizer_index),
            )
        wrapped: dict[int, Any] = dict(zip(map(id, self._optimizers), optimizers, strict=True))
        for scheduler in (each for each in self._objects if isinstance(each, LRScheduler)):
            wrapped[id(scheduler)] = PreparedScheduler(scheduler, lambda: stepper.is_last_micro_batch)
            object_registry.register(scheduler)
        register_missed_schedulers(self._optimizers)
        if self._source is not None:
            wrapped[id(self._loader)] = self._wrap_loader(self._source)
        self._add_hooks(optimizers)
        _guard_resume(self._context, self._fingerprint)
        return tuple(wrapped.get(id(each), each) for each in self._objects)

    def _wrap_optimizer(self, optimizer: Optimizer) -> PreparedOptimizer:
        return PreparedOptimizer(optimizer)

    def _wrap_loader(self, source: BatchSource) -> PreparedLoader:
        context = self._context
        stepper = self._stepper
        job = self._context.job
        state = self._context.state
        context.loader = EpochIterator(
            source,
            context.client,
            context.in_flight,
            context.meter,
            look_ahead=job.accumulate > 1,
            flush=stepper.end_epoch,
            worker_state=state,
            collectives=ScriptCollectives(job, list(self._model.parameters())),
        )
        context.loops.loader = context.loader
        context.loader.loop_position = context.loops.position
        context.loader.on_progress = context.progress.on_batch
        context.loader.on_pass = context.loops.on_pass
        context.loader.keeps_scores = bool(job.command)
        checks = stepper.checks
        batch_checks = checks.loader, checks.padding, checks.fetch_order, checks.step_counters
        context.loader.observers += [check.on_batch for check in batch_checks]
        checks.fetch_order.is_active = state.is_tracked
        if self._shard:
            context.loader.on_epoch_end = stepper.check_missed_steps
        checks.loader.is_active = self._shard and job.max_workers * job.parallel.fsdp > 1 and not state.is_replaying
        wrapped = wrap_loader(context.loader, self._loader)
        with contextlib.suppress(TypeError):  # no len()
            whole = len(self._loader) if job.batch_size else source.unsharded_len()
            stepper.expected.steps_per_epoch = -(-len(source) // job.accumulate)
            if not state.is_replaying:
                checks.schedules = [ScheduleLengthCheck(each, whole, len(source)) for each in self._optimizers]
        return wrapped

    def _add_hooks(self, prepared: Sequence[PreparedOptimizer]) -> None:
        """Connect the model to the patches and checks until the training phase ends."""
        stepper = self._stepper
        job = self._context.job
        cleanup = self._context.phase_cleanup
        cleanup.enter_context(guards.watching(self._model))
        if stepper.scaler is not None:
            cleanup.enter_context(loss_scaling.scaling(stepper.scaler))
        stepper.checks.kept_gradients.is_active = job.max_workers > 1 or self._context.state.is_tracked
        if job.accumulate * job.parallel.fsdp > 1 or stepper.checks.kept_gradients.is_active:
            cleanup.enter_context(backward_passes.observing(stepper.before_backward, stepper.checks.after_backward))
        if job.max_workers > 1:
            self._watch_gradients(prepared)
            cleanup.enter_context(clipping.watching(list(self._model.parameters()), stepper.clipper))
            if self._source is None or not self._source.spec.examples:
                stepper.checks.fingerprint = InputFingerprint(
                    self._models, stepper.checks.padding.on_batch, job.patch_torch
                )
                cleanup.callback(stepper.checks.fingerprint.close)
        if not job.patch_torch:
            UnpatchedChecks(self._context, stepper.clipper, prepared)
            for optimizer in self._optimizers:
                if STEP_PRE_HOOKS in vars(optimizer):  # some wrappers never call Optimizer.__init__
                    cleanup.enter_context(optimizer.register_step_pre_hook(guards.check_step))

    def _watch_gradients(self, prepared: Sequence[PreparedOptimizer]) -> None:
        check = self._stepper.checks.local_gradients
        self._stepper.clipper.on_deferred = check.on_clip
        check.watch([window.parameters for window in self._stepper.windows])
        for index, optimizer in enumerate(prepared):
            optimizer.step_checks.append(before_step := functools.partial(check.before_step, index, optimizer))
            self._context.phase_cleanup.callback(optimizer.step_checks.remove, before_step)


def _guard_resume(context: WorkerContext, fingerprint: DataFingerprint) -> None:
    """Set up the guards of a resumed run: the data fingerprint, and the protection of the script's files.

    Call this at the end of `prepare`.
    """
    job = context.job
    state = context.state

    def is_protected(path: str, is_text: bool) -> bool:
        loader = context.loops.loader
        in_loop = loader is not None and loader.epoch >= 0  # Text before it is a log or the settings.
        is_of_run = Path(path).with_name("events").joinpath("server-0.jsonl").exists()
        return state.is_replaying and (in_loop or not is_text) and not is_of_run

    if any(job.saves) or (state.replay.position is not None and not state.replay.is_joining):
        state.components.data = fingerprint
    if state.is_replaying and job.patch_torch:
        guard = FileGuard(is_protected, DURING_REPLAY)
        guard.is_only_writer = job.max_workers == 1
        state.replay.on_end = guard.end_replay
        context.cleanup.callback(guard.close)
