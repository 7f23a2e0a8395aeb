"""Keys, membership, heartbeats and invalid input, against a server on loopback."""

import contextlib
import json
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from msgspec.structs import replace

from paceline import cli, federated
from paceline.errors import AuthError, JobError, ModelError, SaveError, ServerLost, TimedOut, TrainError
from paceline.federated import messages as m
from paceline.federated.deployment import keys, server_driver, wire
from paceline.federated.deployment.connection import Connection, handshake
from paceline.federated.run_folder import RunFolder
from paceline.links.transport import FrameReader, connect, encode_head
from paceline.protocol.messages import NextCheckpoint, RequestProject
from tests.support import raw_events
from tests.support.deployment import WAIT_S, in_background, wait_for

encode = msgspec.msgpack.encode


class Federation:
    """A server, with sites whose answers the test writes."""

    def __init__(self, runs: Path, stack: contextlib.ExitStack) -> None:
        self._runs, self._stack = runs, stack

    def serve(self, sites: str, **settings: Any) -> None:
        settings = {"check": False, "rejoin_s": 0} | settings
        serving = federated.serve(sites=sites, runs=self._runs, progress=False, evaluate_every=0, **settings)
        self.serving, self.folder = self._stack.enter_context(serving), serving.folder

    def key(self, name: str) -> keys.SiteKey:
        return keys.read(self.serving.key(name), keys.SiteKey, "a key")

    def connect(self, name: str) -> Connection:
        return self._stack.enter_context(contextlib.closing(Connection(self.key(name))))

    def events(self, kind: str, *fields: str) -> list[tuple]:
        events = raw_events.stream(self.folder / "events/server.jsonl", kind)
        return [tuple(event[field] for field in fields) for event in events]


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    with contextlib.ExitStack() as stack:
        yield Federation(tmp_path, stack)


def receive(site: Connection) -> Any:
    return in_background(site.receive).result(WAIT_S)


def initialize(site: Connection, size: int = 2) -> None:
    assert isinstance(receive(site), m.Initialize)
    site.answer([m.Initial({"w": torch.zeros(size)})])


def add_one(site: Connection, task: m.Train | None = None) -> None:
    task = task or receive(site)
    site.answer([m.Update(task.round, 1.0, {"w": torch.ones_like(task.weights["w"])})])


def read_until_closed(sock: socket.socket) -> bytes:
    data, until_s = b"", time.monotonic() + WAIT_S
    sock.settimeout(WAIT_S)
    with sock, contextlib.suppress(ConnectionError):
        while chunk := sock.recv(65536):
            assert time.monotonic() < until_s
            data += chunk
    return data


def frame(message: object, payload: bytes = b"", nbytes: int = 0) -> bytes:
    return encode_head(encode(message), nbytes or len(payload)) + payload


def answer(message: object, tensors: bytes = b"") -> bytes:
    return frame(wire.Answer(len(encode(message))), tensors + encode(message))


def test_a_site_needs_its_own_key_the_right_version_and_the_right_server(federation: Federation) -> None:
    federation.serve("a,b")
    a, key = federation.connect("a"), federation.key("b")
    for wrong in (replace(key, name="a"), replace(key, name="../credentials"), replace(key, secret=b"")):
        with pytest.raises(AuthError, match="does not belong"):
            handshake(wrong)
    with pytest.raises(AuthError, match=r"protocol 99.*install paceline"):
        handshake(key, version=99)
    with pytest.raises(AuthError, match="another certificate"):
        handshake(replace(key, fingerprint="x" * 43))
    with pytest.raises(AuthError, match="TLS"):
        connect(f"tcp:{key.address}", key.token, WAIT_S)
    for data in (frame(wire.Ready()), frame(wire.Answer(1), nbytes=10**9)):
        sock = connect(f"tls:{key.address}", key.token, WAIT_S)
        sock.sendall(data)
        assert read_until_closed(sock) == b""
    assert federated.list_sites(federation.folder) == {"a": "connected", "b": "invited"}

    federation.connect("a")
    with pytest.raises(AuthError, match="another process"):
        receive(a)


UPDATE = {"type": "update", "round": 1, "weight": 1.0, "delta": {}}
INVALID = {
    "stop": answer({"type": "finish", "settings": {}}),
    "settings": answer({"type": "train", "settings": {"rounds": 1}}),
    "settings in an update": answer(UPDATE | {"settings": {"rounds": 1}}),
    "another name in an update": answer(UPDATE | {"client": "a"}),
    "a second join": frame(wire.Join(wire.VERSION, "a")),
    "a file": frame({"type": "fetch", "name": "credentials"}),
    "a mirror's request": frame(NextCheckpoint()),
    "a request for the project": frame(RequestProject()),
    "a server's frame": frame(wire.Refused("stop", "")),
    "a large payload": frame(wire.Answer(1), nbytes=10**7),
    "a large frame": frame({"type": "heartbeat", "padding": bytes(5000)}),
    "a heartbeat with a payload": frame(wire.Heartbeat(), b"x"),
    "no payload": frame(wire.Answer(1)),
    "a huge shape": answer(UPDATE | {"delta": {"w": ["float32", [0, 2**64 - 1]]}}),
    "many dimensions": answer(UPDATE | {"delta": {"w": ["float32", [0] * 65]}}),
    "deep nesting": frame(wire.Answer(50_004), b"\x81\xa1x" + b"\x91" * 50_000 + b"\0"),
    "no frame": bytes(100),
}


@pytest.mark.parametrize("case", INVALID)
def test_invalid_input_only_disconnects_its_sender(federation: Federation, case: str) -> None:
    federation.serve("a,b", rounds=2)
    settings = (federation.folder / "federation.toml").read_bytes()
    a, (sock, _) = federation.connect("a"), handshake(federation.key("b"))
    initialize(a)
    task = receive(a)
    sock.sendall(INVALID[case])
    received = FrameReader(wire.FROM_SERVER)
    data = read_until_closed(sock)
    received.buffer()[: len(data)] = data
    assert [type(each) for each, _ in received.received(len(data)) if each != wire.Heartbeat()] == [wire.Request]

    add_one(a, task)
    add_one(a)
    assert receive(a).weights["w"].tolist() == [2, 2]
    assert federation.events("dropout", "client") == [("b",)]
    assert (federation.folder / "federation.toml").read_bytes() == settings


@pytest.mark.parametrize(
    "weights",
    [
        {"w": torch.zeros(2).bool()},
        {"__metadata__": torch.zeros(2)},
        {"w": torch.zeros(0)},
        {"w": torch.zeros(2).to(torch.float8_e4m3fn)},
    ],
)
def test_an_odd_initial_model_does_not_crash_the_server(federation: Federation, weights: m.Tensors) -> None:
    federation.serve("a,b", rounds=1)
    a, b = federation.connect("a"), federation.connect("b")
    receive(a)
    a.answer([m.Initial(weights)])
    if isinstance(task := receive(b), m.Initialize):
        b.answer([m.Initial({"w": torch.zeros(2)})])
        task = receive(b)
    for site in (a, b):
        site.answer([m.Update(1, 1.0, task.weights)])
    assert isinstance(receive(b), m.Finish)


def test_sites_are_added_and_revoked_during_a_run(federation: Federation, capsys: pytest.CaptureFixture[str]) -> None:
    federation.serve("a,b", rounds=3)
    folder, old_key = str(federation.folder), federation.key("b")
    a, b = federation.connect("a"), federation.connect("b")
    initialize(a)
    task = receive(b)
    assert cli.run(["federate", "add", folder, "c"]) == 0
    c = federation.connect("c")
    assert cli.run(["federate", "revoke", folder, "b"]) == 0
    add_one(b, task)
    with pytest.raises(AuthError, match="revoked"):
        receive(b)
    capsys.readouterr()
    assert cli.run(["federate", "list", folder, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"a": "connected", "b": "revoked", "c": "connected"}

    add_one(a)
    add_one(a)
    assert federated.add_site(folder, "b").stat().st_mode & 0o077 == 0
    with pytest.raises(AuthError, match="revoked"):
        handshake(old_key)
    b = federation.connect("b")
    for site in (c, a, b, c):
        add_one(site)
    federation.serving.wait(WAIT_S)
    assert sorted(federation.events("update", "round", "client")) == [
        (1, "a"),
        (2, "a"),
        (2, "c"),
        (3, "a"),
        (3, "b"),
        (3, "c"),
    ]
    for name in ("a", "A", "../a", "", "a\n"):
        with pytest.raises(JobError):
            federated.add_site(folder, name)


def test_a_computing_site_stays_and_a_silent_one_times_out(federation: Federation) -> None:
    federation.serve("a,b", rounds=1, lease_s=2)
    a = federation.connect("a")
    with handshake(federation.key("b"))[0]:
        initialize(a)
        task = receive(a)
        wait_for(lambda: federation.events("disconnected"))
    time.sleep(0.5)
    add_one(a, task)
    assert receive(a).weights["w"].tolist() == [1, 1]
    assert federation.events("disconnected", "client", "reason")[0] == ("b", "no heartbeat for 2 s")


@pytest.mark.parametrize("answers", [[], [m.Update(7, 1.0, {})], [m.Evaluation(1)]])
def test_a_site_that_is_ready_without_a_valid_answer_drops_out(federation: Federation, answers: list) -> None:
    federation.serve("a,b", rounds=1)
    a, b = federation.connect("a"), federation.connect("b")
    initialize(a)
    add_one(a)
    receive(b)
    b.answer(answers)
    assert receive(a).weights["w"].tolist() == [1, 1]
    assert federation.events("dropout", "client", "reason") == [("b", "no valid answer")]


def test_sites_stay_while_the_server_saves_and_learn_of_its_failure(
    federation: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save(*_: object) -> None:
        time.sleep(3)
        raise SaveError("the disk is full")

    federation.serve("a", lease_s=2)
    initialize(a := federation.connect("a"))
    task = receive(a)
    monkeypatch.setattr(RunFolder, "save", save)
    add_one(a, task)
    with pytest.raises(ServerLost) as lost:
        receive(a)
    assert "heartbeat" not in str(lost.value)
    with pytest.raises(SaveError):
        federation.serving.wait(WAIT_S)


def test_a_straggler_skips_the_rounds_that_it_has_missed(federation: Federation) -> None:
    federation.serve("a", rounds=10**6)
    initialize(a := federation.connect("a"))
    receive(a)
    federation.serving.suspend()
    federation.serve("a", resume=federation.folder, deadline_s=0.05, max_attempts=10**6)
    task = receive(a := federation.connect("a"))
    wait_for(lambda: len(federation.events("round")) >= 2)
    add_one(a, task)
    assert receive(a).attempt >= 2
    federation.serving.stop()
    assert receive(a).weights["w"].tolist() == [0, 0]


def test_a_large_update_arrives_with_default_settings(federation: Federation) -> None:
    """The size exceeds every fixed limit on metadata. PACELINE_TEST_UPDATE_MB=545 needs several GB of memory."""
    size = int(os.environ.get("PACELINE_TEST_UPDATE_MB", 68)) * 10**6 // 4
    federation.serve("a", rounds=1)
    initialize(a := federation.connect("a"), size)
    add_one(a)
    assert torch.equal(receive(a).weights["w"], torch.ones(size))


def test_join_explains_why_it_ends(federation: Federation) -> None:
    federation.serve("a", max_model_bytes="1kB")
    key = federation.serving.key("a")
    with pytest.raises(ModelError, match="max_model_bytes"):
        federated.join(lambda worker: worker.prepare(torch.nn.Linear(100, 100)), key)
    with pytest.raises(TrainError, match="Alice"):
        federated.join(lambda _: float("Alice"), key)
    with pytest.raises(TrainError, match="client a: ValueError") as failed:
        federation.serving.wait(WAIT_S)
    assert "Alice" not in str(failed.value)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(ServerLost, match="cannot reach"):
            federated.join(print, key, address=f"127.0.0.1:{unused.getsockname()[1]}", reconnect_s=0.2)
    key.chmod(0o644)
    with pytest.raises(JobError, match="chmod 600"):
        federated.join(print, key)


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("serve --sites a,a", "already a site"),
        ("serve --listen 7000", "HOST:PORT"),
        ("serve --lease-s 0", "lease_s"),
        ("serve --runds 3", "--rounds"),
        ("serve --rounds", "rounds"),
        ("serve --args.day 2020-01-01", "args.day"),
        ("serve train.py", "each site"),
        ("serve --resume .", "sites.json"),
        ("add . a", "sites.json"),
        ("simulate", "script"),
        ("join train.py --key a.key", "a.key"),
        ("join train.py --key a.key --rounds 3", "--rounds"),
        ("join train.py --key a.key --secure-aggregation --max-epsilon nan", "max_epsilon"),
    ],
)
def test_invalid_commands_leave_no_files(
    command: str, error: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with contextlib.chdir(tmp_path):
        assert cli.run(["federate", *command.split()]) == 2
    assert error in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_waits_name_their_sites_and_time_out(federation: Federation, monkeypatch: pytest.MonkeyPatch) -> None:
    now, lines = 0.0, []
    monkeypatch.setattr(server_driver, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(server_driver.logger, "info", lambda text, *args: lines.append(text % args))

    def pass_time_until(condition: Any, step_s: float) -> None:
        def is_met() -> bool:
            nonlocal now
            now += step_s
            return condition()

        wait_for(is_met)

    federation.serve("a,hung", rounds=2, min_clients=2, timeout_s="1d")
    a, hung = federation.connect("a"), federation.connect("hung")
    initialize(a)
    add_one(a)
    assert isinstance(receive(hung), m.Train)
    wait_for(lambda: federation.events("update", "client"))
    lines.clear()  # the connections
    pass_time_until(lambda: lines, 5)
    assert lines[0].startswith("round 1 (train) has waited")
    assert lines[0].endswith("for hung")

    ended = in_background(federation.serving.wait, WAIT_S)
    pass_time_until(ended.done, 3600)
    assert any("site hung dropped out: no answer for 86400 s" in line for line in lines)
    with pytest.raises(TimedOut, match=r"offline: .*hung.*--resume"):
        ended.result(0)

    federation.serve("", resume=federation.folder)
    for site in [federation.connect("a"), federation.connect("hung")] * 2:
        add_one(site)
    assert [each["status"] for each in federation.serving.wait(WAIT_S).rounds][-2:] == ["applied", "applied"]
