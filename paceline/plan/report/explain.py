"""Explain a plan: its bottlenecks, its assumptions and the most useful hardware upgrade."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.costs import hardware
from paceline.costs.units import Bytes, FlopsPerSecond, Seconds
from paceline.plan.estimate import error_band
from paceline.plan.estimate.cluster import SUSTAINED, Cluster
from paceline.plan.estimate.error_band import about
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.task import Task
from paceline.plan.goals import server_cost_note
from paceline.plan.report import runnable
from paceline.plan.search import Plan, SearchResult

TIME_LABELS = {
    "compute": "computing",
    "recompute": "recomputing",
    "tensor": "communication within a stage",
    "head": "embedding and head",
    "pipeline": "activations between stages",
    "bubble": "pipeline bubble",
    "data": "gradients and weights between replicas",
    "optimizer": "the optimizer",
    "wait": "waiting for slower replicas",
    "tied": "gradients of the embedding that two stages share",
}

UPGRADES = {
    "twice the matmul throughput": lambda cluster: replace(cluster, device=_double_flops(cluster.device)),
    "twice the memory bandwidth": lambda cluster: replace(cluster, device=_double_memory_bandwidth(cluster.device)),
    "links within hosts twice as fast": lambda cluster: replace(cluster, inner=_double_link(cluster.inner)),
    "a network twice as fast": lambda cluster: replace(cluster, outer=_double_link(cluster.outer)),
    "twice the bandwidth between groups of hosts": lambda cluster: _double_uplink(cluster),
    "no stragglers": lambda cluster: replace(cluster, jitter=0.0),
}


def explain(plan: Plan, task: Task, found: SearchResult) -> list[str]:
    """Return the sentences printed below the table for the best plan."""
    total = plan.seconds
    parts = plan.time.by_kind()
    sentences = [*caveats(plan, [task]), where_time_goes(plan), *throughput_note(task.cluster.device)]
    if task.model.shape and task.model.shape.causal and task.practice.attention != "plain" and utilisation(plan, task):
        sentences.append("MFU excludes causally masked attention FLOPs, which most papers include.")
    if task.model.tables:
        sentences.append("The memory and traffic of sparse tables on the servers are not counted.")
    if servers := server_cost_note(plan, task.cluster):
        sentences.append(servers)
    if plan.strategy.pipeline > 1 and parts.get("head", 0.0) > 0.01 * total:
        sentences.append("The stage that has embedding or head is the slowest: all others wait for it.")
    gains = upgrade_gains(plan, task)
    best = max(gains, key=lambda name: gains[name])
    if gains[best] > 0.01:
        others = [f"{name} {gain:.0%}" for name, gain in gains.items() if name != best and gain > 0.01]
        more = f" ({', '.join(others)})" if others else ""
        sentences.append(f"What would help most: {best}, by {gains[best]:.0%} of the step{more}.")
    use = plan.memory
    kinds = use.by_kind()
    largest = max(kinds, key=lambda kind: kinds[kind])
    there = task.cluster.device.memory_bytes
    who = f"The {use.stage} stage needs most memory" if plan.strategy.pipeline > 1 else "Memory of each device"
    most = f"most of it {largest} ({about(Bytes(kinds[largest]))})"
    sentences.append(f"{who}: {about(Bytes(use.total))} of {Bytes(there)}, {most}.")
    large = found.too_large
    in_sight = large is not None and large.devices == plan.devices and large.memory.total < 2 * there
    if large is not None and in_sight and large.seconds < 0.99 * plan.seconds:
        memory = about(Bytes(large.memory.total))
        seconds = about(Seconds(large.seconds))
        sentences.append(f"With {memory} a device, a step could take {seconds}: {large.strategy}.")
    return sentences


def caveats(plan: Plan, tasks: Sequence[Task]) -> list[str]:
    """Return notes on support, assumptions and accuracy, given one task per device type."""
    return [*runnable.support_notes(plan, tasks), library_note(tasks[0]), error_band.accuracy_note(tasks)]


def library_note(task: Task) -> str:
    does = task.practice
    words = ["fused kernels"]
    if task.model.shape:
        words.append(does.attention.replace("flash", "FlashAttention").replace("plain", "plain attention"))
        words.append("fused cross-entropy" if does.fused_loss else "logits kept in 32 bits")
    hidden = ["gradients"] if does.data_overlap else []
    hidden += ["activations"] if does.tensor_overlap and task.model.shape else []
    words += [f"overlapped {' and '.join(hidden)}"] if hidden else []
    return f"Assumes {does.library} (--practice): {', '.join(words)}."


def where_time_goes(plan: Plan) -> str:
    total = plan.seconds
    parts = plan.time.by_kind()
    first, *rest = sorted(parts, key=lambda kind: -parts[kind])
    words = f"{parts[first] / total:.0%} of the step is {TIME_LABELS[first]}"
    shown = [f"{TIME_LABELS[kind]} {parts[kind] / total:.0%}" for kind in rest[:3] if parts[kind] > 0.005 * total]
    return words + (", then " + ", ".join(shown) if shown else "") + "."


def throughput_note(device: hardware.Device) -> list[str]:
    """Return a note if the device's sustained throughput is only assumed."""
    if device.kind != "gpu" or device.sustained is not None:
        return []
    return [
        f"No published training on {device.name} is known: it is assumed to sustain {SUSTAINED:.0%} of its "
        "matmul throughput."
    ]


def upgrade_gains(plan: Plan, task: Task) -> dict[str, float]:
    """Return the fraction of step time that each upgrade would save."""
    gains = {}
    for name, improved in UPGRADES.items():
        better = replace(task, cluster=improved(task.cluster))
        seconds = StepEstimator(better).step(plan.strategy, plan.pace).total_s
        gains[name] = max(0.0, 1 - seconds / plan.seconds)
    return gains


def utilisation(plan: Plan, task: Task) -> tuple[float, FlopsPerSecond] | None:
    """Return MFU and FLOP/s per device, or None if the peak is unknown. Unlike most papers, this excludes the masked
    FLOPs that fused attention skips."""
    shape = task.model.shape
    work = float(task.model.step_flops)
    if shape is not None and shape.causal and task.practice.attention != "plain":
        work -= 3 * shape.sequence**2 * (shape.queries + shape.outputs) * shape.seen * shape.layers
    work *= plan.batch / plan.seconds / plan.devices
    peak = task.cluster.device.peak_flops.get(task.dtype)
    return (work / peak, FlopsPerSecond(work)) if peak else None


def _double_flops(device: hardware.Device) -> hardware.Device:
    def twice(rates: dict[str, float]) -> dict[str, float]:
        return {key: 2 * rate for key, rate in rates.items()}

    return replace(
        device,
        peak_flops=twice(device.peak_flops),
        matmul_flops=twice(device.matmul_flops),
        attention_flops=twice(device.attention_flops),
    )


def _double_memory_bandwidth(device: hardware.Device) -> hardware.Device:
    rate = device.memory_bytes_per_s or 2 * device.copy_bytes_per_s
    return replace(device, memory_bytes_per_s=2 * rate)


def _double_uplink(cluster: Cluster) -> Cluster:
    if cluster.uplink is not None:
        return replace(cluster, uplink=_double_link(cluster.uplink))
    if cluster.groups is None:
        return cluster
    return replace(
        cluster, groups=replace(cluster.groups, oversubscription=max(1.0, cluster.groups.oversubscription / 2))
    )


def _double_link(link: hardware.Link) -> hardware.Link:
    switch = link.switch and replace(
        link.switch, setup_s=link.switch.setup_s / 2, bits_per_s=2 * link.switch.bits_per_s
    )
    curve = tuple((nbytes, 2 * rate) for nbytes, rate in link.curve)
    return replace(link, curve=curve, latency_s=link.latency_s / 2, switch=switch)
