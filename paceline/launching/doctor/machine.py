"""Check what a run needs from this host. Only a PyTorch that cannot compute is a failure."""

import os
import platform
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import psutil

from paceline import __version__
from paceline.config.cpu_count import cores
from paceline.costs.units import Bytes
from paceline.launching.doctor.findings import Finding
from paceline.launching.processes.interpreter import command, environment
from paceline.links.transport.interfaces import own_addresses
from paceline.supervisor.child import run_tool

MIN_FREE_BYTES = 10**9
"""Less memory or disk than this is a warning."""

TCP_SETTINGS = Path("/proc/sys/net/ipv4")


def check_machine(timeout_s: float) -> list[Finding]:
    """Return the findings about this host. PyTorch gets `timeout_s` to load and compute."""
    findings = [_versions(), _devices(timeout_s), _memory(), _disk(), _compiler(), _addresses(), _slow_start()]
    return [finding for finding in findings if finding is not None]


def _versions() -> Finding:
    try:
        torch = metadata.version("torch")
    except metadata.PackageNotFoundError:
        torch = "of unknown version"
    system = f"{platform.system()} {platform.machine()}"
    return Finding(
        "versions", "ok", f"paceline {__version__}, PyTorch {torch}, Python {platform.python_version()}, {system}"
    )


def _devices(timeout_s: float) -> Finding:
    """Ask another process, because a broken driver can crash or hang it."""
    try:
        done = run_tool(command(__name__), timeout_s, environment(1))
    except subprocess.TimeoutExpired:
        fix = "try again, because the first import is slow; if that does not help, check the GPU's driver"
        return Finding("devices", "warning", f"PyTorch did not start within {timeout_s:g} s", fix)
    printed = (done.stderr if done.returncode else done.stdout).decode(errors="replace").strip()
    last_line = printed.rpartition("\n")[2] or f"exit code {done.returncode}"
    if done.returncode:
        fix = "install a build of PyTorch that matches this machine and its driver"
        return Finding("devices", "failed", f"PyTorch cannot compute: {last_line}", fix)
    return Finding("devices", "ok", last_line)


def _try_devices() -> str:
    """Compute on each device, and describe them."""
    import torch

    torch.ones(1, device="cpu").add(1).item()
    if (kind := torch.accelerator.current_accelerator(check_available=True)) is None:
        return f"{cores()} CPU cores, and no accelerator that PyTorch can use"
    names = []
    for index in range(torch.accelerator.device_count()):
        torch.ones(1, device=(device := torch.device(kind.type, index))).add(1).item()
        found = torch.cuda.get_device_properties(device) if kind.type == "cuda" else None
        names.append(f"{found.name} with {Bytes(found.total_memory)}" if found else str(device))
    return ", ".join([f"{cores()} CPU cores", *names])


def _memory() -> Finding:
    memory = psutil.virtual_memory()
    return _free("memory", memory.available, f"of {Bytes(memory.total)}", "close other programs")


def _disk() -> Finding:
    folder = Path("runs" if os.path.isdir("runs") else ".").absolute()
    if not os.access(folder, os.W_OK):
        return Finding("disk", "warning", f"{folder} is not writable", "work in another folder, or pass --runs FOLDER")
    return _free("disk", shutil.disk_usage(folder).free, f"in {folder}", "make room for checkpoints")


def _free(step: str, free_bytes: int, where: str, fix: str) -> Finding:
    detail = f"{Bytes(free_bytes)} free {where}"
    values = {"free_bytes": float(free_bytes)}
    if free_bytes < MIN_FREE_BYTES:
        return Finding(step, "warning", detail, fix, values)
    return Finding(step, "ok", detail, values=values)


def _compiler() -> Finding:
    if path := shutil.which("cc"):
        return Finding("compiler", "ok", path)
    detail = "there is no C compiler, so compression is several times slower"
    return Finding("compiler", "warning", detail, "install one, so that the command `cc` exists")


def _addresses() -> Finding:
    if found := own_addresses():
        return Finding("addresses", "ok", ", ".join(found))
    return Finding("addresses", "warning", "only loopback", "connect to a network to train with other machines")


def _slow_start() -> Finding | None:
    """Linux shrinks an idle connection's window, unless BBR controls it. paceline keeps its own links warm."""
    try:
        is_on = (TCP_SETTINGS / "tcp_slow_start_after_idle").read_text().strip() != "0"
    except OSError:
        return None
    control = TCP_SETTINGS / "tcp_congestion_control"
    if not is_on or (control.exists() and control.read_text().startswith("bbr")):
        return Finding("TCP", "ok", "connections keep their speed after a pause")
    detail = (
        "paceline's links keep their speed after a pause; a distant SSH tunnel, proxy, Gloo or NCCL "
        "needs `sudo sysctl net.ipv4.tcp_slow_start_after_idle=0`"
    )
    return Finding("TCP", "ok", detail)


if __name__ == "__main__":
    sys.stdout.write(f"{_try_devices()}\n")
