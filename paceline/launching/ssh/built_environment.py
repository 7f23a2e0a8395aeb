"""On a host, use an environment that paceline has built."""

import contextlib
import json
import os
import sys
from pathlib import Path

from paceline.launching.ssh.setup.installer import COMPLETE
from paceline.utils.posix import fcntl

CACHES = {
    "HF_HOME": ("~/.cache/huggingface", "huggingface"),
    "TORCH_HOME": ("~/.cache/torch", "torch"),
    "XDG_CACHE_HOME": ("", ""),
    "TRITON_CACHE_DIR": ("", "triton"),
    "TORCHINDUCTOR_CACHE_DIR": ("", "inductor"),
    "CUDA_CACHE_PATH": ("", "cuda"),
    "MPLCONFIGDIR": ("", "matplotlib"),
}
"""For each variable, the host's own folder that is used if it exists, and else the folder in paceline's cache."""


def enter() -> dict[str, str]:
    """Keep this process's environment from being removed, and its libraries' caches within paceline's folder.

    Returns:
        `Installed.missing`. In an environment that paceline has not built, it is empty, and nothing is changed.
    """
    mark = Path(sys.prefix, COMPLETE)
    if not mark.is_file():
        return {}
    with contextlib.suppress(OSError):  # The file system may have no locks.
        mark.touch()  # The environments that were used last are kept.
        fcntl.flock(os.open(mark, os.O_RDWR), fcntl.LOCK_SH | fcntl.LOCK_NB)
    if "XDG_CACHE_HOME" not in os.environ:
        for name, (own, folder) in CACHES.items():
            path = os.path.expanduser(own)
            os.environ.setdefault(name, path if os.path.isdir(path) else str(mark.parents[2] / "cache" / folder))
    return dict(json.loads(mark.read_bytes())["missing"])
