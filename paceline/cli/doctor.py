"""The command `paceline doctor`."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from cyclopts import Parameter
from rich.text import Text

from paceline.cli.shared import Json, plain_console
from paceline.errors import AddressError, JobError

if TYPE_CHECKING:
    from paceline.launching.doctor.findings import Finding

PYTORCH_S = 10.0

PATIENCE_S = 60.0
"""How long a host may be away after it has answered."""

STYLES = {"ok": "green", "warning": "yellow", "failed": "bold red"}


def doctor(
    where: str = "",
    /,
    *,
    key: Annotated[str, Parameter(help="A federated site's key file, instead of an invitation.")] = "",
    hosts: Annotated[str, Parameter(help="Test these machines over ssh, as `run` would use them.")] = "",
    remote_python: Annotated[str, Parameter(help="As for `run`.")] = "",
    remote_folder: Annotated[str, Parameter(help="As for `run`.")] = "",
    env: Annotated[str, Parameter(help="As for `run`: the variables of a private package index.")] = "",
    json_: Json = False,
) -> int:
    """Test this machine, and each step of its connection to a run or to other machines.

    The invitation is found as for `join`: WHERE is HOST:PORT or a file, and can be omitted. Without an invitation, only
    this machine is tested. The exit code is 7 if the connection fails, and 2 if this machine cannot train.

    With --hosts, it tests each host's login, environment, devices and link instead of a run. An environment is built
    if none fits.
    """
    from paceline.launching.doctor.connection import check_connection
    from paceline.launching.doctor.machine import check_machine

    if hosts and (where or key):
        raise JobError("--hosts was given together with a run to test", "test one at a time")
    if not hosts and (remote_python or remote_folder or env):
        raise JobError("--remote-python, --remote-folder or --env without --hosts", "add --hosts, or leave it out")
    server = None if hosts else _find_server(where, key)
    settings = {"remote_python": remote_python, "remote_folder": remote_folder, "env": env}
    with ThreadPoolExecutor(1) as pool:
        examined = pool.submit(check_machine, PYTORCH_S)
        connection = list(check_connection(*server, is_federation=bool(key))) if server else []
        of_hosts = _check_hosts(hosts, settings) if hosts else {}
        machine = examined.result()
    remote = [finding for findings in of_hosts.values() for finding in findings]
    failed = next((finding for finding in (*machine, *connection, *remote) if finding.status == "failed"), None)
    if json_:
        report = {"failed": failed and failed.step, "machine": machine, "connection": connection}
        print(json.dumps(msgspec.to_builtins(report | ({"hosts": of_hosts} if hosts else {})), indent=2))
    else:
        _show({"This machine": machine, **(of_hosts or {"The connection": connection})}, failed)
    if failed is None:
        return 0
    return AddressError.exit_code if failed in connection or failed.step in ("login", "link") else JobError.exit_code


def _check_hosts(hosts: str, settings: dict[str, Any]) -> dict[str, list[Finding]]:
    """Test one host after the other, so that their links are measured alone."""
    from paceline import job as jobs
    from paceline.config.hosts import SshHost
    from paceline.launching.doctor.host import check_host
    from paceline.launching.ssh.environment import check_named
    from paceline.launching.ssh.preparation import Preparation
    from paceline.launching.ssh.route import Route

    job = jobs.job(hosts=hosts, command=["python"], offer_project=True, **settings)
    check_named(job.env)
    preparation = Preparation(job, ["doctor", ""])  # No run has that project, so nothing is ended there.
    return {text: list(check_host(Route(SshHost.parse(text), PATIENCE_S), preparation)) for text in job.hosts}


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


def _show(sections: dict[str, list[Finding]], failed: Finding | None) -> None:
    console = plain_console()
    for title, findings in sections.items():
        console.print(Text(title, "bold"))
        for finding in findings:
            status = f"  {finding.status:<9}", STYLES[finding.status]
            fix = f"\n{'':23}fix: {finding.fix}" if finding.fix else ""
            console.print(Text.assemble(status, f"{finding.step:<12}{finding.detail}{fix}"), soft_wrap=True)
        if not findings:
            console.print(Text("  not tested: set PACELINE_INVITATION, or pass --key or --hosts"))
    console.print(Text(f"The first step that fails is: {failed.step}" if failed else "No step fails.", "bold"))
