"""When workers are compared during training."""

INTERVAL = 64
"""The longest interval between two checks, in steps. It must be a power of two."""


def check_number(steps: int) -> int:
    """Number the checks, which are due after 0, 1, 2, 4 and so on steps, and then at every `INTERVAL`.

    >>> [check_number(steps) for steps in (0, 1, 2, 3, 4, 63, 64, 127, 128, 192)]
    [0, 1, 2, 2, 3, 6, 7, 7, 8, 9]
    """
    return min(steps, INTERVAL - 1).bit_length() + steps // INTERVAL
