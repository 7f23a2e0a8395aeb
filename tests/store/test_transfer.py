"""A copy survives seeded interruptions in both directions, and the folder's owner orders uploads and commits."""

import contextlib
import errno
import random
import threading
import tracemalloc
import zlib
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from paceline.client.run_files import RemoteRunFolder
from paceline.errors import SaveError
from paceline.protocol import messages as m
from paceline.protocol.actions import CommitCheckpoint, CompleteCheckpoint, DiscardCheckpoint, OfferCheckpoint
from paceline.protocol.completion.events import CheckpointCompleted, FolderOpened, ManifestWritten
from paceline.protocol.findings import Precaution, Verdict
from paceline.run.launcher.mirror import Mirror
from paceline.run.server.mirror_feed import MirrorFeed
from paceline.split.ranks.checkpoint_copy import copy_to_followers
from paceline.store.checkpoints import checkpoint_folder, failed_checks, transfer
from paceline.store.checkpoints.owner import FolderOwner
from paceline.store.checkpoints.transfer import Downloader, Pace, Uploader, partial_path
from paceline.store.checkpoints.uploads import Uploads
from tests.store.test_checkpoints import write_checkpoint

NAME = "cuts/1/stage-0.safetensors"
PACE = Pace(100, 400)
HANGS_S = 60


class Dropped(Exception):
    """The connection has failed."""


class Copy:
    """Both ends of a connection. Each reply arrives one round trip after its request, even in a later attempt."""

    def __init__(self, folder: Path, is_upload: bool) -> None:
        self.source, self.run, self.target = folder / "source", folder / "run", folder / "run" / NAME
        self.is_upload, self.uploads, self.replies = is_upload, Uploads(self.run), deque()
        self.position = self.moved_bytes = self.round_trips = 0

    def offer(self, data: bytes) -> bytes:
        self.source.write_bytes(data)
        self.part = m.CheckpointFile(NAME, len(data), zlib.crc32(data))
        return data

    def attempt(self, messages: int = 10**9, pace: Pace = PACE) -> bool:
        """Copy until so many messages have travelled, and return whether that was enough."""
        budget = iter(range(messages))

        def send(request, data=b""):
            if next(budget, None) is None:
                raise Dropped
            reply = self.uploads.write(request, data) if self.is_upload else transfer.read_chunk(file, request)
            self.moved_bytes += len(data or reply.data)
            self.replies.append((self.round_trips + 1, reply))

        def receive():
            if next(budget, None) is None:
                raise Dropped
            self.round_trips, reply = self.replies.popleft()
            return reply

        with self.source.open("rb") as file, contextlib.suppress(Dropped):
            if self.is_upload:
                for position in Uploader(send, receive, pace).positions(file, self.part, self.position):
                    self.position = position
            else:
                Downloader(send, receive, pace).fetch(self.part, self.run)
            return True
        return False


@pytest.fixture(params=["upload", "download"])
def copy(request, tmp_path: Path) -> Copy:
    return Copy(tmp_path, request.param == "upload")


@pytest.mark.parametrize("seed", range(10))
def test_an_interruption_costs_at_most_a_window(copy: Copy, seed: int) -> None:
    rng, drops = random.Random(seed), 0
    data = copy.offer(rng.randbytes(rng.randint(5000, 9000)))
    while not copy.attempt(rng.randrange(40)):
        drops += 1
        assert drops < 100
        copy.replies.clear()
        if rng.random() < 0.5 and not copy.target.exists():  # Both processes start again.
            copy.uploads, copy.position = Uploads(copy.run), 0
    assert copy.target.read_bytes() == data
    assert copy.moved_bytes <= len(data) + drops * PACE.window_bytes


@pytest.mark.parametrize("seed", range(20))
def test_only_a_whole_file_ever_has_the_name(copy: Copy, seed: int) -> None:
    """Files of one name and size alternate, replies come late, and crashes damage what has arrived."""
    rng = random.Random(seed)
    size = rng.choice([1, 100, 101, 1000, 1234])
    versions = [rng.randbytes(size) for _ in range(3)]
    for _ in range(30):
        data = copy.offer(rng.choice(versions))
        if copy.attempt(rng.randrange(25), Pace(rng.randint(50, 200), rng.randint(1, 500))):
            assert copy.target.read_bytes() == data
        assert not copy.target.exists() or copy.target.read_bytes() in versions
        if rng.random() < 0.3:
            copy.uploads = Uploads(copy.run)
            for partial in sorted(copy.run.rglob("*.part")):
                partial.write_bytes(rng.choice([b"", data[:70], bytes(size // 2), bytes(size + 1), data]))
    data = copy.offer(rng.randbytes(size + 1))
    assert copy.attempt()
    assert {path: path.read_bytes() for path in copy.target.parent.iterdir()} == {copy.target: data}


@pytest.mark.parametrize(
    ("stored", "problem"), [(b"b" * 1000, "wrong checksum"), (b"a" * 950, "1000")], ids=["changed", "short"]
)
def test_a_damaged_source_gets_no_name(copy: Copy, stored: bytes, problem: str) -> None:
    copy.offer(b"a" * 1000)
    copy.source.write_bytes(stored)
    with pytest.raises(SaveError, match=problem):
        copy.attempt()
    assert not copy.target.exists()


@pytest.mark.parametrize(("nbytes", "round_trips"), [(1, 1), (400, 1), (4000, 10)])
def test_each_round_trip_moves_a_whole_window(copy: Copy, nbytes: int, round_trips: int) -> None:
    copy.offer(bytes(nbytes))
    assert copy.attempt()
    assert copy.round_trips == round_trips


def test_memory_does_not_grow_with_the_file(copy: Copy) -> None:
    copy.offer(bytes(16 << 20))
    tracemalloc.start()
    try:
        assert copy.attempt(pace=Pace(128 << 10, 256 << 10))
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_an_upload_to_a_full_disk_fails_and_frees_its_space(tmp_path: Path, monkeypatch) -> None:
    def fail(_path):
        raise OSError(errno.ENOSPC, "No space left")

    copy = Copy(tmp_path, is_upload=True)
    data = copy.offer(b"a" * 1000)
    with monkeypatch.context() as patch:
        patch.setattr(transfer, "sync", fail)
        with pytest.raises(SaveError, match="No space left"):
            copy.attempt()
    assert not list(copy.target.parent.iterdir())
    assert copy.attempt()
    assert copy.target.read_bytes() == data


@pytest.fixture
def remote(tmp_path: Path):
    """A remote run folder whose link loses the third chunk. `starts` lists the chunks that it has sent."""
    folder, handlers = RemoteRunFolder(), []
    remote = SimpleNamespace(folder=folder, uploads=Uploads(tmp_path), starts=[])
    remote.data = random.Random(0).randbytes(3 * transfer.UPLOAD.chunk_bytes - 10)

    def send(_server, write, payload):
        remote.starts.append(write.start // transfer.UPLOAD.chunk_bytes)
        if len(remote.starts) != 3:
            handlers[-1](0, remote.uploads.write(write, payload[0]), b"")

    def wait(ready):
        if not ready():
            raise Dropped

    client = SimpleNamespace(can_write=True, protocol=SimpleNamespace(incarnation=0), send_to_server=send, wait=wait)
    client.route = lambda _, handler, __: handlers.append(handler)
    client.call = client.retry = lambda call, *args: call(*args)
    folder.attach(client)
    with contextlib.closing(folder):
        yield remote


def test_a_worker_that_writes_a_file_again_continues_its_upload(remote, tmp_path: Path) -> None:
    for outcome in pytest.raises(Dropped), contextlib.nullcontext():
        with outcome, remote.folder.atomic_path(NAME) as path:
            path.write_bytes(remote.data)
    assert remote.starts == [0, 1, 2, 2]
    assert (tmp_path / NAME).read_bytes() == remote.data


@pytest.mark.parametrize("change", ["", "the contents differ", "the server loses its part"])
def test_a_stream_continues_or_starts_again(change, remote, tmp_path: Path) -> None:
    data = memoryview(bytearray(remote.data))

    def write(send):
        send(len(data), iter([data[:8], data[:0], data[8:1_500_000], data[1_500_000:]]))
        assert not list(remote.folder.path.iterdir())

    with pytest.raises(Dropped):
        remote.folder.store(NAME, write)
    if change == "the contents differ":
        data[100] ^= 1
    elif change:
        next(tmp_path.rglob("*.part")).unlink()
        remote.uploads = Uploads(tmp_path)
    remote.folder.store(NAME, write)
    assert remote.starts == [0, 1, 2, 2] + [0, 1, 2] * bool(change)
    assert (tmp_path / NAME).read_bytes() == data
    assert not list(tmp_path.rglob("*.part"))


def test_a_mirror_continues_an_interrupted_checkpoint(tmp_path: Path) -> None:
    write_checkpoint(tmp_path, 0)
    source, requests, starts = checkpoint_folder.newest(tmp_path), deque(), []
    (incoming := tmp_path / "incoming").mkdir()
    partial_path(incoming / "worker-1.safetensors", 5, 5).touch()  # of an earlier checkpoint

    def receive():
        if (request := requests.popleft()).file != checkpoint_folder.MANIFEST:
            starts.append(request.start)
            if len(starts) == 10:
                raise Dropped
        return source.read_chunk(request)

    for outcome in pytest.raises(Dropped), contextlib.nullcontext():
        requests.clear()
        with outcome:
            Mirror(str(tmp_path / "mirror"), None)._fetch_checkpoint(
                Downloader(requests.append, receive, PACE), "", incoming
            )
    assert starts[8:12] == [800, 900, 900, 1000]
    assert contents(incoming) == contents(source.folder)


def test_a_mirror_sets_aside_once_what_a_failed_check_has_found_suspect(tmp_path: Path) -> None:
    (served := tmp_path / "served").mkdir()
    failed_checks.record(served, Verdict("the sum is wrong", right_updates=1, precaution=Precaution.ALONE))
    offers = []
    link = SimpleNamespace(send=offers.append)
    feed = MirrorFeed(served, "the restarted server", saves=True, report=lambda event: None)
    feed.receive(link, m.NextCheckpoint())
    feed.offer(OfferCheckpoint(id(link), -1))
    offer = m.DECODER.decode(msgspec.msgpack.encode(offers[0]))

    folder = tmp_path / "mirror"
    mirror = Mirror(str(folder), None)
    mirror._claim(offer.run)
    for number in range(3):
        write_checkpoint(folder, number, keep=5)
    mirror._store(None, offer)
    assert checkpoint_folder.committed(folder) == [1, 0]
    assert failed_checks.precautions(folder) == [Precaution.ALONE]
    write_checkpoint(folder, 2, keep=5)
    mirror._store(None, offer)
    assert checkpoint_folder.committed(folder) == [2, 1, 0]


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_a_follower_gets_the_manifest_and_the_workers_state(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("paceline.split.ranks.checkpoint_copy.MAX_CHUNK_BYTES", 100)
    write_checkpoint(tmp_path, 0)
    source, sent = checkpoint_folder.folder_of(tmp_path, 0), deque()
    leader = SimpleNamespace(is_leader=True, broadcast=lambda value, name: sent.append(value))
    follower = SimpleNamespace(is_leader=False, broadcast=lambda name: sent.popleft())
    with contextlib.ExitStack() as cleanup:
        assert copy_to_followers(leader, str(source), 0, cleanup) == str(source)
        assert contents(Path(copy_to_followers(follower, "elsewhere", 0, cleanup))) == contents(source)
    assert not sent


class Owned:
    """A run folder with checkpoint 0, and the manifest of checkpoint 1, whose one stage file has yet to arrive."""

    def __init__(self, run: Path) -> None:
        write_checkpoint(run, 0)
        first = checkpoint_folder.newest(run)
        self.data = first.path_of("worker-0.safetensors").read_bytes()
        self.part = msgspec.structs.replace(first.manifest.parts[0], file=Path(NAME).name)
        self.commit = CommitCheckpoint(msgspec.structs.replace(first.manifest, number=1, parts=(self.part,)), True)
        self.calls, self.results = [], []
        self.owner = FolderOwner(run, 1, self.calls.append)

    def execute(self, action) -> None:
        self.owner.execute(action, self.results.append)

    def upload(self) -> None:
        self.owner.receive(
            (0, 0), m.WriteFile(NAME, 0, self.part.nbytes, self.part.crc32), self.data, self.results.append
        )

    def finish(self) -> list:
        self.owner.close(HANGS_S)
        for call in self.calls:
            call()
        return self.results


def test_the_owner_commits_receives_completes_and_prunes_in_order(tmp_path: Path) -> None:
    run = Owned(tmp_path)
    run.execute(run.commit)
    run.upload()
    run.execute(CompleteCheckpoint(1))
    assert run.finish() == [
        ManifestWritten(1, "", {0: run.part}),
        m.FileWritten(NAME, len(run.data)),
        CheckpointCompleted(1),
    ]
    assert run.owner.contents() == FolderOpened(1)
    assert checkpoint_folder.committed(tmp_path) == [1]


def test_a_late_upload_does_not_bring_a_discarded_checkpoint_back(tmp_path: Path) -> None:
    run = Owned(tmp_path)
    run.execute(run.commit)
    run.execute(DiscardCheckpoint(1, ""))
    run.upload()
    assert run.finish()[-1] == m.FileWritten(NAME, len(run.data))
    assert not checkpoint_folder.folder_of(tmp_path, 1).exists()


def test_events_pass_a_slow_commit_and_its_crash_reaches_the_event_loop(tmp_path: Path, monkeypatch) -> None:
    run, may_end = Owned(tmp_path), threading.Event()
    monkeypatch.setattr(checkpoint_folder, "commit", lambda *_: may_end.wait(HANGS_S) / 0)
    run.execute(run.commit)
    for lines in b"a\n", b"a\nb\n":
        run.owner.receive((0, 0), m.WriteFile("events/worker-0.jsonl", 0), lines, run.results.append)
    assert (tmp_path / "events/worker-0.jsonl").read_bytes() == b"a\nb\n"
    may_end.set()
    with pytest.raises(ZeroDivisionError):
        run.finish()
