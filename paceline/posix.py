"""The system interfaces that Windows lacks. Importing this module there raises the one error that explains it."""

import ctypes
import sys

from paceline.errors import JobError

if sys.platform == "win32":
    raise JobError(
        "paceline cannot train or open runs on Windows, because it needs the sockets, signals and file locks of Unix",
        "run it in WSL 2: enter `wsl --install` in PowerShell, and install paceline in that Linux",
    )

import fcntl as fcntl
import resource as resource

libc = ctypes.CDLL(None)
