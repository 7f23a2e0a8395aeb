"""Log the timeline of a pipeline's step, which `paceline show` and `paceline watch` display.

A *span* is the start and end of one forward or backward computation of a pipeline stage. Each process, or *rank*, times
its own. At a few sampled steps, `SplitStepper` has them gathered, and rank 0, the leader, logs them on one clock.
"""

import socket
import time
from typing import NamedTuple

from paceline.split.mesh import RankMesh
from paceline.split.pipeline import Pipeline, Span
from paceline.store.events.event_log import EventLog
from paceline.store.events.event_types import StageBlocks

SAMPLE_EVERY = 256
"""A process records its steps 0, 1, 2, 4 and so on, and then every multiple of this. The others send nothing."""


class RankSpans(NamedTuple):
    """A rank's spans, and the reading of its clock on leaving a barrier.

    `blocks` has the number of the model's blocks in its stages, and the names of the first and the last.
    """

    host: str
    barrier_s: float
    spans: list[Span]
    blocks: tuple[int, str, str] = 0, "", ""


class PipelineTimeline:
    """Writes the `pipeline` events of one rank's log."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._first_step: int | None = None
        """Sampling counts from this step. It is not 0 after a resume, when the stages may be on other hosts."""
        self._is_shown = False
        """Whether the last event had spans. If the pipeline then ends, an empty event must replace it."""

    def record(self, step: int, pipeline: Pipeline | None, mesh: RankMesh) -> None:
        """Log the leader's pipeline if this step is sampled. All ranks call this at every step."""
        # The spans are taken at every step, so that a sampled step has only its own.
        spans = [] if pipeline is None else pipeline.take_spans()
        if self._first_step is None:
            self._first_step = step
        if not _is_sampled(step - self._first_step):
            return
        if pipeline is None:
            if self._is_shown:
                self._log.write("pipeline", step=step, spans=[], stages=[])
            self._is_shown = False
            return

        reports = _gather(spans, pipeline, mesh)
        if not mesh.is_leader:
            return
        aligned = align(reports)
        if aligned or self._is_shown:
            stages = [StageBlocks(each.spans[0].rank, each.host, *each.blocks) for each in reports if each.spans]
            self._log.write("pipeline", step=step, spans=aligned, stages=stages)
            self._is_shown = bool(aligned)


def _is_sampled(own_step: int) -> bool:
    is_zero_or_power_of_two = own_step.bit_count() <= 1
    return is_zero_or_power_of_two or own_step % SAMPLE_EVERY == 0


def _gather(spans: list[Span], pipeline: Pipeline, mesh: RankMesh) -> list[RankSpans]:
    """Return the reports of all ranks. A worker may have several pipelines, and only the leader's sends its spans."""
    mesh.barrier("the pipeline's timeline")
    is_in_leaders_pipeline = 0 in mesh.ranks("pipeline")
    own = RankSpans(host=socket.gethostname(), barrier_s=time.time(), spans=spans if is_in_leaders_pipeline else [])
    names = pipeline.local_block_names
    if names:
        own = own._replace(blocks=(len(names), names[0], names[-1]))
    return mesh.all_gather("the pipeline's spans", own, RankSpans)


def align(reports: list[RankSpans]) -> list[Span]:
    """Return all spans on one clock that starts at 0. The barrier relates the clocks of different hosts."""
    # The ranks of one host share a clock, so all use its earliest reading, which comes last in this order.
    barriers_s = {report.host: report.barrier_s for report in sorted(reports, reverse=True)}
    spans = [_shifted(span, barriers_s[report.host]) for report in reports for span in report.spans]
    start_s = min((span.start_s for span in spans), default=0.0)
    return [_shifted(span, start_s) for span in spans]


def _shifted(span: Span, origin_s: float) -> Span:
    return span._replace(start_s=round(span.start_s - origin_s, 6), end_s=round(span.end_s - origin_s, 6))
