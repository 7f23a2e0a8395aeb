"""Shared memory between local processes, as anonymous files (memfd) opened through the creator's /proc entry.

The kernel frees such a file with its last user, even after a crash. Its size is not limited by `/dev/shm`, which is
often small in containers.
"""

import functools
import mmap
import os
import re
from pathlib import Path

from paceline.errors import AddressError
from paceline.utils.posix import fcntl, memfd_create

ALIGN_BYTES = 64
F_ADD_SEALS = 1033
F_GET_SEALS = 1034
"""Linux's values, which the `fcntl` module of some Pythons lacks."""

SEALS = 0x0002 | 0x0004
"""F_SEAL_SHRINK and F_SEAL_GROW, which fix the file's size."""

KEPT_FREE_BYTES = 64_000_000

SEGMENT_PATH = re.compile(r"/proc/\d+/fd/\d+")


class Segment:
    """A writable mapping of `nbytes`. Other processes of this host and user attach to it by `path`."""

    def __init__(self, nbytes: int, path: str, fd: int) -> None:
        self.nbytes = nbytes
        self.path = path
        self._fd = fd
        self._map = mmap.mmap(fd, max(nbytes, 1))

    @classmethod
    def create(cls, nbytes: int, reserve: bool = True) -> Segment:
        """Create zeroed memory, committed now (`reserve`) or on first write. Raises AddressError if unavailable."""
        if not is_available():
            raise AddressError("no shared memory between processes on this system", 'use link = "unix" or "tcp"')
        free = free_bytes()
        if nbytes + KEPT_FREE_BYTES > free:
            what = f"{nbytes / 1e6:.0f} MB of shared memory are needed, and {free / 1e6:.0f} MB of memory are free"
            raise AddressError(what, 'use fewer workers, more memory, or via = "servers" with link = "unix"')
        fd = -1
        try:
            fd = memfd_create("paceline")
            os.ftruncate(fd, max(nbytes, 1))
            if reserve and hasattr(os, "posix_fallocate"):
                os.posix_fallocate(fd, 0, max(nbytes, 1))
            fcntl.fcntl(fd, F_ADD_SEALS, SEALS)
            return cls(nbytes, _path_of(fd), fd)
        except OSError as error:
            if fd >= 0:
                os.close(fd)
            raise AddressError(
                f"cannot share {nbytes / 1e6:.0f} MB of memory: {error.strerror}", 'use link = "unix" or "tcp"'
            ) from None

    @classmethod
    def attach(cls, path: str, nbytes: int) -> Segment:
        """Map another process's segment. Raises AddressError if it is inaccessible, unsealed or of another size."""
        if not SEGMENT_PATH.fullmatch(path):  # the path comes from a peer, so it must not name an arbitrary file
            raise AddressError(f"{path!r} is not a shared memory path", "the peer is not a paceline process")
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise AddressError(f"cannot map shared memory at {path}: {error.strerror}", 'use link = "unix"') from None
        try:
            sealed = fcntl.fcntl(fd, F_GET_SEALS) & SEALS == SEALS
        except OSError:
            sealed = False
        if not sealed or os.fstat(fd).st_size != max(nbytes, 1):
            os.close(fd)
            raise AddressError(f"{path} is not a segment of {nbytes} bytes", "the peer is not a paceline process")
        return cls(nbytes, path, fd)

    def view(self, offset: int, nbytes: int) -> memoryview:
        """Return a byte range, which keeps the mapping alive."""
        return memoryview(self._map)[offset : offset + nbytes]

    def close(self) -> None:
        """Prevent further attaching. Existing views stay valid."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    __del__ = close


@functools.cache
def is_available() -> bool:
    """Return whether the kernel offers sealed anonymous files through /proc. Otherwise processes use sockets."""
    try:
        with open(memfd_create("paceline"), "rb") as file:
            fcntl.fcntl(file, F_ADD_SEALS, SEALS)
            os.close(os.open(_path_of(file.fileno()), os.O_RDWR))
    except OSError:
        return False
    return True


def _path_of(fd: int) -> str:
    return f"/proc/{os.getpid()}/fd/{fd}"


def free_bytes() -> int:
    """Return the available memory, within the container's limit."""
    free = 1 << 62
    for line in _lines("/proc/meminfo"):
        if line.startswith("MemAvailable:"):
            free = int(line.split()[1]) * 1024
    limit = _lines("/sys/fs/cgroup/memory.max")
    used = _lines("/sys/fs/cgroup/memory.current")
    if limit and used and limit[0].isdecimal():
        stat = dict(line.split() for line in _lines("/sys/fs/cgroup/memory.stat"))
        reclaimable = int(stat.get("inactive_file", 0)) + int(stat.get("active_file", 0))  # the page cache
        free = min(free, int(limit[0]) - int(used[0]) + reclaimable)
    return free


def aligned_offsets(sizes: dict[int, int], start: int = 0) -> tuple[dict[int, int], int]:
    """Lay out consecutive buffers from `start`, aligned to 64 bytes. Return their offsets and the aligned end.

    >>> aligned_offsets({3: 100, 5: 8})
    ({3: 0, 5: 128}, 192)
    """
    offsets = {}
    end = _align(start)
    for key, nbytes in sizes.items():
        offsets[key] = end
        end = _align(end + nbytes)
    return offsets, end


def _align(nbytes: int) -> int:
    return -(-nbytes // ALIGN_BYTES) * ALIGN_BYTES


def _lines(path: str) -> list[str]:
    try:
        return Path(path).read_text("utf-8", "replace").splitlines()
    except OSError:
        return []
