"""A server's lifecycle, in its own process or in a thread of a worker."""

import contextlib
import functools
import os
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from paceline.client.interrupts import Interrupts
from paceline.errors import PacelineError
from paceline.launching.processes.setup import warm_up_optimizers
from paceline.launching.processes.spec import ProcessSpec, needs_torch_at_start
from paceline.launching.script.loading import load
from paceline.links import transport
from paceline.links.emulation import namespaces
from paceline.run.server.server import Server
from paceline.run.server.shard_host import import_shard_driver
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events.event_log import EventLog


def run_server(
    spec: ProcessSpec,
    listener: socket.socket,
    log: EventLog,
    interrupts: Interrupts | None = None,
    on_training: Callable[[bool], object] = lambda _: None,
) -> None:
    """Serve until the run ends, and raise its error if it failed. `on_training` hears whether any worker trains."""
    job = spec.to_job()
    if needs_torch_at_start(job):
        import_shard_driver()
        warm_up_optimizers()
    log.write("start", index=spec.index, pid=os.getpid())
    folder = Path(spec.folder)
    load_script = functools.partial(load, spec.script)
    checkpoint = checkpoint_folder.load(Path(spec.checkpoint)) if spec.checkpoint else None
    server = Server(
        spec.index, job, listener, spec.token, log, load_script, folder, spec.admission, spec.addresses, checkpoint
    )
    server.report_training_to(on_training)
    if spec.host:
        server.load_log.interface = namespaces.TrafficCounter()
    if interrupts is not None:
        interrupts.on_first = server.interrupt
        interrupts.on_suspend = server.suspend
        interrupts.request_checkpoint = server.request_checkpoint
        if interrupts.was_received:
            interrupts.on_first()
    try:
        server.run(spec.addresses[0], spec.token)
    except Exception as error:
        if not (server.aborted and isinstance(error, PacelineError)):
            log.write_error(error)
        raise


@contextlib.contextmanager
def colocated_server(spec: ProcessSpec, on_training: Callable[[bool], object]) -> Iterator[None]:
    """Run the worker's colocated server, if any, in a thread. The worker's error takes priority over the server's."""
    if spec.listen_fd < 0:
        yield
        return

    log = EventLog(Path(spec.folder) / "events" / f"server-{spec.index}.jsonl")
    errors: list[Exception] = []

    def body() -> None:
        try:
            run_server(spec, transport.listener(spec.listen_fd, spec.identity), log, on_training=on_training)
        except Exception as error:
            errors.append(error)
        finally:
            log.close()

    thread = threading.Thread(target=body, name=f"paceline-server-{spec.index}", daemon=True)
    thread.start()
    try:
        yield
    except BaseException:
        thread.join(timeout=2 * spec.to_job().lease_s)
        raise
    thread.join()  # others may still train
    if errors:
        raise errors[0]
