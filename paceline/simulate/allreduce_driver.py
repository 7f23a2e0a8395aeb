"""Simulate the CPU cost of all-reduce among the workers of one host."""

from __future__ import annotations

from functools import partial

from paceline.model.layout import Chunk
from paceline.simulate import worker as workers
from paceline.simulate.allreduce_worker import AllReduceWorker
from paceline.simulate.host_driver import HostDriver, no_op
from paceline.simulate.step_costs import chunk_cost_s
from paceline.simulate.worker import SimWorker


class AllReduceDriver(HostDriver):
    """Reduces each chunk, on a background thread per worker, once all workers have its gradient.

    In `StepCosts`, `push` now means submitting a chunk, `sum` one worker's share of it, and `take` the optimizer step.
    """

    def _gradient_ready(self, worker: SimWorker, chunk: Chunk) -> None:
        assert isinstance(worker, AllReduceWorker)
        worker.chunks_sent += 1
        work_s = chunk_cost_s(self._work.push, chunk) + self._early * self._work.early_byte_s * chunk.nbytes
        then = partial(self._run, ("sums", worker.rank), chunk_cost_s(self._work.sum, chunk), no_op)
        self._run(worker, work_s, partial(self._enqueue_collective, worker, 0.0, then))

    def _start_collective(self, worker: SimWorker, collective: workers.Collective) -> None:
        """Submit the remaining chunks. The all-reduce ends when every worker has summed its share."""
        if collective.part is None:
            return super()._start_collective(worker, collective)
        assert isinstance(worker, AllReduceWorker)
        chunks = [chunk for chunk in reversed(self._layout.of_part(collective.part)) if chunk.kind == "param"]
        for chunk in chunks[worker.chunks_sent :]:
            self._gradient_ready(worker, chunk)
        worker.chunks_sent = 0
        done = partial(self._collective_done, worker, collective.group.generation)
        met = partial(self._enqueue_collective, worker, self._latency_s, done)
        adds = partial(self._run, ("sums", worker.rank), self._work.sum.step_s, met)
        return self._run(worker, 0.0, partial(self._enqueue_collective, worker, self._latency_s, adds))
