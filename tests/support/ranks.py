"""Run a function on the ranks of one worker, as forks of the test process."""

import faulthandler
import importlib
import math
import multiprocessing
import os
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from typing import Any

import cloudpickle
import torch
import torch.distributed as dist

from paceline.config.parallel import Parallel, parse
from paceline.launching.processes.setup import warm_up_optimizers
from paceline.machines.divided import division
from paceline.split.link_mesh import LinkMesh
from paceline.split.mesh import RankMesh
from paceline.split.sharing import audit_schedule
from paceline.split.torch_mesh import TorchMesh
from paceline.supervisor.lifeline import die_with_parent


class QueueLinks:
    """Carries a `LinkMesh`'s messages between forks. `delay` is called before each one is delivered."""

    def __init__(self, rank, inboxes):
        self.sent_bytes, self.delay = 0, lambda: None
        self._rank, self._inboxes = rank, inboxes

    def post(self, peer, topic, payload):
        self.sent_bytes += len(payload)
        self._inboxes[peer].put((self._rank, topic, bytes(payload)))

    def wait_for_room(self, peer):
        pass

    def is_direct(self, peer):
        return True

    def serve(self, mesh):
        for message in iter(self._inboxes[self._rank].get, None):
            self.delay()
            mesh.deliver(*message)


def run_ranks[T](
    parallel: Parallel | dict[str, Any], function: Callable[[RankMesh], T], timeout_s: float = 90, links: bool = False
) -> list[T]:
    """Return each rank's `function(mesh)`, which may be a closure and return plain tensors.

    The first exception is raised here, with its traceback as a note. After `timeout_s`, all ranks print their stacks.
    With `links`, the ranks get the mesh of joined machines.
    """
    split = parse(parallel)
    warm_up_optimizers()
    importlib.import_module("torch.distributed.fsdp")
    context = multiprocessing.get_context("fork")
    processes, pending, results = [], {}, {}
    with tempfile.TemporaryDirectory() as folder:
        inboxes = [context.Queue() for _ in range(split.ranks)] if links else None
        try:
            for rank in range(split.ranks):
                reader, writer = context.Pipe(duplex=False)
                process = context.Process(
                    target=_run_rank, args=(split, rank, folder, function, writer, timeout_s, inboxes)
                )
                process.start()
                writer.close()
                processes.append(process)
                pending[reader] = rank
            deadline_s = time.monotonic() + timeout_s + 2
            while pending:
                if not (ready := wait(list(pending), max(0, deadline_s - time.monotonic()))):
                    raise TimeoutError(f"ranks {sorted(pending.values())} did not finish in {timeout_s} s")
                rank = pending.pop(ready[0])
                try:
                    results[rank], error = cloudpickle.loads(ready[0].recv_bytes())
                except EOFError:
                    raise RuntimeError(f"rank {rank} crashed") from None
                if error is not None:
                    raise error
        finally:
            for process in processes:
                process.kill()
            for process in processes:
                process.join(30)
    return [results[rank] for rank in range(split.ranks)]


def _run_rank(
    split: Parallel,
    rank: int,
    folder: str,
    function: Callable[[RankMesh], Any],
    pipe: Connection,
    timeout_s: float,
    inboxes: list | None,
) -> None:
    die_with_parent()
    # `dump_traceback_later` would wait for ever for the watchdog thread of pytest's own call, which a fork lacks.
    faulthandler.register(signal.SIGALRM, file=2)
    signal.setitimer(signal.ITIMER_REAL, timeout_s)
    os.environ["GLOO_SOCKET_IFNAME"] = socket.if_indextoname(1)  # loopback
    torch.set_num_threads(1)
    audit_schedule.TIME_SHARE = 0  # The later audits follow the clock, and would change what a test counts.
    division.MAX_OWN_S = math.inf  # A busy host would make a model's own code look slow, and get it divided.
    try:
        if inboxes is None:
            mesh = TorchMesh(split, rank, dist.FileStore(f"{folder}/store", split.ranks), torch.device("cpu"))
        else:
            mesh = LinkMesh(split, rank, QueueLinks(rank, inboxes), torch.device("cpu"))
            threading.Thread(target=mesh.links.serve, args=(mesh,), daemon=True).start()
        outcome = cloudpickle.dumps((function(mesh), None))
    except BaseException as error:
        note = f"on rank {rank}:\n{traceback.format_exc()}"
        error.add_note(note)
        try:
            cloudpickle.loads(outcome := cloudpickle.dumps((None, error)))
        except Exception:
            outcome = cloudpickle.dumps((None, AssertionError(note)))
    sys.stdout.flush()
    pipe.send_bytes(outcome)
    time.sleep(timeout_s + 5)  # Exiting would break the others' collectives, and hide the first error.
