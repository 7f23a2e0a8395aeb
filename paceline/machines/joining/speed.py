"""A rough figure for this machine's speed, by which server 0 chooses the leader before any script has run."""

import torch

from paceline.model.passes.trials import read_clock

CPU_SIZE = 512
ACCELERATOR_SIZE = 2048
MEASURE_S = 0.2


def measure_flops(device: torch.device) -> float:
    """Return the operations per second of float32 matrix products. Time in which the process is throttled counts."""
    size = CPU_SIZE if device.type == "cpu" else ACCELERATOR_SIZE
    matrix = torch.ones(size, size, dtype=torch.float32, device=device)
    matrix @ matrix  # The first call loads a library.
    began_s = read_clock(device)
    count = 0
    while (spent_s := read_clock(device) - began_s) < MEASURE_S or not count:
        matrix @ matrix
        count += 1
    return 2 * size**3 * count / spent_s
