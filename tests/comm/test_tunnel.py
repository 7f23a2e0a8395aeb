"""A tunnel passes frames on to its socket."""

import threading

import msgspec

from paceline.comm import transport
from paceline.comm.transport.tunnel import Tunnel


def test_an_injected_message_never_precedes_the_greeting() -> None:
    loop, received, has_all = transport.EventLoop(), [], threading.Event()

    def on_message(_link: object, message: str, _payload: object) -> None:
        received.append(message)
        if message == "late":
            has_all.set()

    tunnel = Tunnel(loop, lambda _: None)
    loop.attach(tunnel.socket, msgspec.msgpack.Decoder(str), on_message, lambda *_: None)
    tunnel.inject("early")
    tunnel.deliver(msgspec.msgpack.encode(("hello", b"")))
    tunnel.inject("late")
    thread = threading.Thread(target=loop.run, daemon=True)
    thread.start()
    has_all.wait(30)
    loop.stop()
    thread.join(30)
    assert received == ["hello", "late"]
