"""Name an accelerator, so that workers can tell whether they have the same one."""

from __future__ import annotations

import platform

import torch

from paceline.comm import transport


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
