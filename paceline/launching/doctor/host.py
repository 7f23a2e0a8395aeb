"""Test a host of `--hosts` as a run would use it: the login, the environment, the machine and the link."""

import functools
import select
import socket
import time
from collections.abc import Iterator

import msgspec

from paceline.costs.units import BitsPerSecond, Seconds
from paceline.errors import AddressError, AuthError, PacelineError
from paceline.launching.doctor.findings import Finding
from paceline.launching.project.rules import printable, shortened
from paceline.launching.ssh.login import READ_BYTES, Login
from paceline.launching.ssh.messages import Ready
from paceline.launching.ssh.preparation import Preparation
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.scripts import script, word
from paceline.links.link_probe import probe_link

PYTORCH_S = 120.0
"""The first import in a new environment compiles thousands of files."""

ECHO_S = 30.0
PROBE_BYTES = (8_000, 64_000, 512_000, 4_000_000)

EXAMINE = f"""
import msgspec
from paceline.launching.doctor.machine import check_machine
from paceline.launching.ssh import built_environment
built_environment.enter()
print(msgspec.json.encode(check_machine({PYTORCH_S})).decode())
"""


def check_host(route: Route, preparation: Preparation) -> Iterator[Finding]:
    """Yield a finding for each step, up to the first that fails. The environment is built if none fits."""
    step = "login"
    try:
        yield Finding(step, "ok", printable(route.run(_ask_who)))
        step = "environment"
        prepared = preparation.log_in(route)
        prepared.login.close()
        yield _environment(prepared.ready)
        yield from route.run(functools.partial(_examine, prepared.ready))
        step = "link"
        yield from route.run(_measure)
    except PacelineError as error:
        yield Finding("login" if isinstance(error, AuthError) else step, "failed", error.what, error.fix)


def _ask_who(login: Login) -> str:
    login.send(script('answer "as $(id -un) on $(uname -nsm)"'))
    return login.answer()


def _environment(ready: Ready) -> Finding:
    if not ready.missing:
        return Finding("environment", "ok", printable(ready.python))
    detail = f"{printable(ready.python)} lacks {shortened(sorted(ready.missing), 10)}"
    return Finding(
        "environment", "warning", detail, "if your program imports one of them, give the host an index that has it"
    )


def _examine(ready: Ready, login: Login) -> list[Finding]:
    """Run this command's own checks there, in the folder that runs would use."""
    command = f"{word(ready.python)} -P -c {word(EXAMINE)} </dev/null"
    login.send(script(f'answer; cd "$folder" && found=$({command}) && answer "$found"', folder=ready.folder))
    login.answer()
    findings = msgspec.json.decode(login.answer(2 * PYTORCH_S), type=list[Finding])
    return [msgspec.structs.replace(each, detail=printable(each.detail), fix=printable(each.fix)) for each in findings]


def _measure(login: Login) -> list[Finding]:
    login.send(script("answer; exec cat"))
    login.answer()
    bytes_per_s, round_trip_s = probe_link(functools.partial(_echo, login.sock), PROBE_BYTES)
    # `cat` sends while it receives, so an echo takes the time of one direction: the slower one.
    rate = BitsPerSecond(8 * bytes_per_s / 2)
    return [
        Finding("round trip", "ok", str(Seconds(round_trip_s)), values={"seconds": round_trip_s}),
        Finding(
            "bandwidth", "ok", f"about {rate} through ssh, in the slower direction", values={"bits_per_s": float(rate)}
        ),
    ]


def _echo(sock: socket.socket, payload: bytes) -> None:
    unsent = memoryview(payload)
    awaited = len(payload)
    deadline_s = time.monotonic() + ECHO_S
    sock.setblocking(False)
    while awaited:
        readable, writable, _ = select.select(
            [sock], [sock] if unsent else [], [], max(0, deadline_s - time.monotonic())
        )
        try:
            if writable:
                unsent = unsent[sock.send(unsent) :]
            received = len(sock.recv(READ_BYTES)) if readable else 0
        except OSError:
            received = 0
            writable = []
        if not (received or writable):
            what = f"an echo of {len(payload):,} bytes did not return"
            raise AddressError(
                what, "check the load of the link; if only large messages stall, lower the MTU of the VPN"
            )
        awaited -= received
