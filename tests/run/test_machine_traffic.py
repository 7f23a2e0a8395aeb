"""The traffic between machines is a total of the whole run, like its updates."""

import threading

from paceline.job import job
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.run.server.server import Server
from paceline.store.events import event_types as ev
from paceline.store.events.event_log import EventLog
from paceline.store.events.reader import last
from paceline.store.events.resumed_runs import rewind
from paceline.store.events.summary import summarise
from tests.run.test_peers import TOKEN, talk
from tests.support.models import HANGS_S


def test_a_resumed_run_continues_from_the_traffic_at_its_checkpoint(tmp_path):
    path = tmp_path / "events" / "server-0.jsonl"
    path.parent.mkdir()
    log = EventLog(path)
    log.write("machine_traffic", nbytes=1000)
    log.write("cut", cut=0)
    log.write("machine_traffic", nbytes=1500)
    log.close()
    rewind(tmp_path, 0, 0.0)

    listener, address = transport.bind("tcp:127.0.0.1:0")
    log = EventLog(path)
    server = Server(0, job(machines=2, lease_s=4.0), listener, TOKEN, log, lambda: None, tmp_path)
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    talk(address, [m.MachineHello("a", "host", ""), m.MachineTraffic(20)], lambda _: has_reported(log, path))
    server._loop.stop()
    thread.join(HANGS_S)
    log.close()
    assert summarise(tmp_path).machine_bytes == 1020


def has_reported(log, path):
    log.flush()
    return last(path, ev.MachineTraffic).nbytes != 1000
