"""Shared memory segments and the buffer pool."""

import os
import subprocess
import sys

import pytest

from paceline.errors import AddressError
from paceline.links.transport import shared_memory
from paceline.links.transport.buffer_pool import BufferPool
from paceline.links.transport.shared_memory import Segment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="anonymous shared files are Linux's")


def test_both_sides_see_the_same_bytes():
    ours = Segment.create(1000)
    theirs = Segment.attach(ours.path, 1000)
    view = theirs.view(10, 5)
    view[:] = b"hello"
    assert bytes(ours.view(10, 5)) == b"hello"
    ours.close()
    assert bytes(view) == b"hello", "a view outlives the name"
    with pytest.raises(AddressError, match="cannot map"):
        Segment.attach(ours.path, 1000)


def test_its_size_can_be_relied_on(tmp_path):
    ours = Segment.create(1000)
    with pytest.raises(AddressError, match="not a segment of 2000 bytes"):
        Segment.attach(ours.path, 2000)
    with pytest.raises(OSError):  # noqa: PT011
        os.truncate(ours.path, 10)
    plain = tmp_path / "file"
    plain.write_bytes(bytes(1000))
    with plain.open("rb+") as file, pytest.raises(AddressError, match="not a segment"):
        Segment.attach(f"/proc/{os.getpid()}/fd/{file.fileno()}", 1000)
    with pytest.raises(AddressError, match="not a shared memory path"):  # and is not even opened
        Segment.attach(str(plain), 1000)


def test_insufficient_memory_raises(monkeypatch):
    monkeypatch.setattr(shared_memory, "free_bytes", lambda: 100_000_000)
    with pytest.raises(AddressError, match="200 MB of shared memory are needed, and 100 MB"):
        Segment.create(200_000_000)


def test_nothing_is_left_of_a_killed_process():
    code = (
        "import os, signal\n"
        "from paceline.links.transport.shared_memory import Segment\n"
        "s = Segment.create(50_000_000); print(s.path, flush=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    before = set(os.listdir("/dev/shm"))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert not os.path.exists(done.stdout.strip())
    assert set(os.listdir("/dev/shm")) <= before


def test_released_buffers_are_reused():
    pool = BufferPool()
    first = pool.take(5000)
    part = first[100:200]
    first.release()
    second = pool.take(5000)
    second[:] = b"x" * 5000
    part[:] = b"y" * 100
    assert bytes(second[100:200]) == b"x" * 100, "a part is still in use"
    part.release()
    del part
    third = pool.take(4999)
    third[:1] = b"z"
    assert second[0] == ord("x")
