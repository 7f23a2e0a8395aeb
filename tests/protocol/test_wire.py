"""Wire tags do not depend on class names, and peers of different protocols refuse each other."""

import inspect
from typing import get_args

import msgspec
import pytest

from paceline.client import join_handshake
from paceline.errors import JobError
from paceline.protocol import messages as m
from tests.run.test_peers import TOKEN, serve


def test_every_message_names_its_tag():
    for message in get_args(m.MESSAGES):
        assert f'tag="{message.__struct_config__.tag}"' in inspect.getsource(inspect.getmodule(message))


def test_a_released_peer_counts_as_protocol_1():
    assert m.DECODER.decode(msgspec.msgpack.encode({"type": "Hello", "role": "worker", "index": -1})).protocol == 1


@pytest.mark.parametrize(("protocol", "older"), [(1, "worker"), (99, "server")])
def test_the_server_refuses_another_protocol(protocol, older, tmp_path, monkeypatch):
    ask = join_handshake.transport.ask

    def ask_as_other(sock, hello, *rest):
        return ask(sock, msgspec.structs.replace(hello, protocol=protocol), *rest)

    monkeypatch.setattr(join_handshake.transport, "ask", ask_as_other)
    server, address, thread, _ = serve(tmp_path)
    try:
        with pytest.raises(JobError, match=f"protocol {protocol}, .* protocol {m.PROTOCOL}; .* on the {older}"):
            join_handshake.request_slot(address, TOKEN)
    finally:
        server.interrupt()
        thread.join(60)
