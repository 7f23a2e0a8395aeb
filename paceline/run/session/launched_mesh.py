"""Connect a process that the local launcher has started to the other ranks of its worker."""

import contextlib
from collections.abc import Callable, Iterator

from paceline.errors import PacelineError
from paceline.launching.processes.spec import ProcessSpec
from paceline.links import transport
from paceline.machines.joining.group import MachineGroup
from paceline.split.mesh import RankMesh
from paceline.split.ranks.group import RankGroup
from paceline.store.events.event_log import EventLog


@contextlib.contextmanager
def launched_mesh(
    spec: ProcessSpec, log: EventLog, on_failure: Callable[[PacelineError], object]
) -> Iterator[RankMesh | None]:
    """Yield the mesh of a process that the local launcher has started, or None if its worker has a single rank."""
    if not spec.leader:
        yield None
        return
    job = spec.to_job()
    group: RankGroup | MachineGroup
    try:
        if job.machines > 1:
            group = MachineGroup(job, spec.addresses[0], spec.token, key=spec.leader, rank=spec.rank)
            group.gather(job.start_s)
        else:
            group = RankGroup(job, spec.index, spec.rank, spec.index * job.parallel.ranks + spec.rank)
            if spec.rank:
                group.follow(spec.leader, spec.token, retry_s=job.start_s)
            else:
                group.lead(transport.bind(spec.leader)[0], spec.token)
    except PacelineError as error:
        log.write_error(error)
        raise
    group.failure.subscribe(on_failure)
    with contextlib.closing(group):
        yield group.mesh
