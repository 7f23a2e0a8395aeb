"""Read the `pipeline` events of a run: when each rank computed during one step, and the size of the bubble."""

from msgspec import Struct

from paceline.store.events.event_types import Pipeline, StageSpan


class Timeline(Struct):
    """One step of a worker's pipeline.

    Attributes:
        seconds: The time from the start of the first span to the end of the last.
        idle: The share of that time in which each rank has no span.
        bubble: The mean of `idle` over the ranks that have a span. Joined machines may leave one without a stage.
    """

    worker: int
    step: int
    seconds: float
    idle: list[float]
    bubble: float
    spans: list[StageSpan]

    def strip(self, rank: int, width: int) -> str:
        """Draw a rank's step as text: F is forward, B backward, W deferred weight gradients, and a dot idle."""
        cells = ["."] * width
        for span in self.spans:
            if span.rank == rank:
                start, end = (round(width * time_s / self.seconds) for time_s in (span.start_s, span.end_s))
                cells[start:end] = span.kind[0].upper() * (end - start)
        return "".join(cells)

    @property
    def title(self) -> str:
        return f"Pipeline of worker {self.worker}, {self.figures}"

    @property
    def figures(self) -> str:
        return f"step {self.step}: bubble {self.bubble:.0%}"


def to_timeline(worker: int, event: Pipeline | None) -> Timeline | None:
    """Convert a `pipeline` event. Return None if there is none, or it has no spans."""
    if event is None:
        return None
    spans = event.spans
    seconds = max((span.end_s for span in spans), default=0.0)
    if seconds <= 0:
        return None
    ranks = 1 + max(span.rank for span in spans)
    busy_s = [sum(span.end_s - span.start_s for span in spans if span.rank == rank) for rank in range(ranks)]
    idle = [max(0.0, 1 - time_s / seconds) for time_s in busy_s]
    used = sorted({span.rank for span in spans})
    return Timeline(worker, event.step, seconds, idle, sum(idle[rank] for rank in used) / len(used), spans)


def most_idle(timelines: list[Timeline], count: int = 4) -> list[Timeline]:
    """Select the timelines to draw: those with the largest bubbles, ordered by worker."""
    return sorted(sorted(timelines, key=lambda each: -each.bubble)[:count], key=lambda each: each.worker)
