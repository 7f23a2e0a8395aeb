"""A tunnel passes frames on to its socket."""

import threading

import msgspec

from paceline.links import transport
from paceline.links.transport.tunnel import Tunnel


def test_a_link_knows_that_it_is_tunnelled_and_gets_the_frames_in_order() -> None:
    loop, received, has_all = transport.EventLoop(), [], threading.Event()

    def on_message(_link: object, message: str, _payload: object) -> None:
        received.append(message)
        if message == "late":
            has_all.set()

    tunnel = Tunnel(loop, lambda _: None)
    link = loop.attach(tunnel.socket, msgspec.msgpack.Decoder(str), on_message, lambda *_: None)
    assert link.is_tunnelled
    tunnel.deliver(msgspec.msgpack.encode(("hello", b"")))
    tunnel.deliver(msgspec.msgpack.encode(("late", b"")))
    thread = threading.Thread(target=loop.run, daemon=True)
    thread.start()
    has_all.wait(30)
    loop.stop()
    thread.join(30)
    assert received == ["hello", "late"]
