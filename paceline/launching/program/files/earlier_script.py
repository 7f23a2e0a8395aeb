"""Run a script as `python SCRIPT ARGUMENT...` does, but with the text that its run began with.

The interpreter reads a script without Python's `open`, which is what returns that text.
"""

import os
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType


def _run() -> None:
    del sys.argv[0]
    path = os.path.abspath(sys.argv[0])
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(os.path.realpath(path))
    main = ModuleType("__main__")
    main.__file__ = path
    main.__loader__ = SourceFileLoader("__main__", path)
    sys.modules["__main__"] = main
    exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(main))


if __name__ == "__main__":
    _run()
