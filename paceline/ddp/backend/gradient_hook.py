"""Compress the gradients of a DistributedDataParallel model with a communication hook, on any process group.

Each bucket starts to travel when DDP hands it over. The hook's call for the last bucket then completes all of them,
just before DDP would wait for them anyway. Every collective thus starts in a call of the hook, and never in a
callback, so all ranks start them in the same order.
"""

import logging
import weakref
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from paceline.codecs import REGISTRY, sums
from paceline.codecs.compatibility import SUM_FIX, check_can_sum
from paceline.config import values
from paceline.costs.codecs import AUTO_CODECS
from paceline.ddp.backend.bucket_sums import BucketSum, Collectives, HostBucketSum, HostGroups
from paceline.ddp.backend.late_steps import LateSteps
from paceline.ddp.backend.link_group import LinkGroup
from paceline.ddp.backend.step_watcher import StepWatcher
from paceline.errors import JobError, ModelError
from paceline.sums.codec_choice import CodecChoice
from paceline.sums.compression import Compression
from paceline.utils.log import notice
from paceline.utils.torch_private import is_in_backward, unlist_communication_hook

logger = logging.getLogger(__name__)


def compress_gradients(model: DistributedDataParallel, codec: str = "auto") -> None:
    """Make a DDP model compress its gradients before it averages them.

    Call it on every rank with the same codec, before the first backward pass. All ranks get bitwise the same average,
    and each adds the rounding error of an applied step to its next gradient. Short vectors such as biases, sparse
    gradients and complex gradients stay exact. So do all gradients of a single rank. A pickled or copied model is a
    plain DDP model again, unless `paceline run --ddp --codec` compresses all of them.

    Args:
        model: The model. Its process group may have any backend with `all_reduce` and `all_to_all_single`.
        codec: "auto" begins exact, times the steps, and takes the most bits that hide the link. "16bit", "8bit",
            "4bit", "2bit" and "1bit" fix the bits. "none" leaves the model unchanged.

    Raises:
        JobError: The codec is unknown, or cannot compress a sum.
        ModelError: The model is no DistributedDataParallel, already has a communication hook, or has a setting with
            which DDP does not give every bucket to the hook.
    """
    if not isinstance(model, DistributedDataParallel):
        raise ModelError(
            f"compress_gradients got a {type(model).__name__}, which is not a DistributedDataParallel",
            "pass the result of DistributedDataParallel(model), before torch.compile wraps it",
        )
    codec = _canonical_codec(codec)
    if codec != "none":
        add_hook(model, codec)


def add_hook(model: DistributedDataParallel, codec: str, may_be_late: bool = False) -> GradientHook:
    """Register a `GradientHook` with these arguments, and return it. Raises ModelError like `compress_gradients`."""
    _check_settings(model)
    hook = GradientHook(model, codec, may_be_late)
    try:
        model.register_comm_hook(hook, GradientHook.on_bucket)
    except RuntimeError as error:
        raise ModelError(
            f"this DistributedDataParallel({type(model.module).__name__}) already has a communication hook",
            "DDP takes only one, so remove the other register_comm_hook or compress_gradients call",
        ) from error
    # DDP would pickle the hook with its process group, although a copy of the model never calls it.
    unlist_communication_hook(model)
    return hook


def _canonical_codec(codec: str) -> str:
    """Return the name that `parse` knows, for any spelling of a job's `codec`. Raises JobError."""
    if not isinstance(codec, str):
        raise JobError(f"codec = {codec!r} is not a string", SUM_FIX)
    name = values.short_form(codec, REGISTRY, values.SYNONYMS["codec"])
    check_can_sum(name)
    return name


def _check_settings(model: DistributedDataParallel) -> None:
    """Raise ModelError unless DDP will call the hook for each of its buckets."""
    if getattr(model, "skip_all_reduce_unused_params", False):
        raise ModelError(
            "compress_gradients needs every bucket, and skip_all_reduce_unused_params=True leaves some out",
            "remove that argument of DistributedDataParallel",
        )
    if getattr(model, "_use_python_reducer", False):
        raise ModelError(
            'compress_gradients needs DDP\'s buckets, and optimize_ddp = "python_reducer" has none',
            "leave torch._dynamo.config.optimize_ddp at its default",
        )


class GradientHook:
    """The state of one model's communication hook.

    Parameters are known by their `id`, which stays the same when DDP rebuilds its buckets.

    Args:
        model: The model.
        codec: The canonical name of a codec, or "auto".
        may_be_late: Whether "auto" may also make the sums late, if the process group is paceline's.

    Attributes:
        late: Carries that out.
    """

    def __init__(self, model: DistributedDataParallel, codec: str, may_be_late: bool = False) -> None:
        # The garbage collector cannot see through DDP's reducer, so a strong reference would keep the model forever.
        self._model = weakref.proxy(model)
        self._process_group = model.process_group
        group = self._process_group
        self._host_groups: HostGroups | None = None
        if isinstance(group, LinkGroup) and group.hosts is not None:
            self._host_groups = HostGroups(group, group.hosts)
        self._compression = Compression()
        self._watcher = StepWatcher(self._compression.residuals)
        weakref.finalize(model, self._watcher.close)  # The parameters may outlive their DDP wrapper.
        self._in_flight: list[BucketSum] = []
        self._seen: set[int] = set()
        """The parameters that have been in a bucket. It is kept only for a static graph."""

        gradients = _dense_parameters(model)
        self._sent_bytes: dict[str, int] = {name: sums.sent_bytes(name, gradients) for name in AUTO_CODECS}
        self._timing_group = Collectives(self._process_group, model.device, blocks_host=True)
        self._choice: CodecChoice | None = None
        is_alone = self._process_group.size() == 1
        self.late: LateSteps | None = None
        if codec == "auto" and not is_alone:
            # Without the preset, a change is logged and not printed, because the terminal belongs to the script.
            announce = notice if may_be_late else logger.info
            self._choice = CodecChoice(self._timing_group, model.device, self._sent_bytes, announce)
            self._choice.rule.hosts = None if self._host_groups is None else self._host_groups.hosts
            if may_be_late and gradients and isinstance(self._process_group, LinkGroup):
                self.late = LateSteps(self._process_group, model.module, gradients, self._choice.rule, announce)
                weakref.finalize(model, self.late.close)
        self._compression.use("none" if codec == "auto" or is_alone else codec)

    def on_bucket(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start to average a bucket. After the last one of a backward pass, complete all of them."""
        parameters = bucket.parameters()
        if self._is_first_static_pass(parameters):
            # DDP then hands over all buckets after the backward pass, and does not mark the last one.
            sent = self._send(bucket.buffer(), parameters, bucket.index())
            self._complete([sent])
            return sent.future

        if self.late is not None and self.late.is_late:
            return self._keep_bucket(self.late, bucket)

        if bucket.index() == 0:
            self._in_flight = []  # A backward pass that raised may have left some.
            if self._choice is not None:
                self._choice.timer.on_first_bucket()
                self._choice.begin_gather()  # The previous step's times travel during this backward pass.
        sent = self._send(bucket.buffer(), parameters, bucket.index())
        self._in_flight.append(sent)

        if bucket.is_last():
            if self._choice is not None:
                self._choice.timer.on_last_bucket()
                dense = [each.buffer for each in self._in_flight if not each.buffer.is_sparse]
                self._choice.rule.bucket_bytes = [each.nbytes for each in dense]
            self._complete(self._in_flight)
            self._in_flight = []
            if self._choice is not None:
                self._choose_codec(self._choice)
        return sent.future

    @torch.no_grad()
    def _keep_bucket(self, late: LateSteps, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Return this rank's own gradients, because the ranks average their weights' changes instead."""
        if bucket.index() == 0:
            self._in_flight = []
            late.begin_pass(self._model.training)
        kept = BucketSum(self._process_group, bucket.buffer())
        self._in_flight.append(kept)
        if kept.buffer.is_sparse:
            kept.send_exact()
        if bucket.is_last():
            for each in self._in_flight:
                each.reduce()
            late.end_pass(self._in_flight)
            for each in self._in_flight:
                each.finish(factor=None)
            self._in_flight = []
        return kept.future

    def _is_first_static_pass(self, parameters: Sequence[Tensor]) -> bool:
        if not self._model.static_graph or id(parameters[0]) in self._seen:
            return False
        self._seen.update(map(id, parameters))
        return True

    @torch.no_grad()
    def _send(self, buffer: Tensor, parameters: Sequence[Tensor], index: int) -> BucketSum:
        compression = self._compression
        is_exact = compression.is_exact or buffer.is_sparse
        compressed = [] if is_exact else [each for each in parameters if compression.applies(id(each), each)]
        if compressed and self._host_groups is not None:
            sent: BucketSum = HostBucketSum(self._host_groups, buffer, index)
        else:
            sent = BucketSum(self._process_group, buffer)
        if not compressed:
            sent.send_exact()
            return sent
        for parameter in compressed:
            self._watcher.watch(parameter)
        parts = buffer.split([each.numel() for each in parameters])
        gradients = {id(each): part.view(each.shape) for each, part in zip(parameters, parts, strict=True)}
        # DDP discards the average of a parameter that no rank has used, so its residual must wait.
        absent = {id(each) for each in compressed if each.grad is None}
        sent.send_compressed(compression, gradients, absent)
        return sent

    @torch.no_grad()
    def _complete(self, buckets: Sequence[BucketSum]) -> None:
        # The early buckets are decoded while the last one still travels.
        for bucket in buckets:
            bucket.reduce()
        factor = self._join_factor()
        for bucket in buckets:
            bucket.finish(factor)
        if self._compression.is_exact:
            return
        self._watcher.after_average()
        # After an overflow, a program lowers its loss scale by a factor that the hook cannot see.
        are_finite = [bucket.is_finite().to(buckets[0].buffer.device) for bucket in buckets]
        self._compression.residuals.clear_unless(torch.stack(are_finite).all())

    def _join_factor(self) -> Tensor | None:
        """Return the factor that turns an average over all ranks into one over those that still train, if DDP's `join`
        asks for that. DDP does not tell a hook their number, so this is collective."""
        if getattr(self._model, "_divide_by_initial_world_size", True):
            return None
        # A rank that has run out of batches calls the hook outside of a backward pass.
        training = torch.full((1,), float(is_in_backward()), dtype=torch.float32, device=self._model.device)
        dist.all_reduce(training, group=self._process_group)
        return self._process_group.size() / training[0]

    def _choose_codec(self, choice: CodecChoice) -> None:
        self._timing_group.finish()
        choice.after_sum(self._sent_bytes[self._compression.name], was_early=True)
        if self.late is not None and choice.latest:
            self.late.after_sum_on_time(choice.latest)
        codec = "none" if self.late is not None and self.late.is_late else choice.rule.codec
        if codec != self._compression.name:
            self._compression.use(codec)


def _dense_parameters(model: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters whose gradients DDP averages as dense tensors."""
    embeddings = [each for each in model.module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
    sparse = {id(each.weight) for each in embeddings if each.sparse}
    return [
        parameter
        for name, parameter in model.module.named_parameters()
        if parameter.requires_grad and name not in model.parameters_to_ignore and id(parameter) not in sparse
    ]
