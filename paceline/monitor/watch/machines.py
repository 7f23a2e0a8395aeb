"""Describe where a run's model is: the memory of its processes, and the stages of its pipelines."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from paceline.monitor.watch.curves import Axes, averaged
from paceline.monitor.watch.sampled_log import SampledLog
from paceline.monitor.watch.snapshot import MAX_CURVES, Chart, DeviceState, MemoryState, PipelineState, StageState
from paceline.store.events import event_types as ev
from paceline.store.events.pipeline_timeline import to_timeline


def memory_history(workers: Mapping[int, SampledLog], servers: Mapping[int, SampledLog]) -> dict[str, list[ev.Memory]]:
    """Return the samples of each process by its name.

    A server that is a thread of a worker is left out, and so is a process that has not reported since a restart.
    """
    found: dict[str, list[ev.Memory]] = {}
    for index, log in workers.items():
        by_rank = defaultdict[int, list[ev.Memory]](list)
        for event in log.history(ev.Memory):
            by_rank[event.rank].append(event)
        steps = [event for event in log.tail if isinstance(event, ev.Step)][-2:]
        for rank, samples in sorted(by_rank.items()):
            has_left = rank and steps and samples[-1].t < steps[0].t - 2 * ev.MEMORY_PERIOD_S
            if not has_left and log.is_current(samples[-1]):
                found[f"worker {index}" + (f", rank {rank}" if any(by_rank) else "")] = samples
    known = {(samples[-1].host, samples[-1].pid) for samples in found.values()}
    for index, log in servers.items():
        samples = log.history(ev.Memory)
        if samples and log.is_current(samples[-1]) and (samples[-1].host, samples[-1].pid) not in known:
            found[f"server {index}"] = samples
    return found


def memory_state(process: str, last: ev.Memory) -> MemoryState:
    devices = [DeviceState(each.name, each.used_bytes, each.total_bytes) for each in last.devices]
    return MemoryState(process, last.host, last.resident_bytes, last.available_bytes, last.total_bytes, devices)


def memory_charts(history: Mapping[str, list[ev.Memory]], axes: Axes, until_s: float) -> Iterator[Chart]:
    """Yield the curves of the largest processes. Samples from before the first step are left out."""
    resident = {}
    on_devices = {}
    for name, samples in history.items():
        timed = [(min(seconds, until_s), e) for e in samples if (seconds := axes.seconds(e.t)) > 0]
        resident[name] = averaged([(at, e.resident_bytes / 1e9) for at, e in timed])
        on_devices[name] = averaged([(at, sum(d.used_bytes for d in e.devices) / 1e9) for at, e in timed if e.devices])
    for title, series in (("Host memory, GB", resident), ("Device memory, GB", on_devices)):
        largest = sorted(series, key=lambda name: -max((y for _, y in series[name]), default=0))[:MAX_CURVES]
        yield Chart(title, {name: points for name, points in series.items() if name in largest})


def pipeline_state(worker: int, log: SampledLog) -> PipelineState | None:
    """Return the worker's last sampled step, with the ranks in the order of their stages."""
    if (event := log.current(ev.Pipeline)) is None or (timeline := to_timeline(worker, event)) is None:
        return None
    stages: dict[int, StageState] = {}
    for span in sorted(timeline.spans, key=lambda span: (span.micro_batch < 0, span.stage, span.start_s)):
        stage = stages.setdefault(span.rank, StageState(span.rank, timeline.idle[span.rank]))
        stage.spans.append((span.kind, span.micro_batch, span.start_s, span.end_s))
    for each in event.stages:
        if each.rank in stages:
            stages[each.rank].host = each.host
            stages[each.rank].blocks = f"{each.first} to {each.last}" if each.count > 1 else each.first
    return PipelineState(worker, timeline.step, timeline.seconds, timeline.bubble, list(stages.values()))
