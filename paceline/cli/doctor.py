"""The command `paceline doctor`."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from cyclopts import Parameter
from rich.text import Text

from paceline.cli.shared import Json, plain_console
from paceline.errors import AddressError, JobError

if TYPE_CHECKING:
    from paceline.launching.doctor.findings import Finding

PYTORCH_S = 10.0

STYLES = {"ok": "green", "warning": "yellow", "failed": "bold red"}


def doctor(
    where: str = "",
    /,
    *,
    key: Annotated[str, Parameter(help="A federated site's key file, instead of an invitation.")] = "",
    json_: Json = False,
) -> int:
    """Test this machine, and each step of its connection to a run.

    The invitation is found as for `join`: WHERE is HOST:PORT or a file, and can be omitted. Without an invitation, only
    this machine is tested. The exit code is 7 if the connection fails, and 2 if this machine cannot train.
    """
    from paceline.launching.doctor.connection import check_connection
    from paceline.launching.doctor.machine import check_machine

    server = _find_server(where, key)
    with ThreadPoolExecutor(1) as pool:
        examined = pool.submit(check_machine, PYTORCH_S)
        connection = list(check_connection(*server, is_federation=bool(key))) if server else []
        machine = examined.result()
    failed = next((finding for finding in (*machine, *connection) if finding.status == "failed"), None)
    if json_:
        report = {"failed": failed and failed.step, "machine": machine, "connection": connection}
        print(json.dumps(msgspec.to_builtins(report), indent=2))
    else:
        _show(machine, connection, failed)
    return 0 if failed is None else JobError.exit_code if failed in machine else AddressError.exit_code


def _find_server(where: str, key: str) -> tuple[str, bytes] | None:
    """Return the address and token to test, if the user has given any."""
    from paceline.launching.cluster import invitation

    if key:
        from paceline.federated.deployment import keys

        site = keys.read(Path(key).expanduser(), keys.SiteKey, "a site's key").at(where)
        return site.server, site.token
    if where and not invitation.is_run_location(where):
        what = "the argument is neither HOST:PORT nor a file"  # It is not shown, because it may hold a token.
        raise JobError(what, f"give one of them, or set {invitation.VARIABLE} to the invitation")
    if not (where or os.environ.get(invitation.VARIABLE) or invitation.newest(Path("runs"))):
        return None
    found = invitation.find_for_this_host(where)
    return found.address, found.token


def _show(machine: list[Finding], connection: list[Finding], failed: Finding | None) -> None:
    console = plain_console()
    for title, findings in (("This machine", machine), ("The connection", connection)):
        console.print(Text(title, "bold"))
        for finding in findings:
            status = f"  {finding.status:<9}", STYLES[finding.status]
            fix = f"\n{'':23}fix: {finding.fix}" if finding.fix else ""
            console.print(Text.assemble(status, f"{finding.step:<12}{finding.detail}{fix}"), soft_wrap=True)
    if not connection:
        console.print(Text("  not tested: set PACELINE_INVITATION, or pass --key"))
    console.print(Text(f"The first step that fails is: {failed.step}" if failed else "No step fails.", "bold"))
