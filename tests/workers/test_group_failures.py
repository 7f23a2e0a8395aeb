"""An all-reduce group detects a member that is killed or suspended during a sum, and continues without it."""

import multiprocessing
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest

from tests.scripts.summing import Member, member
from tests.support.models import HANGS_S


@contextmanager
def started(folder: Path, hosts: str) -> Iterator[list[tuple[BaseProcess, Connection]]]:
    """A process for each member, and a pipe to it."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.scripts.summing"])
    members = [Member(f"unix:{folder}/{index}", host) for index, host in enumerate(hosts)]
    made = []
    try:
        for index in range(len(hosts)):
            ours, theirs = context.Pipe()
            process = context.Process(target=member, args=(theirs, index, members), daemon=True)
            process.start()
            theirs.close()
            made.append((process, ours))
        yield made
    finally:
        for process, _ in made:
            process.kill()
            process.join()


def next_of(pipe: Connection) -> Any:
    assert pipe.poll(HANGS_S), "nothing came"
    return pipe.recv()


@pytest.mark.parametrize("hosts", ["aaaa", "aabb"])
def test_survivors_continue_without_a_failed_member(tmp_path: Path, hosts: str) -> None:
    with started(tmp_path, hosts) as processes:
        pids = [process.pid for process, _ in processes]
        pipes = [pipe for _, pipe in processes]

        def sum_together(generation: int, who: Sequence[int]) -> None:
            for index in who:
                pipes[index].send(("sum", generation, who))
            assert [next_of(pipes[index]) for index in who] == ["summing"] * len(who)

        assert [next_of(pipe) for pipe in pipes] == ["ready"] * 4
        sum_together(0, [0, 1, 2, 3])
        os.kill(pids[0], signal.SIGKILL)
        files = [next_of(pipes[index]) for index in (1, 2, 3)]

        sum_together(1, [1, 2, 3])
        os.kill(pids[2], signal.SIGSTOP)
        pipes[1].send("abort")
        assert [next_of(pipes[index]) for index in (1, 3)] == [files[0], files[2]]

        sum_together(2, [1, 3])
        os.kill(pids[2], signal.SIGCONT)
        assert next_of(pipes[2]) == files[1]

        pipes[3].send("abort")
        assert [next_of(pipes[index]) for index in (1, 3)] == [files[0], files[2]]
        sum_together(3, [3, 2, 1])
