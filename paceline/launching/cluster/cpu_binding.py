"""Find the cores of a job whose launcher has bound each rank to a part of them."""

import contextlib
import os
from collections.abc import Mapping

from paceline.launching.cluster import launcher_environment


def job_cpus(variables: Mapping[str, str]) -> set[int]:
    """Return the CPUs of all ranks on this host, or an empty set unless this rank is bound to only some of them."""
    if hasattr(os, "sched_getaffinity"):
        with contextlib.suppress(OSError, ValueError):
            cpus: set[int] = set()
            if launcher_environment.is_mpi_rank(variables):
                cpus = os.sched_getaffinity(os.getppid())
            elif variables.get("SLURM_CPU_BIND_TYPE", "").startswith("mask_cpu"):
                masks = [int(mask, 16) for mask in variables.get("SLURM_CPU_BIND_LIST", "").split(",")]
                cpus = {cpu for mask in masks for cpu in range(mask.bit_length()) if mask >> cpu & 1}
            if cpus > os.sched_getaffinity(0):
                return cpus
    return set()


def threads_per_worker(cores: int, workers: int, variables: Mapping[str, str]) -> int:
    """Return the thread count for one of this host's `workers`, which may use `cores` cores."""
    per_task = variables.get("SLURM_CPUS_PER_TASK", "")
    if per_task.isdecimal() and (ranks := launcher_environment.find(variables)) and ranks.launcher == "srun":
        return max(1, min(cores, int(per_task)))
    return max(1, min(cores, (len(job_cpus(variables)) or cores) // workers))
