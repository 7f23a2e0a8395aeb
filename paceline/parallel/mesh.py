"""The ranks of one worker: their device mesh, and collectives for small control values."""

from __future__ import annotations

import contextlib
import copy
import os
import sys
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

from paceline.config.parallel import DIMENSIONS, Parallel
from paceline.errors import PacelineError, ScriptError
from paceline.parallel.failure import FirstFailure

CONTROL_TIMEOUT_S = 30 * 86_400.0
"""Followers wait for as long as their leader waits for other workers. The runtime detects failed ranks separately."""

FRAME_BYTES = 1024
"""Every control operation starts with an all-gather of this size, so mismatched operations meet instead of hanging."""

HEADER_BYTES = 8

MAX_DIRECT_RANKS = 8
"""Up to this many ranks send each other control frames directly, which is faster than Gloo's all-gather."""

FRAME_TAG = 1 << 20

SAME_CALLS = (
    "all ranks of a worker must take the same branches: do not branch on the time, the device or a rank's own batch"
)


class RankMesh:
    """Connects the ranks of one worker, which become the default process group of `torch.distributed`.

    All ranks must construct it together, and call its collectives in the same order from one thread at a time.

    Args:
        parallel: The size of each dimension.
        rank: This process's index within its worker. Rank 0 is the leader.
        store: The rendezvous store that the ranks share.
        device: This rank's device, which selects the backend: Gloo on the CPU, and NCCL on CUDA.
        timeout_s: The time limit of control operations.
        first_failure: Receives this rank's failure. The runtime connects it to those of the other ranks.

    Attributes:
        device_mesh: PyTorch's mesh, with the dimensions "pipeline", "fsdp" and "tensor", even those of size 1.
        control_group: A Gloo group of all ranks, for CPU tensors.
        stage: The control operations of only this pipeline stage's ranks, which run the same blocks.
    """

    def __init__(
        self,
        parallel: Parallel,
        rank: int,
        store: dist.Store,
        device: torch.device,
        timeout_s: float = CONTROL_TIMEOUT_S,
        first_failure: FirstFailure | None = None,
    ) -> None:
        self.store = store
        self.first_failure = first_failure or FirstFailure()
        self.parallel = parallel
        self.rank = rank
        self.size = parallel.ranks
        self.is_leader = rank == 0
        self.device = device
        self.calls, self.last_call = 0, ""
        """The number of control operations that this rank has started, and the name of the latest."""
        backend = dist.get_default_backend_for_device(device)
        backends = backend if device.type == "cpu" else f"cpu:gloo,{device.type}:{backend}"
        hook = sys.excepthook
        dist.init_process_group(backends, store=store, rank=rank, world_size=self.size)
        sys.excepthook = hook  # PyTorch's hook would label tracebacks with a rank that is not the launcher's.
        shape = tuple(getattr(parallel, dim) for dim in DIMENSIONS)
        self.device_mesh = init_device_mesh(device.type, shape, mesh_dim_names=DIMENSIONS)
        self.control_group = dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s))
        self.stage = self
        if parallel.pipeline > 1:
            stage = self.stage = copy.copy(self)
            stage.size = self.size // parallel.pipeline
            stage.rank = rank % stage.size
            stage.control_group, _ = dist.new_subgroups(stage.size, backend="gloo")
        _stop_gloo_from_preempting()

    def index(self, dim: str, rank: int | None = None) -> int:
        """Return the position along `dim` of `rank`, by default this one."""
        return (self.rank if rank is None else rank) // self._stride(dim) % getattr(self.parallel, dim)

    def ranks(self, dim: str) -> list[int]:
        """Return the ranks of `group(dim)`, ordered by their index."""
        first = self.rank - self.index(dim) * self._stride(dim)
        return [first + index * self._stride(dim) for index in range(getattr(self.parallel, dim))]

    def group(self, dim: str) -> dist.ProcessGroup:
        """Return the group of the ranks that differ from this one only along `dim`."""
        return self.device_mesh.get_group(dim)

    def all_gather(self, name: str, value: Any, kind: Any = Any) -> list[Any]:
        """Return every rank's value, ordered by rank.

        Args:
            name: Identifies the call. It must be the same on all ranks.
            value: Anything that msgspec encodes. Without `kind`, tuples arrive as lists and structs as dicts.
            kind: The type to decode the values as.

        Raises:
            ScriptError: Another rank is in a different call. All ranks raise it.
        """
        return [msgspec.msgpack.decode(data, type=kind) for data in self._exchange(name, value)]

    def broadcast(self, value: Any = None, source: int = 0, *, name: str = "broadcast", kind: Any = Any) -> Any:
        """Return the value of rank `source`. The other arguments and the errors are those of `all_gather`."""
        return msgspec.msgpack.decode(self._exchange(name, value if self.rank == source else None)[source], type=kind)

    def sum(self, numbers: Sequence[float], name: str = "sum") -> list[float]:
        """Return the element-wise sums over all ranks, bitwise identical on each. Integers stay exact."""
        return [sum(column) for column in zip(*self.all_gather(name, list(numbers)), strict=True)]

    def barrier(self, name: str = "barrier") -> None:
        """Wait until all ranks have made this call."""
        self._exchange(name, None)

    def report_failure(self, error: PacelineError) -> None:
        """Fail the whole worker. This is not a collective, and any thread may call it."""
        self.first_failure.report(error)

    def failure(self, wait_s: float = 0.0) -> PacelineError | None:
        """Return the first error of any rank, or None if none is known after `wait_s`."""
        return self.first_failure.wait(wait_s)

    def close(self) -> None:
        """Destroy the process groups."""
        if dist.is_initialized():
            dist.destroy_process_group()

    def _stride(self, dim: str) -> int:
        return {"pipeline": self.parallel.fsdp * self.parallel.tensor, "fsdp": self.parallel.tensor, "tensor": 1}[dim]

    def _exchange(self, name: str, value: Any) -> list[msgspec.Raw]:
        self.last_call, self.calls = name, self.calls + 1
        body = msgspec.msgpack.encode((name, value))
        message = (HEADER_BYTES + len(body)).to_bytes(HEADER_BYTES, "little") + body
        frames = self._gather_bytes(message[:FRAME_BYTES], FRAME_BYTES)
        sizes = [int.from_bytes(frame[:HEADER_BYTES], "little") for frame in frames]
        if max(sizes) > FRAME_BYTES:
            frames = self._gather_bytes(message, max(sizes))
        calls = [
            msgspec.msgpack.decode(frame[HEADER_BYTES:size], type=tuple[str, msgspec.Raw])
            for frame, size in zip(frames, sizes, strict=True)
        ]
        for rank, (other, _) in enumerate(calls):
            if other != calls[0][0]:
                what = (
                    f"the ranks of a worker have diverged: rank 0 is at {calls[0][0]!r}, and rank {rank} at {other!r}"
                )
                raise ScriptError(what, SAME_CALLS)
        return [data for _, data in calls]

    def _gather_bytes(self, data: bytes, size: int) -> list[bytearray]:
        buffers, group = [bytearray(data.ljust(size, b"\0")) for _ in range(self.size)], self.control_group
        with torch.inference_mode(False):  # Gloo's threads cannot write to inference tensors.
            tensors = [torch.frombuffer(each, dtype=torch.uint8) for each in buffers]
            if self.size > MAX_DIRECT_RANKS:
                dist.all_gather(tensors, tensors[self.rank].clone(), group)
                return buffers
        peers = [rank for rank in range(self.size) if rank != self.rank]
        works = [group.recv([tensors[peer]], peer, FRAME_TAG) for peer in peers]
        for work in works + [group.send([tensors[self.rank]], peer, FRAME_TAG) for peer in peers]:
            work.wait()
        return buffers


def _stop_gloo_from_preempting() -> None:
    """On Linux, give Gloo's network threads the batch policy, under which a wake-up interrupts no running thread.

    Otherwise, when all cores are busy, a small message often takes a whole time slice.
    """
    if sys.platform != "linux":
        return
    for task in Path("/proc/self/task").glob("*"):
        with contextlib.suppress(OSError):
            if (task / "comm").read_bytes().startswith(b"gloo_tcp_loop"):
                os.sched_setscheduler(int(task.name), os.SCHED_BATCH, os.sched_param(0))
