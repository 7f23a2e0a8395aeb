"""Split a model over the ranks of one worker, with any mix of tensor, pipeline and fully sharded parallelism."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from paceline.errors import ModelError
from paceline.job import Job
from paceline.model import scratch
from paceline.model.describe import describe, with_optimizers
from paceline.model.gradient_norms import FiniteGradients, norms_of
from paceline.model.passes import quantized
from paceline.model.passes.blocks import find_block_lists
from paceline.model.passes.precision import apply_autocast, master_dtypes
from paceline.model.passes.recompute import apply_recompute
from paceline.model.sparse.embedding import find_embeddings
from paceline.model.spec import FROZEN, BufferSpec, ModelSpec, TensorSpec, difference
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of, from_bytes
from paceline.model.tensor_hashes import digest_of
from paceline.split.fsdp.sharded_model import ShardedModel
from paceline.split.link_mesh import LinkMesh
from paceline.split.mesh import RankMesh
from paceline.split.pipeline import Pipeline
from paceline.split.rebinding import Slot, find_slots, split_like, split_state
from paceline.split.region import Region
from paceline.split.shards import BufferShard, ParameterShard, TensorShard, local_gradients
from paceline.split.sharing.audit_schedule import Budget
from paceline.split.sharing.memory import MemoryPlan
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.spare_weights import SpareWeights
from paceline.split.state_dicts import WholeStateDicts
from paceline.split.tensor import apply_tensor_parallel
from paceline.split.torch_mesh import TorchMesh
from paceline.split.whole.model import WholeParameters
from paceline.utils.torch_private import is_in_backward

OWN_RUN = "start a new run for this phase, and load the weights of the previous one"


class SplitModel:
    """Splits `model` in place, along with the optimizers' state. All ranks construct it together.

    Args:
        job: Supplies `precision` and `recompute`. The split is that of `mesh`.
        weight: Returns the weight of this rank's batch. FSDP calls it during each backward pass.

    Attributes:
        spec: The whole model.
        shards: One for each of `spec.tensors`, whether or not this rank holds any of it.
        buffers: One for each of `spec.buffers`.
        finite_gradients: Lets a step skip its check of the gradients that clipping has measured.
        whole: Makes the script's parameter objects behave like whole tensors.
        state_dicts: Makes state dicts and saved files mean the whole model.
        shared: Handles the script's calls into a pipeline, or into a model on joined machines.
        memory: What each rank can hold, if a subclass has planned that.
        on_rearranged: By name, what must follow the weights at once if the ranks share the model in another way.
        averaging_buffers: Surrounds the averaging of the buffers over the fsdp ranks.

    Raises:
        ModelError: The ranks' models differ, or the model cannot be split in this way.
        OptimizerError: An optimizer does not match the model, or has state that cannot be split.
    """

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], mesh: RankMesh, job: Job, weight: Callable[[], float]
    ) -> None:
        self.model = model
        self.optimizers = optimizers
        self.mesh = mesh
        self.averaging_buffers: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        _check_splittable(model)
        quantized.keep_formats(model)
        dtypes = master_dtypes(model, optimizers, job.precision)
        self.spec = _with_dtypes(describe(model, optimizers, here=True), dtypes)
        self._trained_dtypes = {tensor.name: tensor.dtype for tensor in self.spec.tensors if tensor.group != FROZEN}
        _equalize(model, self.spec, mesh)
        self.memory = self._plan_memory(dtypes, job)
        self.on_rearranged: dict[str, Callable[[bool], object]] = {}
        slots = find_slots(model, dtypes)
        gradients = [slot.parameter.grad for slot in slots]
        model.zero_grad()
        self._split(slots, dtypes, job, weight)

        self.shards = [
            ParameterShard(each.name, each.shape, slot.dtype, self._regions(each), mesh, slot.parameter, slot.original)
            for each, slot in zip(self.spec.tensors, slots, strict=True)
        ]
        self.buffers = [self._buffer_shard(each) for each in self.spec.buffers]
        self.finite_gradients = FiniteGradients()
        self._by_id: dict[int, ParameterShard] = {}
        for shard, gradient in zip(self.shards, gradients, strict=True):
            self._by_id[id(shard.handle)] = self._by_id[id(shard.parameter)] = shard
            if gradient is not None and shard.is_held:
                shard.parameter.grad = split_like(shard, gradient.to_dense())
        for optimizer in optimizers:
            split_state(optimizer, self._by_id)
        self.whole = WholeParameters(model, self.shards, mesh, self._fsdp, self._tensor_splits)
        if self.shared is not None:
            self.shared.gradients.after_backward.append(self.whole.forget_gradients)
        self.state_dicts = WholeStateDicts(model, self._by_name(), mesh, self.spares)

    @property
    def pipeline(self) -> Pipeline | None:
        """The pipeline, while the ranks form one."""
        runner = None if self.shared is None else self.shared.runner
        return runner if isinstance(runner, Pipeline) else None

    def share_loaded_buffers(self) -> None:
        """Give each stage of a pipeline the buffers that the others have loaded. All ranks call this."""
        if self.pipeline is not None:
            self.pipeline.buffers.after_loading()

    @property
    def spares(self) -> SpareWeights | None:
        """This rank's lasting copies of other stages' weights, if it is a pipeline's alone and spans hosts."""
        is_only_pipeline = self.mesh.parallel.pipeline == self.mesh.size
        return self.shared.spares if self.shared and is_only_pipeline and self.shared.spares.are_lasting else None

    def check_same_model(self, model: nn.Module) -> None:
        """Raise ModelError unless `model` has exactly the parameters that were split."""
        if [self._by_id.get(id(each)) for each in model.parameters()] != self.shards:
            raise ModelError("a split worker cannot change to another model, or replace parameters of its own", OWN_RUN)

    def replace_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Train with other optimizers from now on, and split their state.

        Raises:
            ModelError: The ranks train different parameters. Or a newly trained one may lack a master copy, or mix
                the dtypes of an FSDP block.
        """
        for optimizer in optimizers:
            split_state(optimizer, self._by_id)
        spec = with_optimizers(self.spec, [shard.handle for shard in self.shards], optimizers)
        by_rank = self.mesh.all_gather(
            "the trained parameters", [[each.optimizer_index, each.group] for each in spec.tensors]
        )
        for tensor, *places in zip(spec.tensors, *by_rank, strict=True):
            if any(place != places[0] for place in places):
                what = f"the ranks of a worker have {tensor.name} in different param groups"
                raise ModelError(what, "choose parameters by name or module, because each rank has other values")
        dtypes = set(self._trained_dtypes.values())
        for tensor in spec.tensors:
            if tensor.group != FROZEN and tensor.name not in self._trained_dtypes and {tensor.dtype} != dtypes:
                what = f"{tensor.name} was frozen as {tensor.dtype} when the model was split, and cannot be thawed"
                raise ModelError(what, f"give all parameters one dtype before the first phase, or {OWN_RUN}")
        self.optimizers = optimizers
        self.spec = spec

    def shards_of(self, parameters: Iterable[Tensor]) -> list[ParameterShard]:
        """Return the shards of these parameters. Other tensors are skipped."""
        return list(filter(None, map(self._by_id.get, map(id, parameters))))

    def finish_gradients(self) -> None:
        """Make each `.grad` a shard of the whole batch's gradient. All ranks call this, any number of times."""
        self._check_no_edit_is_pending()
        if self._fsdp is not None:
            with self.averaging_buffers():
                self._fsdp.finish([buffer.value.data for buffer in self.buffers if buffer.is_held])
        if self.shared is not None:
            self.shared.finish_gradients()

    def _check_no_edit_is_pending(self) -> None:
        self.whole.check_closed("clipping or optimizer.step()")
        self.whole.check_assigned()

    def timing_overhead(self) -> contextlib.AbstractContextManager[None]:
        """Time a block as work that one process would not need. The estimate of one machine's speed leaves it out."""
        return contextlib.nullcontext() if self.shared is None else self.shared.gradients.overhead()

    def share_config_changes(self) -> None:
        """Give all ranks what a forward pass has filled into the model's config on only some. All ranks call this."""
        if self.shared is not None:
            self.shared.inferred_settings.spread(self.mesh)

    def gradient_norm(self, shards: Iterable[ParameterShard] | None = None, norm_type: float = 2.0) -> float:
        """Return the norm of the finished gradients, counting each element once. All ranks get the same number."""
        own = self.local_norms(self.shards if shards is None else shards, norm_type)
        return combine_norms(self.mesh.all_gather("the gradient norm", own), norm_type)

    def local_norms(self, shards: Iterable[ParameterShard], norm_type: float) -> list[float]:
        """Return the norm of each gradient that this rank counts, for `combine_norms`."""
        return norms_of([each for shard, each in local_gradients(shards).items() if shard.is_primary], norm_type)

    def _split(
        self, slots: list[Slot], dtypes: Mapping[str, torch.dtype], job: Job, weight: Callable[[], float]
    ) -> None:
        model = self.model
        mesh = self.mesh
        parallel = self.mesh.parallel
        blocks = {name: block for each in find_block_lists(model, parallel.blocks) for name, block in each.items()}
        self._tensor_splits = {}
        if parallel.tensor < mesh.size or isinstance(mesh, LinkMesh):
            for slot in slots:
                slot.replace_original()
        if parallel.tensor > 1:
            assert isinstance(mesh, TorchMesh)
            self._tensor_splits = apply_tensor_parallel(model, mesh, parallel)
        for slot in slots:
            if slot.name in self._tensor_splits:
                slot.materialize(mesh.device)
        apply_recompute(model, job.recompute, parallel.blocks)

        self.shared: SharedModel | None = None
        if parallel.pipeline > 1 or isinstance(mesh, LinkMesh):
            self.shared = self._share(list(blocks.values()), job)
            mesh.closing_audits.may_run = self._is_between_passes
            mesh.closing_audits.pay_for = Budget(mesh).pay_for_next
        local_blocks = blocks
        if self.pipeline is not None:
            local_blocks = {name: block for name, block in blocks.items() if block in self.pipeline.local_blocks}
        for name, buffer in model.named_buffers():
            is_mapped = not buffer.is_sparse and not buffer.untyped_storage().resizable()
            buffer.data = buffer.to(mesh.device, dtypes.get(name), copy=is_mapped)

        self._fsdp: ShardedModel | None = None
        self._sharded: set[str] = set()
        if parallel.fsdp > 1:
            assert isinstance(mesh, TorchMesh)
            held = [slot for slot in slots if self._is_held(slot.name, mesh.rank)]
            self._fsdp = ShardedModel(model, local_blocks, held, mesh, weight)
            self._sharded.update(*mesh.all_gather("prepare()", self._fsdp.sharded))
            if self.shared is not None:
                self.shared.gradients.after_backward.append(self._fsdp.end_pipelined_backward)
        if self.spares is not None:
            frozen = {slot.name: slot.parameter.data for slot in slots if not slot.parameter.requires_grad}
            self.spares.keep(scratch.in_own_files(frozen))
        for slot in slots:
            slot.materialize(mesh.device)
        quantized.move_to(model, mesh.device)
        apply_autocast(model, job.precision, list(blocks.values()))

    def _plan_memory(self, dtypes: Mapping[str, torch.dtype], job: Job) -> MemoryPlan | None:
        """The ranks of one host or cluster have equal devices, so they need no plan. None of them can go on alone."""
        self.mesh.circumstances.fits_alone = False
        return None

    def _share(self, blocks: list[nn.Module], job: Job) -> SharedModel:
        """Make a pipeline of the blocks, and return what handles the script's calls into it."""
        mesh = self.mesh
        uses_int8 = job.codec == "int8"
        is_unscaled = job.precision != "fp16"
        shared = SharedModel(self.model, blocks, mesh, mesh.parallel, uses_int8)
        pipeline = Pipeline.as_only_way(shared, mesh.parallel, self.memory, may_defer=is_unscaled)
        pipeline.enable_balancing(self._update_regions)
        return shared

    def _is_between_passes(self) -> bool:
        """Return whether the script is outside the model's calls, in code that all ranks of those calls run."""
        shared = self.shared
        assert shared is not None
        is_in_call = shared.gradients.is_busy or shared.interceptor.handler is not None or is_in_backward()
        return not (is_in_call or self.mesh.meetings.is_solo)

    def _is_held(self, name: str, rank: int) -> bool:
        return self.shared is None or self.mesh.index("pipeline", rank) in self.shared.placement.holders(name)

    def _regions(self, tensor: TensorSpec | BufferSpec | TensorShard) -> tuple[Region | None, ...]:
        mesh = self.mesh
        regions = []
        for rank in range(mesh.size):
            region = Region.whole(tensor.shape)
            if split := self._tensor_splits.get(tensor.name):
                region = region.select(split.dim, split.ranges(mesh.index("tensor", rank)))
            if tensor.name in self._sharded:
                region = region.chunk(0, mesh.index("fsdp", rank), mesh.parallel.fsdp)
            regions.append(region if self._is_held(tensor.name, rank) else None)
        return tuple(regions)

    def _update_regions(self) -> None:
        """Follow blocks that the pipeline has moved to another stage."""
        for shard in (*self.shards, *self.buffers):
            shard.move(self._regions(shard))

    def _buffer_shard(self, spec: BufferSpec) -> BufferShard:
        module = self.model.get_submodule(spec.name.rpartition(".")[0])
        return BufferShard(spec.name, spec.shape, dtype_of(spec.dtype), self._regions(spec), self.mesh, module)

    def _by_name(self) -> dict[str, TensorShard]:
        buffers = {id(shard.tensor): shard for shard in self.buffers}
        shards: dict[int, TensorShard] = {**self._by_id, **buffers}
        named = (
            *self.model.named_parameters(remove_duplicate=False),
            *self.model.named_buffers(remove_duplicate=False),
        )
        return {name: shards[id(tensor)] for name, tensor in named if id(tensor) in shards}


def combine_norms(norms_by_rank: Iterable[Sequence[float]], norm_type: float) -> float:
    """Combine the ranks' `local_norms`. Sorting them makes the result independent of which rank holds which block."""
    found = torch.tensor([norm for norms in norms_by_rank for norm in norms], dtype=torch.float64, device="cpu")
    return torch.linalg.vector_norm(found.sort().values, norm_type).item() if len(found) else 0.0


def _check_splittable(model: nn.Module) -> None:
    if name := next((name for name, each in model.named_parameters() if isinstance(each, DTensor)), None):
        raise ModelError(f"parameter {name} is already a DTensor", "pass the unsplit model: `parallel` splits it")
    if tables := list(find_embeddings(model)):
        what = f"a split model cannot contain the paceline.nn table {tables[0]!r}"
        raise ModelError(what, "use torch.nn.Embedding, which FSDP shards, or leave `parallel` out")


def _with_dtypes(spec: ModelSpec, dtypes: Mapping[str, torch.dtype]) -> ModelSpec:
    def cast(entry: Any) -> Any:
        return replace(entry, dtype=dtype_name(dtypes[entry.name])) if entry.name in dtypes else entry

    return replace(spec, tensors=tuple(map(cast, spec.tensors)), buffers=tuple(map(cast, spec.buffers)))


def _equalize(model: nn.Module, spec: ModelSpec, mesh: RankMesh) -> None:
    """Give all ranks the leader's initial weights. Equal tensors are only read, so mapped files stay shared.

    Raises ModelError if the ranks have built different models, or if a tensor has no values.
    """
    specs = mesh.all_gather("prepare()", spec, ModelSpec)
    for rank, other in enumerate(specs):
        if found := difference(specs[0], other):
            what = f"the model on rank {rank} of this worker differs from that on its rank 0: {found}"
            raise ModelError(what, "build the same model and optimizer in every process")
    tensors = _named_tensors(model)
    if name := next((name for name, tensor in tensors.items() if tensor.is_meta), None):
        if any(hasattr(module, "hf_device_map") for module in model.modules()):
            fix = "remove the device_map, because paceline places each part of the model"
            raise ModelError(f"the model's device_map has offloaded {name}, so it cannot be trained", fix)
        raise ModelError(
            f"{name} is on the meta device, so it has no values",
            "build the model under `with paceline.file_backed_parameters():` instead, or fill it from a mapped file "
            "before creating the optimizer: model.load_state_dict(torch.load(path, mmap=True), assign=True)",
        )
    _copy_from_leader(tensors, mesh, "prepare()")


def equalize_frozen(model: nn.Module, mesh: RankMesh) -> None:
    """Give all ranks the leader's values of a model that is not split. Raises ModelError if their models differ."""
    own = {name: f"{tuple(each.shape)} {each.dtype}" for name, each in model.named_parameters()}
    first, *others = mesh.all_gather("worker.prepare_frozen()", own)
    for rank, other in enumerate(others, 1):
        if name := next((name for name in first | other if first.get(name) != other.get(name)), None):
            forms = f"{first.get(name, 'missing')} on machine 0, and {other.get(name, 'missing')} on machine {rank}"
            raise ModelError(f"the frozen model's {name} is {forms}", "build the same model on every machine")
    _copy_from_leader(_named_tensors(model), mesh, "worker.prepare_frozen()")


def _named_tensors(model: nn.Module) -> dict[str, Tensor]:
    named = itertools.chain(model.named_parameters(), model.named_buffers(), quantized.named_scales(model))
    return {name: each for name, each in named if each.layout is torch.strided}


def _copy_from_leader(tensors: Mapping[str, Tensor], mesh: RankMesh, call: str) -> None:
    rows = mesh.all_gather(call, {name: (each.nbytes, digest_of(each)) for name, each in tensors.items()})
    for name, (size, digest) in rows[0].items():
        sizes, digests = zip(*(row.get(name, (None, None)) for row in rows), strict=True)
        if set(sizes) == {size} and set(digests) != {digest}:  # a cache may have another size on each rank
            tensor = tensors[name].detach()
            raw = from_bytes(as_bytes(tensor), torch.uint8, (size,))
            mesh.broadcast_bytes(raw)
            tensor.copy_(raw.view(tensor.dtype).view(tensor.shape))
