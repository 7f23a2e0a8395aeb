"""`paceline doctor` against a served run and faults on loopback. `tests/cluster` has those that need a network."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline import federated
from paceline.cli import doctor
from paceline.cli import entry_point as cli
from paceline.client.join_handshake import request_slot
from paceline.launching.cluster.invitation import VARIABLE, Invitation, find_for_this_host
from paceline.launching.doctor import connection, machine
from paceline.launching.doctor.findings import Finding
from paceline.links.transport.address import endpoints_of
from paceline.protocol import messages as m
from paceline.run.api.serve import Serving
from tests.support.listeners import closed_port, dropping_port, other_service
from tests.support.models import HANGS_S

STEPS = ["name", "proxy", "port", "TLS", "token", "version", "round trip", "bandwidth"]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serving]:
    runs = tmp_path_factory.mktemp("doctor") / "runs"
    with paceline.serve(workers=1, tls="on", runs=str(runs), progress=False) as serving:
        yield serving


@pytest.fixture
def run_doctor(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Any:
    """Run the command without the test of PyTorch, which is slow, and return its exit code and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(machine, "_devices", lambda _: Finding("devices", "ok", ""))
    monkeypatch.setattr(connection, "CONNECT_S", HANGS_S)
    monkeypatch.setattr(connection, "MEASURE_S", HANGS_S)

    def run(invitation: object, *words: str) -> tuple[int, str]:
        monkeypatch.setenv(VARIABLE, str(invitation))
        capsys.readouterr()
        code = cli.run(["doctor", *words])
        return code, "".join(capsys.readouterr())

    return run


def test_a_healthy_run_passes_and_keeps_its_slot(served: Serving, run_doctor: Any) -> None:
    code, printed = run_doctor(served.invitation, "--json")
    report, invited = json.loads(printed), Invitation.read(served.invitation)
    assert (code, report["failed"]) == (0, None)
    assert [(each["step"], each["status"]) for each in report["connection"]] == [(step, "ok") for step in STEPS]
    assert report["connection"][-1]["values"]["bits_per_s"] > 0
    assert served.invitation.rpartition("/")[2] not in printed
    link, welcome = request_slot(invited.address, invited.token)
    with link:
        assert (welcome.index, welcome.incarnation) == (0, 0)
        assert run_doctor(served.invitation)[0] == 0  # The run is full now.


def assert_fails(outcome: tuple[int, str], step: str, *texts: str) -> None:
    code, printed = outcome
    assert code == 7
    assert printed.endswith(f"The first step that fails is: {step}\n")
    assert all(text in printed for text in texts), printed


def test_each_fault_is_named(served: Serving, run_doctor: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    invited = Invitation.read(served.invitation)
    with closed_port() as closed, other_service(b"HTTP/1.1 400 Bad Request\r\n\r\n") as other:
        assert_fails(run_doctor(invited, str(closed)), "port", "ECONNREFUSED", "server is running", "--listen 0.0.0.0")
        assert_fails(run_doctor(invited, str(other)), "TLS", "did not answer with TLS")
    assert_fails(run_doctor(Invitation(f"{invited.address}x", invited.token)), "TLS", "certificate", "paceline invite")
    assert_fails(run_doctor(Invitation(invited.address, b"wrong")), "token", "paceline invite")
    monkeypatch.setattr(m, "PROTOCOL", m.PROTOCOL - 1)
    assert_fails(run_doctor(invited), "version", "upgrade paceline on the worker")
    monkeypatch.setattr(connection, "CONNECT_S", 1.0)
    with dropping_port() as dropping:
        assert_fails(run_doctor(invited, str(dropping)), "port", "ETIMEDOUT", "firewall")


def test_a_resolver_that_hangs_does_not_hold_up_the_answer(run_doctor: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def hang(*_: Any, **__: Any) -> None:
        waiting.recv(1)
        raise socket.gaierror

    waiting, release = socket.socketpair()
    monkeypatch.setattr(socket, "getaddrinfo", hang)
    monkeypatch.setattr(connection, "CONNECT_S", 0.2)
    with waiting, release:
        assert_fails(run_doctor(Invitation("tcp:gpu.example:7000", b"token")), "name", "gpu.example", "spelling")


def test_a_site_s_key_is_tested_without_joining(run_doctor: Any) -> None:
    with federated.serve(sites="north", progress=False) as federation:
        code, printed = run_doctor("", "--key", str(federation.key("north")), "--json")
        assert (code, [each["step"] for each in json.loads(printed)["connection"]]) == (0, STEPS[:5])
        assert federated.list_sites(federation.folder) == {"north": "invited"}


def test_a_token_on_the_command_line_is_refused_and_not_repeated(served: Serving, run_doctor: Any) -> None:
    for word in (served.invitation, served.invitation[4:]):
        code, printed = run_doctor("", word)
        assert code != 0
        assert VARIABLE in printed
        assert served.invitation.rpartition("/")[2] not in printed


def test_this_machine_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(doctor, "PYTORCH_S", HANGS_S)
    monkeypatch.setattr(machine, "TCP_SETTINGS", tmp_path)
    (tmp_path / "tcp_slow_start_after_idle").write_text("1\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert cli.run(["doctor", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    found = {each["step"]: each for each in report["machine"]}
    assert list(found) == ["versions", "devices", "memory", "disk", "compiler", "addresses", "TCP"]
    assert [found[step]["status"] for step in ("devices", "compiler", "TCP")] == ["ok", "warning", "ok"]
    assert "tcp_slow_start_after_idle=0" in found["TCP"]["detail"]
    assert report["connection"] == []

    (tmp_path / "torch.py").write_text("raise ImportError('libcudart.so is missing')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert cli.run(["doctor"]) == 2
    assert "libcudart.so is missing" in capsys.readouterr().out


def test_advertise_replaces_the_addresses_except_on_the_serving_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with paceline.serve(listen="127.0.0.1:0", advertise="gpu.example:9000,fd00::5", progress=False) as serving:
        own, *others = endpoints_of(find_for_this_host().address)
        assert serving.invitation.startswith(f"tls:gpu.example:9000,[fd00::5]:{own.port}#")
        assert (own.host, others) == ("127.0.0.1", endpoints_of(Invitation.read(serving.invitation).address))
