"""Join a served run as one of the `machines` that form a worker."""

import logging
from pathlib import Path

import msgspec

from paceline import job as jobs
from paceline.client.join_handshake import holding_slot
from paceline.client.reconnection import RestartRequired
from paceline.client.run_files import RunFolder, StageFolder
from paceline.errors import PacelineError
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.machine_options import MachineOptions
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.processes.setup import configure_process
from paceline.launching.processes.spec import follower_log
from paceline.machines.joining.group import MachineGroup
from paceline.machines.joining.stage_store import StageStore, stored_stages
from paceline.monitor.live.joined_status import joined_status
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Role
from paceline.run.launcher.device_processes import DeviceProcess
from paceline.run.launcher.joined_ranks import share_spec
from paceline.run.launcher.joined_worker import JoinedRank, Slot, acquire_slot, has_run_folder
from paceline.run.session.lifecycle_driver import LifecycleDriver
from paceline.train.device import count_devices
from paceline.utils import signals

logger = logging.getLogger(__name__)


def join_machine(
    invited: str, welcome: m.Welcome, options: MachineOptions, process: DeviceProcess | None
) -> JoinedRank:
    """Wait for the other machines, and return this one's part in their worker.

    Raises:
        RestartRequired: The run is restarting. Repeat the handshake that returned `welcome`.
        PacelineError: The run is unreachable, full or over.
    """
    run = Invitation.read(invited)
    job = jobs.job(**welcome.job)
    joined_status.is_pooled = job.is_pooled
    own_folder = options.stages / welcome.run
    configure_process(job.threads)
    device, sockets = (process.device, process.folder) if process else (None, "")
    stages = stored_stages(own_folder)
    is_writer = options.is_writer
    group = MachineGroup(job, run.address, run.token, stages, device=device, socket_folder=sockets, is_writer=is_writer)
    lifecycle = LifecycleDriver(Role.MACHINE, any(job.saves))
    lifecycle.attach_group(group)
    try:
        group.gather()
        if group.mesh.is_leader:
            lifecycle.decisions.role = Role.LEADING_MACHINE
        group.mesh.memory_bytes = options.memory_bytes
        slot = _lead(group, invited, job, is_writer) if group.mesh.is_leader else _follow(group, run.token)
    except BaseException as error:
        is_known = isinstance(error, PacelineError)
        group.failure.report(error if is_known else RestartRequired(f"a machine has left: {error!r}"))  # type: ignore[arg-type]
        group.close()
        lifecycle.close()
        if is_known and group.failure.error is not error:
            raise group.failure.error or error from None
        raise
    is_local = has_run_folder(welcome)
    slot.folder.stages = StageFolder(Path(welcome.folder, "cuts")) if is_local else StageStore(own_folder, group)
    if process is not None:
        process.show_output(all(group.mesh.rank < rank for rank in group.links.siblings))
    elif options.devices is None and job.max_workers == 1:
        _mention_unused_devices(group)
    if 0 in group.links.siblings:  # The leader gets the same Ctrl-C.
        signals.ignore(signals.SIGINT, in_children=False)
    elif not group.mesh.is_leader:
        lifecycle.listen(signals.SIGINT)
    if any(job.saves) and signals.is_main_thread():
        use_exit_codes()
        lifecycle.listen(signals.SIGTERM)
    return JoinedRank(slot, group, lifecycle)


def _mention_unused_devices(group: MachineGroup) -> None:
    roster = group.links.roster
    visible = count_devices()
    assert roster is not None
    if not roster.local_rank and (used := roster.hosts.count(roster.hosts[roster.rank])) < visible:
        fix = f"serve with --machines {len(roster.hosts) + visible - used}, and join once with --devices all"
        logger.info("the run uses %d of this host's %d GPUs. To use all, %s", used, visible, fix)


def _lead(group: MachineGroup, invited: str, job: jobs.Job, is_writer: bool) -> Slot:
    tunnel = group.open_tunnel() if job.backend.uses_tunnel else None
    slot = acquire_slot(invited, 0 if is_writer else -1, tunnel, leads_machines=True)
    assert slot.link is not None
    with slot.released_on_error(), holding_slot(slot.link, m.Heartbeat(), job.lease_s / 4):
        own_job = jobs.for_group(slot.spec.to_job(), group.mesh.size)
        spec = msgspec.structs.replace(slot.spec, job=jobs.to_table(own_job))
        return slot._replace(spec=share_spec(group, spec, spec.token, None))


def _follow(group: MachineGroup, token: bytes) -> Slot:
    spec = share_spec(group, None, token, None)
    return Slot(spec, None, RunFolder(Path(spec.folder)), follower_log(spec))
