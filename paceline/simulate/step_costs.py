"""The CPU cost of each phase of a step."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.costs.hardware import Work
from paceline.model.layout import Chunk

FREE = Work()
BACKWARD = 2 / 3
"""The backward pass's share of compute: two matrix products for each forward one (Kaplan et al. 2020, section 2.1)."""


@dataclass(frozen=True)
class StepCosts:
    """Single-thread costs. A worker pays `push` and `take` (loading weights). A server pays `stage`, `update`, `sum`
    per contribution and `send` per receiver.

    When all `cores` are busy, communication runs at the fraction `together` of its speed, and compute, which uses
    `threads` cores, at `computing_together`. `early_byte_s` is the extra cost of a byte sent during the backward pass.
    `paced_bits_per_s` limits each of the `lanes` connections and `host_bits_per_s` each host; 0 means unlimited.
    """

    push: Work = FREE
    stage: Work = FREE
    sum: Work = FREE
    update: Work = FREE
    send: Work = FREE
    take: Work = FREE
    cores: int = 1
    together: float = 1.0
    computing_together: float = 1.0
    threads: int = 1
    backward: float = BACKWARD
    early_byte_s: float = 0.0
    paced_bits_per_s: float = 0.0
    lanes: int = 1
    host_bits_per_s: float = 0.0
    latency_s: float = 0.0
    worker_aside_s: float = 0.0
    server_aside_s: float = 0.0
    """Background CPU time per worker step and per server update, off the critical path."""
    shared: bool = False
    """Whether payloads stay in shared memory."""

    def update_s(self, chunk: Chunk, contributions: int, receivers: int) -> float:
        """Return the time for a server to sum, update and send one chunk."""
        return (
            chunk_cost_s(self.update, chunk)
            + contributions * chunk_cost_s(self.sum, chunk)
            + receivers * chunk_cost_s(self.send, chunk)
        )


def chunk_cost_s(work: Work, chunk: Chunk) -> float:
    """Return a chunk's per-tensor and per-byte cost, without the fixed cost per step."""
    return work.tensor_s * len(chunk.slices) + work.byte_s * chunk.nbytes
