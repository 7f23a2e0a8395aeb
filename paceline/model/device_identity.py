"""Name an accelerator, so that workers can tell whether they have the same one, and find what it supports."""

import functools
import platform

import torch

from paceline.links import transport


def device_id(device: torch.device) -> str:
    """Return a text that is unique among all hosts, whichever devices a process can see."""
    properties = getattr(torch.get_device_module(device), "get_device_properties", lambda _: None)(device.index or 0)
    return str(getattr(properties, "uuid", "")) or f"{transport.host()} {device.type}:{device.index or 0}"


def device_name(device: torch.device) -> str:
    """Return the product's name, or else the kind of device."""
    return str(getattr(torch.get_device_module(device), "get_device_name", lambda _: device.type)(device))


def describe_hardware(device: torch.device) -> str:
    """Name everything that may change how this device rounds a result."""
    cpu = f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()} x {torch.get_num_threads()}"
    return f"{torch.__version__} {cpu if device.type == 'cpu' else device_name(device)}"


@functools.cache
def widest_float(device: torch.device) -> torch.dtype:
    """Return float64 if the device computes in it, and otherwise float32, as for Apple's MPS and some Intel GPUs."""
    try:
        torch.ones(1, dtype=torch.float64, device=device).add_(1)
    except TypeError, RuntimeError:
        return torch.float32
    return torch.float64
