"""PyTorch's compressing communication hooks for DDP, set up so that they are fast on Gloo."""

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.paced.jobs import POWERSGD_EXACT_STEPS, POWERSGD_RANK


def register_bf16(model: DistributedDataParallel) -> None:
    """Sum the gradients in bfloat16."""

    # DDP asks for NCCL if a hook has the name of PyTorch's own, although Gloo sums bfloat16 too.
    def hook(group: dist.ProcessGroup, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        return default_hooks.bf16_compress_hook(group, bucket)

    model.register_comm_hook(model.process_group, hook)


def register_powersgd(model: DistributedDataParallel) -> None:
    """Sum low-rank factors of the gradients, with error feedback."""
    groups: dict[int, dist.ProcessGroup] = {}

    def hook(state: powerSGD_hook.PowerSGDState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        # PowerSGD starts all-reduces from callbacks and waits for them there, so buckets that share a Gloo group can
        # deadlock. A single bucket would be safe too, but could not travel during the backward pass.
        if bucket.index() not in groups:
            groups[bucket.index()] = dist.new_group()
        state.process_group = groups[bucket.index()]
        return powerSGD_hook.powerSGD_hook(state, bucket)

    state = powerSGD_hook.PowerSGDState(
        process_group=None,
        matrix_approximation_rank=POWERSGD_RANK,
        start_powerSGD_iter=POWERSGD_EXACT_STEPS,
        orthogonalization_epsilon=1e-8,
        batch_tensors_with_same_shape=True,
    )
    model.register_comm_hook(state, hook)


HOOKS = {"bf16": register_bf16, "powersgd": register_powersgd}
