"""The command line and environment of a child Python interpreter."""

import os
import site
import subprocess
import sys
from pathlib import Path

import paceline

LAUNCHED = "PACELINE_LAUNCHED"
"""Set in the environment of started processes."""

REJOINING = "PACELINE_AGAIN"
"""Tells a restarted worker for how many seconds it may wait for the servers."""

FOLLOWER = "PACELINE_FOLLOWER"
"""Holds a follower's rank, its leader's key and the invitation."""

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


def path_variables() -> dict[str, str]:
    """Return the variables with which a child imports this paceline, and the libraries that PYTHONPATH selects.

    paceline's folder may be site-packages, so it precedes the user's folders only if they hold another paceline.
    """
    home = Path(paceline.__file__).absolute().parents[1]
    given = os.environ.get("PYTHONPATH", "")
    folders = given.split(os.pathsep) if given else []
    sites = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    searched = [*folders, *([] if sys.flags.no_site else [*sites, *site.getsitepackages()])]
    first = next((each for each in searched if os.path.isfile(Path(each, "paceline", "__init__.py"))), None)
    if first == str(home):
        return {}
    is_hidden = first is not None and first in folders and Path(first).resolve() != home.resolve()
    return {"PYTHONPATH": os.pathsep.join([str(home), *folders] if is_hidden else [*folders, str(home)])}


def environment(threads: int) -> dict[bytes, bytes]:
    ours = {LAUNCHED: "1", "PYTHONUNBUFFERED": "1"} | path_variables() | dict.fromkeys(THREADS, str(threads))
    ours |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:backslashreplace"}
    ours |= hash_seed_variables()
    if "JE_ARROW_MALLOC_CONF" not in os.environ:
        # PyArrow, which pandas and scikit-learn import, would start a thread, and rule out forking after those imports.
        ours["JE_ARROW_MALLOC_CONF"] = "background_thread:false"
    return dict(os.environb) | {os.fsencode(key): os.fsencode(value) for key, value in ours.items()}
