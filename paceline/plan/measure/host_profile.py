"""Run all microbenchmarks within a time budget and assemble a hardware profile."""

from __future__ import annotations

import dataclasses
import datetime
import os
import platform
from collections.abc import Callable
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline.config.cpu_count import cores
from paceline.costs.hardware import Device, Host, Link, Model, Profile, Serving
from paceline.plan.measure import links, memory_bandwidth, remote_link
from paceline.plan.measure.noise_filter import least_disturbed
from paceline.plan.measure.timing import Sample, significant, spread
from paceline.store.events.cpu_steal import StealCounter

if TYPE_CHECKING:
    from paceline.plan.measure.model_step import Workload

BUDGET_S = 15.0
QUICK_BUDGET_S = 0.5
"""Total measurement time, excluding process and PyTorch startup."""

SERVING_S = 2.0
RUN_S = 2.0
"""Extra time for a server's costs and for each real run, which --quick skips."""

MIN_TOGETHER = 0.2

QUICK_COPY_BYTES = 32_000_000
SHARES = {"peer": 4, "model": 4, "unix": 3, "loopback": 3, "shm": 2, "copy": 2, "float32": 3, "bfloat16": 3}


def measure(
    name: str,
    *,
    peer_address: str = "",
    token_file: str = "",
    script: str = "",
    quick: bool = False,
    report: Callable[[str, float], object] = lambda _what, _share: None,
) -> Profile:
    """Profile this host, and optionally the link to a peer and a script's model.

    User input is measured first, so that mistakes fail early. The callback gets the next task and the fraction done.
    """
    left_out = ({"peer"} if not peer_address else set()) | ({"model"} if not script else set())
    shares = {key: share for key, share in SHARES.items() if key not in left_out}
    total = sum(shares.values())
    behind = 0

    def next_s(key: str, what: str) -> float:
        nonlocal behind
        report(what, behind / total)
        behind += shares[key]
        return (QUICK_BUDGET_S if quick else BUDGET_S) * shares[key] / total

    facts = _describe_host()
    stolen = StealCounter()  # before measuring raises the load
    workload = _build(script, report) if script else None
    found: list[Link] = []
    if peer_address:
        found.append(remote_link.link(peer_address, token_file, next_s("peer", f"link to {peer_address}")))
    models = _models(workload, next_s("model", f"steps of {workload.name}")) if workload else ()
    unix, handoff = links.local("unix", next_s("unix", "Unix socket"))
    loopback, _ = links.local("tcp", next_s("loopback", "TCP over loopback"))
    shared = memory_bandwidth.shared(next_s("shm", "shared memory"), handoff)
    device = _cpu(next_s, quick)
    local = (shared, unix, loopback)
    profile = Profile(name, datetime.date.today(), facts, (device,), (*local, *found), models)
    if not quick:
        report("exchange in a run", 1.0)
        profile = _with_exchanges(profile, local)
    if workload and not quick:
        from paceline.plan.measure.short_run import in_run

        report("model in a run", 1.0)
        corrections = in_run(script, models[-1], profile, RUN_S)
        models = tuple(dataclasses.replace(model, in_run=corrections) for model in models)
        profile = dataclasses.replace(profile, models=models)
    report("done", 1.0)
    return dataclasses.replace(profile, host=dataclasses.replace(facts, stolen=stolen.share()))


def _with_exchanges(profile: Profile, local: tuple[Link, ...]) -> Profile:
    """Add the costs of servers and exchanges. Matmuls on one core and on all show how much cores slow each other."""
    from paceline.plan.measure import matmul_flops, server_cost, short_run

    device = profile.devices[0]
    alone_flops = matmul_flops.matmul("float32", 1, SERVING_S / 2).median
    together = min(1.0, max(MIN_TOGETHER, device.matmul_flops["float32"] / device.cores / alone_flops))
    serving = Serving(*server_cost.serving(SERVING_S / 2), significant(together))
    exchanges, serving = short_run.exchanges(device, local, serving, RUN_S)
    return dataclasses.replace(profile, exchanges=exchanges, serving=serving)


def _build(script: str, report: Callable[[str, float], object]) -> Workload:
    report(f"building {script}", 0.0)
    from paceline.plan.measure.model_step import build

    return build(script)


def _models(workload: Workload, budget_s: float) -> tuple[Model, ...]:
    """Measure the model with all cores, and with one thread, as workers that share a host have."""
    from paceline.plan.measure import model_step as script

    counts = sorted({cores(), 1}, reverse=True)
    each_s = budget_s / len(counts)
    first, *others = (least_disturbed(partial(script.measure, workload, count, each_s)) for count in counts)
    return first, *(dataclasses.replace(model, name=f"{model.name}, {model.threads} thread") for model in others)


def _cpu(next_s: Callable[[str, str], float], quick: bool) -> Device:
    large: dict[str, Any] = {"nbytes": QUICK_COPY_BYTES} if quick else {}
    samples: dict[str, Sample] = {}
    copied = memory_bandwidth.copy(next_s("copy", "memory copies"), **large)
    from paceline.plan.measure import matmul_flops

    for dtype in matmul_flops.DTYPES:
        sizes = matmul_flops.QUICK_SIZES if quick else matmul_flops.SIZES
        samples[dtype] = matmul_flops.matmul(dtype, cores(), next_s(dtype, f"{dtype} matmuls"), sizes)
    return Device(
        name="cpu",
        kind="cpu",
        cores=cores(),
        memory_bytes=_memory_bytes(),
        copy_bytes_per_s=significant(copied.median),
        matmul_flops={dtype: significant(sample.median) for dtype, sample in samples.items()},
        spread={
            "copy_bytes_per_s": spread(copied),
            **{f"matmul_flops.{dtype}": spread(sample) for dtype, sample in samples.items()},
        },
    )


def _describe_host() -> Host:
    """Read the host's CPU, memory and software versions from the operating system."""
    try:
        torch = metadata.version("torch")
    except metadata.PackageNotFoundError:
        torch = ""
    return Host(
        cpu=_processor(),
        cores=cores(),
        memory_bytes=_memory_bytes(),
        system=f"{platform.system()} {platform.release()} {platform.machine()}",
        python=platform.python_version(),
        torch=torch,
        load=_load(),
    )


def _load() -> float:
    """Return the one-minute load average."""
    try:
        return round(os.getloadavg()[0], 2)
    except OSError:
        return 0.0


def _memory_bytes() -> int:
    """Return physical memory, capped by the container's limit."""
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limit = _text("/sys/fs/cgroup/memory.max").strip()
    return min(total, int(limit)) if limit.isdecimal() else total


def _processor() -> str:
    for line in _text("/proc/cpuinfo").splitlines():
        key, _, value = line.partition(":")
        if key.strip() == "model name" and value.strip():
            return value.strip()
    return platform.processor() or platform.machine()


def _text(path: str) -> str:
    try:
        return Path(path).read_text("utf-8", "replace")
    except OSError:
        return ""
