"""Bring uv, Python and rsync to a host that lacks them. They go into its folder of software, below `tools`."""

import functools
import logging
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from packaging.version import InvalidVersion, Version

from paceline.costs.units import Bytes
from paceline.errors import VersionError
from paceline.launching.ssh.failures import last_line
from paceline.launching.ssh.login import SILENCE_S, Login
from paceline.launching.ssh.messages import REPORT
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.scripts import script
from paceline.launching.ssh.setup.installer import uv_settings
from paceline.launching.ssh.setup.packages import PYTHON
from paceline.launching.ssh.setup.upload import upload
from paceline.supervisor.child import run_tool

logger = logging.getLogger(__name__)

TOOL_S = 600.0

UV_PLATFORMS = {
    "Linux x86_64": "x86_64-unknown-linux-musl",
    "Linux aarch64": "aarch64-unknown-linux-musl",
    "Darwin arm64": "aarch64-apple-darwin",
    "Darwin x86_64": "x86_64-apple-darwin",
}
"""uv's builds, by the output of `uname -sm`. Those for musl are static, so they run on any Linux."""

UNNEEDED = ("site-packages", "dist-packages", "__pycache__", "test", "idlelib")
"""The folders of Python's standard library that are not sent."""

HEARTBEATS = f"""
beat() {{ printf '\\n%s\\n' '{REPORT}{{"type": "Progress"}}'; }}
(trap '' PIPE; while kill -0 $$ && beat; do sleep 1; done) </dev/null 2>/dev/null &
"""
"""Shell code that shows signs of life until the script or its session ends."""

FIND_PYTHON = f"""
export UV_PYTHON_INSTALL_DIR="$software/tools/pythons" UV_CACHE_DIR="$software/cache/uv"
works() {{ "$1" -I -B -c 'import ctypes, ssl, zlib' </dev/null; }}
find_python() {{
  python="$software/tools/python-{PYTHON}/bin/python{PYTHON}"
  [ -x "$python" ] && works "$python" && return
  python=$("$uv" python find --system --no-project {PYTHON} </dev/null) && works "$python"
}}
"""
"""A shell function that sets `$python` to an interpreter with this one's version, or fails. It needs `$uv`."""

RSYNC_WRAPPER = '#!/bin/sh\nhere=${{0%/*}}\nexec "$here/{loader}" --library-path "$here" "$here/program" "$@"\n'
"""With this machine's loader and libraries, rsync runs on any Linux with the same kind of processor."""


class Survey(NamedTuple):
    """What a host is, and what it has.

    Attributes:
        system: The output of `uname -sm`.
        uv: A shell word for its uv, or "" if it has none that is as new as this machine's.
    """

    system: str
    uv: str

    @property
    def is_like_this_machine(self) -> bool:
        return self.system == f"{platform.system()} {platform.machine()}"


class Tools:
    """The tools of one host. Its methods raise PacelineError.

    Args:
        software: The result of `folders.software_folder`.
    """

    def __init__(self, route: Route, software: str) -> None:
        self._route = route
        self._software = software
        self._host = route.host.text
        self._uv_folder = f"uv-{metadata.version('uv')}"
        self._own_uv = f'"$software/tools/{self._uv_folder}/uv"'

    @functools.cached_property
    def survey(self) -> Survey:
        def ask(login: Login) -> list[str]:
            versions = f'answer "$({self._own_uv} --version)"; answer "$(uv --version)"'
            login.send(script(f'answer "$(uname -sm)"; {versions}', software=self._software))
            return [login.answer() for _ in range(3)]

        system, brought, found = self._route.run(ask)
        return Survey(system, self._own_uv if brought else "uv" if _is_new_enough(found) else "")

    def provide_uv_and_python(self) -> str:
        """Make sure that the host has both. Return shell code that sets `$uv` and `$python`."""
        uv = self.survey.uv
        if not uv:
            with tempfile.TemporaryDirectory(prefix="paceline-") as scratch:
                self._send("uv", self._uv_folder, {"uv": self._uv_program(Path(scratch))})
        prelude = f"uv={uv or self._own_uv}\n{FIND_PYTHON}"
        download = f'"$uv" python install --no-bin {PYTHON} </dev/null'
        if problem := self._try(f"{prelude}find_python || {{ {download} && find_python; }}"):
            what = f"{self._host} has no Python {PYTHON}, and cannot download it ({problem})"
            fix = f"install Python {PYTHON} there, or set UV_PYTHON_INSTALL_MIRROR there to a mirror that it can reach"
            if not (self.survey.is_like_this_machine and sys.platform == "linux"):
                raise VersionError(what, fix)
            self._send(f"this machine's Python {PYTHON}", f"python-{PYTHON}", _python_files())
            if problem := self._try(f"{prelude}find_python"):
                raise VersionError(f"{what}. This machine's does not run there", fix)
        return f"{prelude}find_python || exit"

    def provide_rsync(self) -> None:
        """Send this machine's rsync."""
        program = shutil.which("rsync")
        libraries = _libraries([Path(program)]) if program and self.survey.is_like_this_machine else []
        loader = next((each.name for each in libraries if each.name.startswith("ld-")), None)
        if program is None or loader is None:
            words = " ".join(self._route.host.ssh_words)
            fix = f"install it, as with `ssh {words} 'apt-get update && apt-get install -y rsync'`"
            raise VersionError(f"--send needs rsync on {self._host}, and this machine's does not run there", fix)
        with tempfile.TemporaryDirectory(prefix="paceline-") as scratch:
            wrapper = Path(scratch, "rsync")
            wrapper.write_text(RSYNC_WRAPPER.format(loader=loader))
            wrapper.chmod(0o700)
            files = {"rsync": wrapper, "program": Path(program)} | {each.name: each for each in libraries}
            self._send("rsync", "rsync", files)

    def _uv_program(self, scratch: Path) -> Path:
        """Return a uv that runs on the host. For another kind of machine, it comes from this one's package index."""
        from uv import find_uv_bin

        if self.survey.is_like_this_machine:
            return Path(find_uv_bin())
        fix = "install uv there, or name an environment with --remote-python PATH"
        if (target := UV_PLATFORMS.get(self.survey.system)) is None:
            raise VersionError(
                f"paceline cannot build an environment on {self._host}, which is {self.survey.system}", fix
            )
        flags = ["--no-cache", "--python", sys.executable, "--python-platform", target, "--target", str(scratch)]
        try:
            words = [find_uv_bin(), "pip", "install", *flags, f"uv=={metadata.version('uv')}"]
            done = run_tool(words, TOOL_S, os.environ | uv_settings(os.environ))
            problem = last_line(done.stderr.decode(errors="replace")) if done.returncode else ""
        except subprocess.TimeoutExpired:
            problem = f"it has taken more than {TOOL_S:g} s"
        if problem:
            raise VersionError(f"this machine cannot download uv for {self._host} ({problem})", fix)
        return scratch / "bin" / "uv"

    def _send(self, what: str, folder: str, files: Mapping[str, Path]) -> None:
        logger.info(
            "sending %s (%s) to %s", what, Bytes(sum(each.stat().st_size for each in files.values())), self._host
        )
        named = {f"{folder}/{name}": path for name, path in files.items()}
        self._route.run(functools.partial(upload, self._software, "tools", named, what))

    def _try(self, command: str) -> str:
        """Run shell code that may take long. Return its last error message if it fails, and otherwise ""."""

        def ask(login: Login) -> str:
            failed = 'answer "$(printf %s "${said:-it has failed}" | tail -n 1)"'
            body = f"umask 077{HEARTBEATS}if said=$({{ {command}\n}} 2>&1); then answer; else {failed}; fi"
            login.send(script(body, software=self._software))
            return login.answer(SILENCE_S, total_s=TOOL_S)

        return self._route.run(ask).strip().removeprefix("cause: ")


def _is_new_enough(printed: str) -> bool:
    """An older uv may know neither this Python nor the builds of this PyTorch."""
    try:
        return Version([*printed.split(), "", ""][1]) >= Version(metadata.version("uv"))
    except InvalidVersion:
        return False


def _python_files() -> dict[str, Path]:
    """Return this interpreter, its standard library, its headers, and the shared libraries that came with it."""
    prefix = Path(sys.base_prefix).resolve()
    program = Path(sys.executable).resolve()
    paths = []
    for top in (sysconfig.get_path("stdlib"), sysconfig.get_path("include")):  # Triton compiles against the headers.
        for parent, folders, names in os.walk(Path(top).resolve()):
            folders[:] = [name for name in folders if name not in UNNEEDED]
            paths += [Path(parent, name) for name in names if not name.endswith(".a")]
    files = {str(path.relative_to(prefix)): path for path in paths if path.is_relative_to(prefix) and path.is_file()}
    libraries = _libraries([program, *(path for path in paths if path.suffix == ".so")])
    files |= {f"lib/{each.name}": each for each in libraries if each.parent.resolve() == prefix / "lib"}
    return files | {f"bin/python{PYTHON}": program}


def _libraries(programs: Iterable[Path]) -> list[Path]:
    """Return the shared libraries that these files load. Without ldd, as on macOS, there are none."""
    if shutil.which("ldd") is None:
        return []
    printed = os.fsdecode(run_tool(["ldd", *map(str, programs)], TOOL_S).stdout)
    return sorted(set(map(Path, re.findall(r"(?:=> |\t)(/.*) \(0x", printed))))
