"""Single-pass C kernels for the codecs, compiled on first use and cached. Without a compiler, the codecs fall back to
PyTorch operations, which are several times slower."""

import ctypes
import functools
import hashlib
import os
import platform
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from paceline.supervisor.child import run_tool
from paceline.utils.log import notice

SOURCE = Path(__file__).with_name("kernels.c")
FLAGS = ("-O3", "-march=native", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math", "-fPIC", "-shared")
COMPILE_TIMEOUT_S = 60

MAX_SIZE = 1024
TWO_BIT_SIZE = 128
"""The block sizes that the C source is compiled for."""

SLOW = "compression is several times slower than it could be"


@functools.cache
def library() -> ctypes.CDLL | None:
    """Return the compiled library, or None if it cannot be built. A notice then says why."""
    compiler = shutil.which("cc")
    if compiler is None:
        notice(f"{SLOW}, because this host has no C compiler; install one, so that the command `cc` exists")
        return None
    try:
        folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "paceline"
        built = folder / f"kernels-{_cache_key()}.so"
        if not built.exists():
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder) as temporary:
                output = Path(temporary) / built.name
                command = [compiler, *FLAGS, "-o", str(output), str(SOURCE)]
                run_tool(command, COMPILE_TIMEOUT_S).check_returncode()
                output.replace(built)
        return ctypes.CDLL(str(built))
    except (OSError, RuntimeError, subprocess.SubprocessError) as error:
        notice(f"{SLOW}, because its C kernels could not be built: {_reason(error)}")
        return None


def _reason(error: Exception) -> str:
    """Describe a failure without the temporary path, so that the launcher shows all processes' notices as one."""
    if isinstance(error, subprocess.CalledProcessError):
        lines = error.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {error.returncode}"]
        return f"`cc` failed with: {next((line for line in lines if 'error' in line), lines[0])}"
    if isinstance(error, subprocess.TimeoutExpired):
        return f"`cc` took more than {COMPILE_TIMEOUT_S} s"
    return f"{getattr(error, 'strerror', None) or error}; set XDG_CACHE_HOME to a folder that may hold programs"


def _cache_key() -> str:
    """Hash the source and the CPU features, because different hosts may share a home directory."""
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text().splitlines() if cpuinfo.exists() else []
    flags = next((line for line in lines if line.startswith(("flags", "Features"))), "")
    return hashlib.sha256(SOURCE.read_bytes() + f"{FLAGS} {platform.machine()} {flags}".encode()).hexdigest()[:16]


def quantize(
    values: Tensor, error: Tensor | None, left: Tensor, size: int, bits: int, levels: int, tiny: float
) -> list[Tensor] | None:
    """Round `values + error` to integers up to `levels`, and write the residual to `left`.

    Returns:
        One scale for each `size` elements, and the integers packed into 16, 8 or 4 `bits`. None if no kernel applies.
    """
    if not _is_supported(values, left) or size > MAX_SIZE or (compiled := library()) is None:
        return None
    payload = _empty_payload(left.numel(), size, bits)
    sizes = map(ctypes.c_int64, (left.numel(), size, bits))
    limits = map(ctypes.c_float, (levels, tiny))
    compiled.quantize(*_pointers(values, error, left), *sizes, *limits, *_pointers(*payload))
    return payload


def quantize_two_bits(values: Tensor, error: Tensor | None, left: Tensor, tiny: float) -> list[Tensor] | None:
    """Do the work of `Int2.encode`, and return its payload. Return None if no kernel applies."""
    if not _is_supported(values, left) or (compiled := library()) is None:
        return None
    payload = _empty_payload(left.numel(), TWO_BIT_SIZE, 2)
    numbers = ctypes.c_int64(left.numel()), ctypes.c_float(tiny)
    compiled.quantize_two_bits(*_pointers(values, error, left), *numbers, *_pointers(*payload))
    return payload


def _empty_payload(numel: int, size: int, bits: int) -> list[Tensor]:
    scales = torch.empty(-(-numel // size), dtype=torch.float32, device="cpu")
    packed = torch.empty((numel * bits + 7) // 8, dtype=torch.uint8, device="cpu")
    return [scales, packed]


def dequantize(payload: Tensor, numel: int, size: int, bits: int) -> Tensor | None:
    """Decode four bytes of scale for each `size` elements, followed by `numel` numbers of 16, 8, 4 or 2 `bits`. Return
    None if there is no kernel for it."""
    scale_bytes = 4 * -(-numel // size)
    is_whole = payload.nbytes == scale_bytes + (numel * bits + 7) // 8
    if not (is_whole and payload.is_cpu and payload.is_contiguous()) or (compiled := library()) is None:
        return None
    values = torch.empty(numel, dtype=torch.float32, device="cpu")
    compiled.dequantize(*_pointers(payload[scale_bytes:], payload, values), *map(ctypes.c_int64, (numel, size, bits)))
    return values


def takes_terms(terms: Sequence[Tensor]) -> bool:
    """Return whether `encode_terms` and `decode_terms` apply to these tensors, which have one dtype and device."""
    is_supported = terms[0].is_cpu and terms[0].dtype in (torch.float32, torch.bfloat16)
    return is_supported and all(map(Tensor.is_contiguous, terms)) and library() is not None


def encode_terms(
    terms: Sequence[Tensor],
    residuals: Sequence[Tensor | None],
    size: int,
    bits: int,
    levels: int,
    tiny: float,
    payload: Tensor,
    left: Tensor,
) -> None:
    """Compress tensors with their contiguous bfloat16 residuals into `payload`, and write the new ones to `left`."""
    compiled = library()
    assert compiled is not None
    limits = map(ctypes.c_float, (levels, tiny))
    outputs = _pointers(payload, payload[4 * len(left) // size :], left)
    compiled.encode_terms(_table(terms), _table(residuals), *_layout(terms, size, bits), *limits, *outputs)


def decode_terms(payload: Tensor, blocks: int, size: int, bits: int, terms: Sequence[Tensor]) -> None:
    """Overwrite tensors with a payload from `encode_terms`, which has so many `blocks`."""
    compiled = library()
    assert compiled is not None
    compiled.decode_terms(_table(terms), *_layout(terms, size, bits), *_pointers(payload, payload[4 * blocks :]))


def _table(tensors: Sequence[Tensor | None]) -> ctypes.Array[ctypes.c_void_p]:
    return (ctypes.c_void_p * len(tensors))(*(None if each is None else each.data_ptr() for each in tensors))


def _layout(terms: Sequence[Tensor], size: int, bits: int) -> list[object]:
    lengths = (ctypes.c_int64 * len(terms))(*map(Tensor.numel, terms))
    return [lengths, *map(ctypes.c_int64, (len(terms), terms[0].dtype is torch.bfloat16, size, bits))]


def top_k(
    values: Tensor, error: Tensor | None, left: Tensor, kept: int, kept_last: int, found: Tensor, indices: Tensor
) -> bool:
    """Select the `kept` largest magnitudes in each block of `values + error` (`kept_last` in a shorter last block), and
    write the residual to `left`. Return False, without writing anything, if no kernel applies."""
    if not _is_supported(values, left) or (compiled := library()) is None:
        return False
    numbers = map(ctypes.c_int64, (left.numel(), kept, kept_last))
    compiled.top(*_pointers(values, error, left), *numbers, *_pointers(found, indices))
    return True


def _is_supported(values: Tensor, left: Tensor) -> bool:
    return values.dtype == left.dtype == torch.float32 and values.is_cpu and values.is_contiguous()


def _pointers(*tensors: Tensor | None) -> list[ctypes.c_void_p]:
    return [ctypes.c_void_p(None if tensor is None else tensor.data_ptr()) for tensor in tensors]
