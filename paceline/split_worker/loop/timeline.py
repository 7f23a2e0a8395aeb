"""Write the spans of a worker's pipeline ranks to its event log, for `paceline show`."""

from __future__ import annotations

import socket
import time
from typing import NamedTuple

from paceline.artifacts.events.event_log import EventLog
from paceline.parallel.mesh import RankMesh
from paceline.parallel.pipeline import Span

SAMPLE_EVERY = 256
"""Steps 0, 1, 2, 4, 8 and so on are recorded, and then every multiple of this. Other steps need no communication."""


class RankSpans(NamedTuple):
    """A rank's spans, and the reading of its clock on leaving a barrier."""

    host: str
    barrier_s: float
    spans: list[Span]


def record_timeline(spans: list[Span], mesh: RankMesh, log: EventLog, step: int) -> None:
    """Log the leader's pipeline if this step is sampled. All ranks call this with the same `step`."""
    if step.bit_count() > 1 and step % SAMPLE_EVERY:
        return
    mesh.barrier("the pipeline's timeline")
    is_shown = 0 in mesh.ranks("pipeline")
    own = RankSpans(socket.gethostname(), time.time(), spans if is_shown else [])
    aligned = align(mesh.all_gather("the pipeline's spans", own, RankSpans))
    if mesh.is_leader and aligned:
        log.write("pipeline", step=step, spans=aligned)


def align(reports: list[RankSpans]) -> list[Span]:
    """Return all spans on one clock that starts at 0. The barrier relates the clocks of different hosts."""
    barriers_s = {report.host: report.barrier_s for report in sorted(reports, reverse=True)}  # each host's earliest
    spans = [_shifted(span, barriers_s[report.host]) for report in reports for span in report.spans]
    start_s = min((span.start_s for span in spans), default=0.0)
    return [_shifted(span, start_s) for span in spans]


def _shifted(span: Span, origin_s: float) -> Span:
    return span._replace(start_s=round(span.start_s - origin_s, 6), end_s=round(span.end_s - origin_s, 6))
