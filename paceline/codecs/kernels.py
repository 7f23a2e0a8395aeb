"""Coding in one pass over memory, in C. It is compiled when it is first wanted, and kept for the next time; where there
is no compiler, codecs do the same in torch operations, several times slower."""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path

import torch
from torch import Tensor

SOURCE = Path(__file__).with_name("kernels.c")
FLAGS = ("-O3", "-march=native", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math", "-fPIC", "-shared")
MOST_S = 60
"""A compiler that takes longer hangs."""


@functools.cache
def library() -> ctypes.CDLL | None:
    """The compiled functions; None where they cannot be had."""
    compiler = shutil.which("cc")
    if compiler is None:
        return None
    try:
        folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "paceline"
        built = folder / f"kernels-{_sign()}.so"
        if not built.exists():
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder) as aside:
                made = Path(aside) / built.name
                command = [compiler, *FLAGS, "-o", str(made), str(SOURCE)]
                subprocess.run(command, check=True, capture_output=True, timeout=MOST_S)
                made.replace(built)
        return ctypes.CDLL(str(built))
    except (OSError, RuntimeError, subprocess.SubprocessError):
        return None


def _sign() -> str:
    """Of the source and of this processor: hosts may share a home."""
    known = Path("/proc/cpuinfo")
    lines = known.read_text().splitlines() if known.exists() else []
    flags = next((line for line in lines if line.startswith(("flags", "Features"))), "")
    return hashlib.sha256(SOURCE.read_bytes() + f"{FLAGS} {platform.machine()} {flags}".encode()).hexdigest()[:16]


def quantize(
    values: Tensor,
    error: Tensor | None,
    left: Tensor,
    size: int,
    levels: int,
    tiny: float,
    scales: Tensor,
    steps: Tensor,
) -> bool:
    """Fill `scales` and `steps` with `values + error`, each `size` elements in whole steps of a scale, and `left` with
    what that leaves out. False, and nothing is done, where there is no kernel for these."""
    if not _fit(values, left) or (found := library()) is None:
        return False
    numbers = (ctypes.c_int64(left.numel()), ctypes.c_int64(size), ctypes.c_float(levels), ctypes.c_float(tiny))
    found.quantize(*_at(values, error, left), *numbers, *_at(scales, steps))
    return True


def dequantize(payload: Tensor, numel: int, size: int, bits: int) -> Tensor | None:
    """Decode a payload of one scale for each `size` elements, followed by `numel` numbers of 8 or 4 `bits`. Return
    None if there is no kernel for it."""
    scale_bytes = 4 * -(-numel // size)
    is_whole = payload.nbytes == scale_bytes + (numel * bits + 7) // 8
    if not (is_whole and payload.is_cpu and payload.is_contiguous()) or (compiled := library()) is None:
        return None
    values = torch.empty(numel, dtype=torch.float32, device="cpu")
    compiled.dequantize(*_at(payload[scale_bytes:], payload, values), *map(ctypes.c_int64, (numel, size, bits)))
    return values


def top(
    values: Tensor, error: Tensor | None, left: Tensor, kept: int, kept_last: int, found: Tensor, places: Tensor
) -> bool:
    """Fill `found` and `places` with the `kept` greatest elements of each block of `values + error`, `kept_last` of the
    last one where that is shorter, and `left` with the others, 0 in their place. False, and nothing is done, where
    there is no kernel for these."""
    if not _fit(values, left) or (compiled := library()) is None:
        return False
    numbers = map(ctypes.c_int64, (left.numel(), kept, kept_last))
    compiled.top(*_at(values, error, left), *numbers, *_at(found, places))
    return True


def _fit(values: Tensor, left: Tensor) -> bool:
    return values.dtype == left.dtype == torch.float32 and values.is_cpu and values.is_contiguous()


def _at(*tensors: Tensor | None) -> list[ctypes.c_void_p]:
    return [ctypes.c_void_p(None if tensor is None else tensor.data_ptr()) for tensor in tensors]
