"""The mesh of a worker whose ranks share a host or a cluster, over `torch.distributed`."""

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
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh

from paceline.config.parallel import DIMENSIONS, Parallel
from paceline.errors import ScriptError
from paceline.split.failure import FirstFailure
from paceline.split.mesh import CONTROL_TIMEOUT_S, RankMesh, diverged_error
from paceline.utils.program_line import program_line

FRAME_BYTES = 1024
"""Every control operation starts with an all-gather of this size, so mismatched operations meet instead of hanging."""

HEADER_BYTES = 8

MAX_DIRECT_RANKS = 8
"""Up to this many ranks send each other control frames directly, which is faster than Gloo's all-gather."""

FRAME_TAG = 1 << 20


class TorchMesh(RankMesh):
    """Connects the ranks of one worker, which become the default process group of `torch.distributed`.

    All ranks must construct it together. Every control operation waits for all ranks.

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
        super().__init__(parallel, rank, device, first_failure)
        self.store = store
        backend = dist.get_default_backend_for_device(device)
        backends = backend if device.type == "cpu" else f"cpu:gloo,{device.type}:{backend}"
        hook = sys.excepthook
        dist.init_process_group(backends, store=store, rank=rank, world_size=self.size)
        sys.excepthook = hook  # PyTorch's hook would label tracebacks with a rank that is not the launcher's.
        shape = tuple(getattr(parallel, dim) for dim in DIMENSIONS)
        # No dimension reuses the default group, which a library's collectives may take over.
        own_groups: Any = dict.fromkeys(DIMENSIONS, backends)
        self.device_mesh = init_device_mesh(device.type, shape, mesh_dim_names=DIMENSIONS, backend_override=own_groups)
        self.control_group: Any = dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s))
        self.stage = self
        if parallel.pipeline > 1:
            stage = self.stage = copy.copy(self)
            stage.size = self.size // parallel.pipeline
            stage.rank = rank % stage.size
            stage.control_group, _ = dist.new_subgroups(stage.size, backend="gloo")
        _stop_gloo_from_preempting()

    def group(self, dim: str) -> dist.ProcessGroup:
        """Return the group of the ranks that differ from this one only along `dim`."""
        return self.device_mesh.get_group(dim)

    def send(self, raw: Tensor, peer: int) -> None:
        dist.send(raw, peer, self.control_group if raw.is_cpu else None)

    def receive(self, raw: Tensor, peer: int) -> None:
        dist.recv(raw, peer, self.control_group if raw.is_cpu else None)

    def broadcast_bytes(self, raw: Tensor, source: int = 0) -> None:
        dist.broadcast(raw, source, self.control_group if raw.is_cpu else None)

    def close(self) -> None:
        """Destroy the process groups."""
        if dist.is_initialized():
            dist.destroy_process_group()

    def _exchange(self, name: str, value: Any, sources: Sequence[int]) -> list[msgspec.Raw]:
        if not dist.is_initialized():
            what = f"{name} needs the other ranks of a split worker, which has left the run"
            raise ScriptError(what, "use the model before leaving, or load the run's weights into a new model")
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
                lines = self.all_gather("the program's lines", program_line())  # All ranks see the difference.
                raise diverged_error({0: calls[0][0], rank: other}, dict(enumerate(lines)))
        return [calls[source][1] for source in sources]

    def _gather_bytes(self, data: bytes, size: int) -> list[bytearray]:
        buffers = [bytearray(data.ljust(size, b"\0")) for _ in range(self.size)]
        group = self.control_group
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
    if not (hasattr(os, "sched_setscheduler") and hasattr(os, "SCHED_BATCH")):
        return
    for task in Path("/proc/self/task").glob("*"):
        with contextlib.suppress(OSError):
            if (task / "comm").read_bytes().startswith(b"gloo_tcp_loop"):
                os.sched_setscheduler(int(task.name), os.SCHED_BATCH, os.sched_param(0))
