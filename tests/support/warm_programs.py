"""Start the copies of a command in forks of an interpreter that has imported PyTorch, which saves seconds for each."""

import importlib
import os
import runpy
import subprocess
import sys
from types import SimpleNamespace


def use_warm_programs(patch):
    """Let this process start commands of the form `python SCRIPT ...` or `python -m MODULE ...` in forks."""
    from paceline.launching.program import channel, standby
    from paceline.supervisor import child
    from tests.support.warm_python import WarmPython

    def start(words, *, stdout, env, **options):
        if channel.FOLDER not in env:  # It is a server, for example.
            return subprocess.Popen(words, stdout=stdout, env=env, **options)
        return WarmPython([__file__, *words[1:]], output=stdout, env=env)

    patch(child, "subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": start}))
    patch(standby, "script_of", lambda _: None)


if __name__ == "__main__":
    del sys.path[0], sys.argv[0]
    sys.modules.pop("sitecustomize", None)
    importlib.import_module("sitecustomize")  # A new interpreter does that by itself.
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
        runpy.run_path(sys.argv[0], run_name="__main__")
