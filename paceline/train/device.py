"""Select a worker's device."""

from __future__ import annotations

import torch


def select_device(local_rank: int) -> torch.device:
    """Pick an accelerator round-robin by `local_rank` and make it current. Return the CPU if there is none."""
    found = torch.accelerator.current_accelerator(check_available=True)
    if found is None:
        return torch.device("cpu")
    index = local_rank % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    return torch.device(found.type, index)
