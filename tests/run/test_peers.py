"""A live server rejects unknown and duplicate peers, and keeps running."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from paceline.job import Job
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.messages import DECODER
from paceline.run.server.server import Server
from paceline.store.events.event_log import EventLog
from tests.support.models import HANGS_S

TOKEN = b"secret"


def serve(tmp_path: Path) -> tuple[Server, str, threading.Thread, list[BaseException]]:
    listener, address = transport.bind(f"unix:{tmp_path}/s")
    server = Server(0, Job(workers=2, lease_s=8.0), listener, TOKEN, EventLog(tmp_path / "e"), lambda: None, tmp_path)
    errors: list[BaseException] = []

    def body() -> None:
        try:
            server.run()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=body, daemon=True)
    thread.start()
    return server, address, thread, errors


def talk(
    address: str, sent: list[Any], enough: Callable[[list[Any]], object] = bool
) -> tuple[list[Any], list[Exception | None]]:
    """Send messages, and collect answers until there are enough or the link ends, and how it ended."""
    loop, got, ended = transport.EventLoop(), [], []

    def closed(_link: Link, error: Exception | None) -> None:
        ended.append(error)
        loop.stop()

    link = loop.attach(
        transport.connect(address, TOKEN, HANGS_S),
        DECODER,
        lambda _link, message, _payload: got.append(message),
        closed,
    )
    for message in sent:
        link.send(message, [torch.zeros(3).numpy()] if isinstance(message, m.Push) else [])
    loop.call_every(0.1, lambda: link.send(m.Heartbeat()))
    loop.call_every(0.01, lambda: enough(got) and loop.stop())
    loop.run()
    return got, ended


def test_unknown_and_duplicate_peers_are_rejected(tmp_path: Path) -> None:
    _server, address, thread, errors = serve(tmp_path)
    _, ended = talk(address, [m.Heartbeat()])
    assert len(ended) == 1, "a message before Hello ends the link"
    _, ended = talk(address, [m.Hello("worker", 7), m.Push(0, 10**6)])
    assert len(ended) == 1, "a worker that the job does not have is refused"
    got, _ = talk(address, [m.Hello("server", 0, 0)])
    assert "server 0 is already connected" in got[0].what
    here, over, result = threading.Event(), threading.Event(), []

    def enough(got: list[Any]) -> bool:
        if got:
            here.set()
        return over.is_set() and m.Heartbeat() in got

    first = threading.Thread(target=lambda: result.append(talk(address, [m.Hello("worker", 0, 1)], enough)))
    first.start()
    assert here.wait(HANGS_S)
    for incarnation in (0, 1):
        got, _ = talk(address, [m.Hello("worker", 0, incarnation)])
        assert [type(message) for message in got] == [m.Abort]
        assert "already connected as incarnation 1" in got[0].what
    over.set()
    first.join(HANGS_S)
    assert result[0][1] == [], "the first one's link was left alone"
    thread.join(HANGS_S)
    assert not thread.is_alive()
    assert len(errors) == 1
