"""Compute float32 in full precision for a while, so that a comparison can be as strict on a GPU as on the CPU."""

import contextlib
from collections.abc import Iterator
from typing import Any

import torch

REDUCED = ("tf32", "bf16")


@contextlib.contextmanager
def full_precision(device: torch.device) -> Iterator[None]:
    """Turn off TF32, and the CPU's bfloat16 products, and restore the script's settings afterwards.

    PyTorch has an older and a newer set of flags, and reading an older one raises while the two disagree. Models do
    read them, so both are changed.
    """
    backends: Any = torch.backends
    operators = [backends.mkldnn.matmul, backends.mkldnn.conv, backends.mkldnn.rnn, backends.cuda.matmul]
    operators += [] if device.type == "cpu" else [backends.cudnn.conv, backends.cudnn.rnn]
    operators = [each for each in operators if hasattr(each, "fp32_precision")]  # A submodule may hide `cudnn.rnn`.
    with contextlib.ExitStack() as restore:
        for operator in operators:
            restore.callback(_set_precision, operator, operator.fp32_precision)
        with contextlib.suppress(RuntimeError):  # The script uses the newer flags.
            if (precision := torch.get_float32_matmul_precision()) != "highest":
                restore.callback(torch.set_float32_matmul_precision, precision)
                torch.set_float32_matmul_precision("highest")
        with contextlib.suppress(RuntimeError):
            if device.type != "cpu" and backends.cudnn.allow_tf32:
                backends.cudnn.allow_tf32 = False
                restore.callback(setattr, backends.cudnn, "allow_tf32", True)
        for operator in operators:
            if operator.fp32_precision in REDUCED:
                operator.fp32_precision = "ieee"
        yield


def _set_precision(operator: Any, precision: str) -> None:
    """Prefer "none", under which an operator follows its backend's setting."""
    for value in ("none", precision):
        if operator.fp32_precision != precision:
            operator.fp32_precision = value


def has_full_precision(device: torch.device) -> bool:
    """Return whether `full_precision` has its effect on this device. Some drivers always shorten float32."""
    if device.type == "cpu":
        return True
    with full_precision(device), torch.autocast(device.type, enabled=False):
        values = torch.full((64, 64), 1 + 2**-16, dtype=torch.float32, device=device)
        identity = torch.eye(64, dtype=torch.float32, device="cpu").to(device)
        return (values @ identity).equal(values)
