"""Give `init_process_group` and `new_group` paceline's backend, whichever backend and rendezvous they name.

`register_backend` adds the backend, but PyTorch builds "gloo" and "nccl" before it looks at added ones, and refuses a
second handler for "env://". So this replaces the two functions of `distributed_c10d` through which all groups pass.
Three more expect a backend that is written in C++.
"""

import functools
import inspect
import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, Protocol
from urllib.parse import parse_qs, urlparse

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from paceline.ddp.backend.link_group import LinkGroup
from paceline.ddp.backend.runner import Runner
from paceline.ddp.backend.store import LinkStore
from paceline.errors import ScriptError
from paceline.train.collectives.process_group import BACKEND
from paceline.utils.torch_private import (
    BUILTIN_HOOK_METHOD,
    JOIN_WORK_METHOD,
    NEW_GROUP_FUNCTION,
    SET_TIMEOUT_FUNCTION,
    check_torch,
    exempt_from_flight_recorder,
    record_backend,
    work_from_future,
)

OWN_PROCESSES_FIX = (
    "let the program read RANK and WORLD_SIZE, as under torchrun. If the command is a wrapper that calls torchrun or "
    "starts processes, give paceline the command that it would start for each rank"
)


class Connection(Protocol):
    """A rank's links to all others."""

    runner: Runner
    store: LinkStore


def install(rank: int, world_size: int, connect: Callable[[timedelta], Connection]) -> None:
    """Install the backend in this process.

    Args:
        connect: Returns the process's one connection. Its first call waits for the other ranks, up to the timeout.
    """
    check_torch()

    def create_group(options: Any, backend: str) -> LinkGroup:
        runner = connect(options.timeout).runner
        group = runner.new_group(options.group_id, options.global_ranks_in_group or range(world_size), backend)
        return LinkGroup(runner, group, options.store, options.timeout)

    accelerator = torch.accelerator.current_accelerator()
    devices = ["cpu", *([accelerator.type] if accelerator else [])]
    dist.Backend.register_backend(BACKEND, create_group, extended_api=True, devices=devices)
    exempt_from_flight_recorder(BACKEND)

    def check_place(named_rank: int, named_size: int) -> None:
        if named_rank not in (-1, rank) or named_size not in (-1, world_size):
            named = f"rank {named_rank} of {named_size}"
            what = f"init_process_group names {named}, but paceline has started this process as {rank} of {world_size}"
            raise ScriptError(what, OWN_PROCESSES_FIX)

    def rendezvous(url: str, named_rank: int, named_size: int, *, timeout: timedelta) -> Iterator[Any]:
        check_place(*_named_place(url, named_rank, named_size))
        yield connect(timeout).store, rank, world_size

    new_group = getattr(distributed_c10d, NEW_GROUP_FUNCTION)
    signature = inspect.signature(new_group)

    @functools.wraps(new_group)
    def new_link_group(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        named = given["backend"]
        if named == "fake":  # It communicates nothing, and serves only to trace or to estimate memory.
            return new_group(*args, **kwargs)
        if not given["global_ranks_in_group"]:
            check_place(given["group_rank"], given["group_size"])
        config = distributed_c10d.BackendConfig(named)
        backends = list(config.get_device_backend_map().values())
        own_arguments = {
            "backend": dist.Backend(BACKEND),
            "backend_options": "nccl" if "nccl" in backends else backends[0],  # PyTorch passes it to `create_group`.
            "device_id": None,  # A bound device makes PyTorch split groups through NCCL.
        }
        group, store = new_group(**given | own_arguments)
        if isinstance(group, LinkGroup):
            # Programs choose their tensors' device by `get_backend()`, so it keeps the name that they have given.
            record_backend(group, named, str(config))
            group.greet(waits="gloo" in backends)
        return group, store

    vars(distributed_c10d).update({"rendezvous": rendezvous, NEW_GROUP_FUNCTION: new_link_group})
    _replace_users_of_native_backends()


def _replace_users_of_native_backends() -> None:
    set_timeout = getattr(distributed_c10d, SET_TIMEOUT_FUNCTION)
    register_builtin_hook = getattr(DistributedDataParallel, BUILTIN_HOOK_METHOD)
    set_join_work = getattr(dist.Reducer, JOIN_WORK_METHOD)

    @functools.wraps(set_timeout)
    def set_link_timeout(timeout: timedelta, group: Any = None) -> None:
        chosen = dist.group.WORLD if group is None else group
        if isinstance(chosen, LinkGroup):  # PyTorch would look for Gloo's or NCCL's class, and only warn.
            chosen.set_timeout(timeout)
        else:
            set_timeout(timeout, group)

    @functools.wraps(register_builtin_hook)
    def register_hook(model: DistributedDataParallel, comm_hook_type: Any) -> None:
        if comm_hook_type == dist.BuiltinCommHookType.FP16_COMPRESS:  # The C++ hook cannot read a Python future.
            from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

            model.register_comm_hook(model.process_group, fp16_compress_hook)
        else:
            register_builtin_hook(model, comm_hook_type)

    def set_lasting_join_work(reducer: dist.Reducer, work: dist.Work, has_fixed_size: bool) -> None:
        # The reducer would keep only the C++ part of a Python object, and wait for that for ever.
        set_join_work(reducer, work_from_future(work.get_future()), has_fixed_size)

    setattr(dist.Reducer, JOIN_WORK_METHOD, set_lasting_join_work)
    setattr(distributed_c10d, SET_TIMEOUT_FUNCTION, set_link_timeout)
    setattr(DistributedDataParallel, BUILTIN_HOOK_METHOD, register_hook)


def _named_place(url: str, rank: int, world_size: int) -> tuple[int, int]:
    """Return the rank and the world size that PyTorch's own rendezvous would find, or -1."""
    query = parse_qs(urlparse(url).query)

    def find(given: int, name: str) -> int:
        if given != -1:
            return given
        return int(query[name][0]) if name in query else int(os.environ.get(name.upper(), -1))

    return find(rank, "rank"), find(world_size, "world_size")
