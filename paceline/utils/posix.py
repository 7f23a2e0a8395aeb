"""The system interfaces that some Pythons lack. On Windows, importing this raises the one error that explains it."""

import ctypes
import errno
import os
import select
import sys

from paceline.errors import JobError

if sys.platform == "win32":
    raise JobError(
        "paceline cannot train or open runs on Windows, because it needs the sockets, signals and file locks of Unix",
        "run it in WSL 2: enter `wsl --install` in PowerShell, and install paceline in that Linux",
    )

import fcntl as fcntl
import resource as resource

libc = ctypes.CDLL(None, use_errno=True)

MEMFD_FLAGS = 0x0001 | 0x0002
"""MFD_CLOEXEC and MFD_ALLOW_SEALING."""

MEMFD_SYSCALLS = {"x86_64": 319, "aarch64": 279, "ppc64le": 360}
"""Linux's numbers for `memfd_create`, for which glibc has no function before 2.27."""


def memfd_create(name: str) -> int:
    """Return the descriptor of a new anonymous file that can be sealed. Raises OSError if the kernel has none.

    A Python that was built against an old C library, as conda-forge's is, lacks `os.memfd_create` on every kernel.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, MEMFD_FLAGS)
    if hasattr(libc, "memfd_create"):
        descriptor: int = libc.memfd_create(name.encode(), MEMFD_FLAGS)
    elif sys.platform == "linux" and (number := MEMFD_SYSCALLS.get(os.uname().machine)):
        descriptor = libc.syscall(ctypes.c_long(number), name.encode(), ctypes.c_long(MEMFD_FLAGS))
    else:
        raise OSError(errno.ENOSYS, "this system has no memfd_create")
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def discard_closed_output() -> None:
    """Point standard output and error at /dev/null if nothing reads them any more."""
    poller = select.poll()
    for descriptor in 1, 2:
        poller.register(descriptor, select.POLLERR | select.POLLHUP)
    for descriptor, events in poller.poll(0):
        if events & (select.POLLERR | select.POLLHUP):
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), descriptor)
