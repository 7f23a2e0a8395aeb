"""Decide whether the servers or the workers run the optimizers of a job with `via = "servers"`."""

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.job import Job, label
from paceline.model.describe import can_rebuild, check_step
from paceline.model.sparse.embedding import find_embeddings
from paceline.policies import BSP
from paceline.utils.log import notice
from paceline.workers.servers.optimizer_rebuild_check import rebuild_problem


def runs_on_workers(job: Job, model: nn.Module, optimizers: Sequence[Optimizer], rank: int) -> bool:
    """Return True if every worker must step the script's own optimizers on the averaged gradient.

    Raises:
        OptimizerError: The job needs the optimizers on the servers, and one of them cannot be rebuilt there.
    """
    custom = [optimizer for optimizer in optimizers if not can_rebuild(optimizer)]
    if (need := need_for_servers(job, model)) is None:
        return bool(custom)
    setting, fix = need
    for optimizer in custom:
        check_step(optimizer)
        what = f"with {setting}, the servers rebuild {type(optimizer).__name__} from its param groups"
        if problem := rebuild_problem(optimizer):
            raise OptimizerError(
                f"{what}, but {problem}",
                f"{fix}, so that each worker steps your own optimizer; if a rebuilt copy is right after all, set "
                "optimizer.rebuild_on_servers = True before prepare()",
            )
        if rank == 0:
            notice(
                f"{what}. A copy passed a short trial, but misses other changes. To step your own object, {fix}; "
                "or set optimizer.rebuild_on_servers = True"
            )
    return False


def need_for_servers(job: Job, model: nn.Module) -> tuple[str, str] | None:
    """Return the settings that need the weights on the servers, and their replacements."""
    needs = {}
    if not isinstance(job.when, BSP):
        needs[f'when = "{label(job.when)}"'] = 'when = "bsp"'
    for key, allowed in (("codec", ("none", "auto")), ("codec_down", ("none",)), ("merge", ("mean",))):
        if getattr(job, key) not in allowed:
            needs[f'{key} = "{getattr(job, key)}"'] = f'{key} = "{allowed[0]}"'
    if find_embeddings(model):
        needs["paceline.nn.Embedding"] = "torch.nn.Embedding"
    return (" and ".join(needs), f"use {' and '.join(needs.values())}") if needs else None
