"""Decide whether the ranks of a split worker or the servers step its optimizers."""

from __future__ import annotations

from paceline.errors import OptimizerError
from paceline.exchange.servers.optimizer_placement import need_for_servers
from paceline.exchange.servers.optimizer_rebuild_check import rebuild_problem
from paceline.job import Job
from paceline.log import notice
from paceline.model.describe import can_rebuild, check_step, is_standard
from paceline.model.spec import FROZEN
from paceline.parallel.split_model import SplitModel

ELEMENTWISE = "use an elementwise torch.optim optimizer, such as AdamW or SGD"


def steps_on_servers(job: Job, split: SplitModel) -> bool:
    """Return True if the servers run the optimizers. Raises OptimizerError if neither they nor the ranks can."""
    for optimizer in split.optimizers:
        check_step(optimizer)
        if not can_rebuild(optimizer) and (problem := rebuild_problem(optimizer)):
            raise OptimizerError(f"{type(optimizer).__name__} cannot train a split model: {problem}", ELEMENTWISE)
    problem = _shard_problem(split)
    if job.exchange.kind != "servers" or job.uses_local_steps:
        if problem:
            raise OptimizerError(problem, f'{ELEMENTWISE}, or via = "servers" with every = 1')
        return False
    if problem and split.mesh.is_leader:
        notice(f"{problem}, so the servers hold the model and rebuild the optimizer from its param groups")
    if job.is_pooled:  # A codec compresses its activations, and a policy has no other worker to consider.
        return bool(problem)
    is_only_backup = job.on_failure == "restart" and not any(job.saves)
    return bool(problem or job.max_workers > 1 or is_only_backup or need_for_servers(job, split.model))


def _shard_problem(split: SplitModel) -> str | None:
    """Return why stepping each rank's shards alone might differ from stepping the whole model."""
    for optimizer in split.optimizers:
        if not is_standard(optimizer):
            return f"{type(optimizer).__name__} is a custom optimizer, which may need whole tensors"
    for tensor, shard in zip(split.spec.tensors, split.shards, strict=True):
        if tensor.group != FROZEN and shard.is_split and not split.spec.optimizers[tensor.part].elementwise:
            return f"{type(split.optimizers[tensor.part]).__name__} needs whole tensors, but {tensor.name} is sharded"
    return None
