"""Server 0 hears of a worker's exit on each machine's link and through the leader's tunnel, in any order."""

import itertools
import math
from unittest.mock import Mock

import pytest

from paceline import job as jobs
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.protocol.actions import EndRun
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.membership.admission import Admission
from paceline.protocol.membership.log_locations import LogLocations
from paceline.run.server.coordinator_driver import run_state
from paceline.run.server.machine_hub import MachineHub


class Served:
    """A hub whose two machines train. It records how it ends the run, and the tunnels that it opens."""

    def __init__(self, folder, loop, ranks):
        self.endings, self.tunnels = [], []
        job = jobs.job(machines=2, workers=1, save_every=1, on_failure="restart")
        self.run = run_state(job, LogLocations(), Admission(0, 1, math.inf), None)
        driver = Mock(coordinator=Coordinator(self.run), execute=self._execute)
        self.hub = MachineHub(job, folder, loop, Mock(), driver, self.tunnels.append, Mock())
        self.links = [self.join(name, rank) for name, rank in zip("ab", ranks, strict=True)]
        self.run.phase = "running"

    def _execute(self, actions):
        self.endings += [(each.error, each.what) for each in actions if isinstance(each, EndRun)]

    def join(self, name, rank=-1):
        self.hub.receive(link := Mock(), m.MachineHello(name, "far", "", (), "", rank, 0.0), memoryview(b""))
        return link

    def leave(self, rank):
        self.hub.receive(self.links[rank], m.Shutdown(), memoryview(b""))
        self.hub.on_closed(self.links[rank])


@pytest.fixture
def served(request, tmp_path):
    loop = transport.EventLoop()
    yield (served := Served(tmp_path, loop, getattr(request, "param", (-1, -1))))
    for tunnel in served.tunnels:
        tunnel.close()
    loop.stop()
    loop.run()


EVENTS = {
    "leader": lambda served: served.leave(0),
    "follower": lambda served: served.leave(1),
    "tunnel": lambda served: served.hub.on_worker_gone(),
    "newcomers": lambda served: [served.join(name) for name in "cd"],
}


@pytest.mark.parametrize("order", list(itertools.permutations(EVENTS)), ids="-".join)
def test_sigterm_on_a_machine_restarts_the_run_before_another_worker_forms(served, order):
    served.run.sigterm_on[0] = "machine 1"
    for event in order:
        EVENTS[event](served)
    assert served.endings == [("ServerLost", "machine 1 left after SIGTERM or SIGHUP")]
    assert len(served.tunnels) == 1, "a new worker would lack the weights"


def test_the_tunnel_outlasts_a_dropped_link_but_not_its_leader(served):
    (tunnel,) = served.tunnels
    tunnel.setblocking(False)
    served.hub.on_closed(served.links[0])
    with pytest.raises(BlockingIOError):
        tunnel.recv(1)
    served.links[0] = served.join("a")
    served.leave(0)
    assert tunnel.recv(1) == b""


@pytest.mark.parametrize("served", [(0, 1)], indirect=True)
def test_a_launched_machine_pauses_the_run_if_it_hangs_but_not_if_it_dies(served):
    served.links[0].last_received, served.links[1].last_received = math.inf, -math.inf
    served.hub._tick()
    served.hub.on_closed(served.links[1])
    assert served.hub.status().state == "paused"
    served.hub.on_closed(served.join("b", 1))
    assert served.hub.status() is None
