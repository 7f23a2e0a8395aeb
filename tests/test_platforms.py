"""What differs on Windows and macOS. Each is imitated in a process of its own; neither has been run."""

import subprocess
import sys

WINDOWS = """
import ctypes, importlib, mmap, os, signal, socket, sys
import cyclopts, rich.console, torch

sys.platform = "win32"
sys.modules["fcntl"] = sys.modules["resource"] = None
del os.fork, os.register_at_fork, os.sysconf, os.getuid, mmap.MAP_PRIVATE, signal.SIGKILL, socket.AF_UNIX
ctypes.CDLL = None

import paceline
from paceline import cli, federated

def outcome(call, *arguments):
    try:
        call(*arguments)
    except paceline.PacelineError as error:
        assert "WSL 2" in error.fix, error
        return "refused"
    except SystemExit as exit:
        return exit.code

refused = {name for each in (paceline, federated) for name in each._HOMES if outcome(getattr, each, name)}
assert {"launch", "join", "serve", "compare", "simulate", "Worker", "Run"} <= refused, refused
assert not {"Job", "BSP", "Settings"} & refused, refused
outcome(getattr, paceline, "nn")
for name in ("huggingface", "lightning", "keras", "ray", "spark"):
    assert outcome(importlib.import_module, f"paceline.integrations.{name}") == "refused"
for command, code in COMMANDS.items():
    sys.argv[1:] = command.split()
    assert outcome(cli.main) == code, command
"""

COMMANDS = {
    "train examples/digits.toml": 2,
    "join 127.0.0.1:1": 2,
    "serve examples/digits.toml": 2,
    "federate simulate examples/federated.py:train --clients 2": 2,
    "policies": 0,
}

MACOS = """
import socket, sys, types
import ssl, uuid

sys.platform = "darwin"
from paceline.links.transport import address, link
from paceline.errors import AddressError

address.parse("unix:" + "/" * 103)
try:
    address.parse("unix:" + "/" * 104)
    sys.exit("a path of 104 bytes was accepted")
except AddressError:
    pass

with socket.socket() as sock:
    reader = types.SimpleNamespace(missing=1 << 30)
    large = types.SimpleNamespace(_is_tcp=True, _reader=reader, _low_water=1, closed=False, _sock=sock)
    for sys.platform, expected in (("darwin", 1), ("linux", link.LOW_WATER_BYTES)):
        link.Link._set_low_water(large)
        assert large._low_water == expected
"""


def run(script: str) -> str:
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_windows_gets_one_error_that_names_wsl() -> None:
    said = run(f"COMMANDS = {COMMANDS}\n{WINDOWS}")
    assert said.count("error: ") == said.count("WSL 2") == sum(map(bool, COMMANDS.values())), said


def test_macos_gets_its_own_socket_limits() -> None:
    assert not run(MACOS)
