"""Ranks find their run without a TCPStore."""

import contextlib
import threading
from collections.abc import Iterator

import pytest

from paceline.errors import JobError, TimedOut
from paceline.job import Job
from paceline.launching.cluster import rendezvous
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.cluster.launcher_environment import RankInfo
from paceline.launching.cluster.rendezvous import PortRendezvous, ServedRun
from paceline.links import transport

JOB = Job(listen="127.0.0.1:0")


def place(job: int, rank: int = 1) -> RankInfo:
    return RankInfo("srun", rank, 2, 0, 1, "127.0.0.1", run=f"slurm-{job}.0")


@contextlib.contextmanager
def served(where: str, token: bytes) -> Iterator[None]:
    """A run there, or the server of another job."""
    sock, _ = transport.bind(f"tcp:{where}")
    loop = transport.EventLoop()
    loop.listen(sock, token, lambda newcomer: newcomer.close())
    thread = threading.Thread(target=loop.run)
    thread.start()
    try:
        yield
    finally:
        loop.call(loop.stop)
        thread.join()
        sock.close()


def test_a_job_finds_its_run_beside_that_of_another_job_with_the_same_secret() -> None:
    mine, other = PortRendezvous(place(1), "secret", JOB), PortRendezvous(place(2), "secret", JOB)
    assert mine.places != other.places
    assert mine.places == PortRendezvous(place(1, rank=0), "secret", JOB).places
    assert mine.lookup() is None
    with served(mine.places[0], other.token), served(mine.places[1], mine.token):
        found = mine.lookup()
    assert found is not None
    assert Invitation.read(found.invitation) == Invitation(f"tcp:{mine.places[1]}", mine.token)


def test_a_missing_token_raises_with_a_fix() -> None:
    with pytest.raises(JobError, match="export PACELINE_TOKEN"):
        rendezvous.create(place(1), {}, JOB)


def test_waiting_skips_ended_runs_and_times_out() -> None:
    posted = [ServedRun("old"), ServedRun("old"), ServedRun("new")]

    class Board:
        places: list[str] = []  # noqa: RUF012
        token = b""

        def publish(self, run: ServedRun) -> None: ...

        def lookup(self) -> ServedRun | None:
            return posted.pop(0) if posted else None

    def enter(run: ServedRun) -> str:
        if run.invitation == "old":
            raise rendezvous.RunOver("it is over", "")
        return run.invitation

    assert rendezvous.wait(Board(), enter, 60.0) == "new"
    posted.append(ServedRun("old"))
    with pytest.raises(TimedOut, match="it is over"):
        rendezvous.wait(Board(), enter, 0.3)
