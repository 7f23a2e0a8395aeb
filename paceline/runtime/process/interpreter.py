"""The command line and environment of a child Python interpreter."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import paceline

LAUNCHED = "PACELINE_LAUNCHED"
"""Set in the environment of started processes."""

THREADS = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


def command(module: str, *arguments: str) -> list[str]:
    """Return `python -m module` with this interpreter's flags, keeping the working directory off `sys.path`."""
    flags: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return [sys.executable, *flags, "-u", "-P", "-m", module, *arguments]


def hash_seed_variables() -> dict[str, str]:
    """Return the variables that give a worker the common hash seed: the user's, or else 0.

    A vocabulary built from a set of strings must have the same order on all workers.
    """
    seed = os.environ.get("PYTHONHASHSEED", "")
    return {"PYTHONHASHSEED": seed if seed.isdigit() else "0"}


def environment(threads: int) -> dict[bytes, bytes]:
    home = str(Path(paceline.__file__).parent.parent)
    path = os.pathsep.join(filter(None, [home, os.environ.get("PYTHONPATH", "")]))
    ours = {LAUNCHED: "1", "PYTHONUNBUFFERED": "1", "PYTHONPATH": path} | dict.fromkeys(THREADS, str(threads))
    ours |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:backslashreplace"}
    ours |= hash_seed_variables()
    if "JE_ARROW_MALLOC_CONF" not in os.environ:
        # PyArrow, which pandas and scikit-learn import, would start a thread, and rule out forking after those imports.
        ours["JE_ARROW_MALLOC_CONF"] = "background_thread:false"
    return dict(os.environb) | {os.fsencode(key): os.fsencode(value) for key, value in ours.items()}
