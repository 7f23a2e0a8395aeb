"""Server 0's decisions about machines: greet them, form and end their groups, and say farewell.

The pool decides who belongs together. The hub adds what depends on the run: the order of the stages, and whether the
end of a group is a restart. `run/server/machine_hub.py` drives it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from paceline.errors import PacelineError
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, notice
from paceline.protocol.completion import events
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.manifest import stage_file
from paceline.protocol.membership.elastic import Handover
from paceline.protocol.membership.machines import Dissolve, Form, MachinePool, PoolMember, StandIn, in_device_order
from paceline.protocol.status import Status

RESTART = "RestartRequired"
"""The error that makes a machine run its script again."""

SEE_OUTCOME = "see its outcome on the serving machine"
SEE_OUTPUT = "see that machine's output"
STAGE_ABSENT = "the newest checkpoint is partly on the disk of a machine that has not joined"


@dataclass(frozen=True)
class Tell[M: PoolMember]:
    """Send `message` to a machine, if it is connected."""

    machine: M
    message: m.Message


@dataclass(frozen=True)
class Connect[M: PoolMember]:
    """Start a new group's streams, and send its rosters. With `has_tunnel`, connect its leader to the coordinator."""

    group: list[M]
    has_tunnel: bool


@dataclass(frozen=True)
class CloseTunnel[M: PoolMember]:
    """End this leader's connection to the coordinator. Call `on_worker_gone` once that has read the rest."""

    leader: M


@dataclass(frozen=True)
class HangUp[M: PoolMember]:
    """Close a silent machine's link, and call `on_closed`."""

    machine: M


@dataclass(frozen=True)
class Remember:
    """Store this for the server 0 that follows a restart, and set `Hub.can_remember` to whether that has worked."""

    handover: Handover


type HubAction[M: PoolMember] = Tell[M] | Connect[M] | CloseTunnel[M] | HangUp[M] | Remember | Action
"""The coordinator's own actions go to its driver."""


class Hub[M: PoolMember]:
    """Each method returns the actions to carry out, in order. Call `decide` and `check_silence` on timers.

    Args:
        session: A random id of this server process, which makes the names of its groups unique.
        uses_tunnel: Whether joined machines form the run's only worker, and alone hold its weights.

    Attributes:
        farewell: The answer to every new machine once the run has ended.
        can_remember: Whether the last `Remember` has succeeded.
    """

    def __init__(
        self, pool: MachinePool[M], coordinator: Coordinator, session: str, lease_s: float, uses_tunnel: bool
    ) -> None:
        self.pool = pool
        self.farewell: m.Message | None = None
        self.can_remember = True
        self._coordinator = coordinator
        self._run = coordinator.run
        self._session = session
        self._lease_s = lease_s
        self._uses_tunnel = uses_tunnel
        self._groups_formed = 0
        self._leader: M | None = None
        """The machine that has the tunnel to the coordinator."""
        self._checked_s: float | None = None

    @property
    def _has_ended(self) -> bool:
        return self._run.phase == "ended"

    def statuses(self, run: Status) -> dict[M, Status]:
        """Return what each joined machine should show while the run has this status."""
        present = [each for each in self.pool.members.values() if each.is_joined and each.is_connected]
        return {} if self.farewell is not None else {each: self.pool.status_of(each, run) for each in present}

    # Events -----------------------------------------------------------------------------------------------------------

    def refusal(self, hello: m.MachineHello) -> m.Message | None:
        """Return the answer that turns a machine away, or None if it may arrive or reconnect."""
        if hello.machine in self.pool.members:
            return None
        if self.farewell is None and hello.group and hello.rank < 0:
            return m.Abort(RESTART, "this machine has lost its place while it was disconnected", "")
        return self.farewell

    def on_arrived(self, machine: M, now_s: float) -> list[HubAction[M]]:
        self.pool.add(machine)
        arrival = LogEvent("machine", {"host": machine.hello.name, "device": machine.hello.device_name})
        return [arrival, *self.decide(now_s)]

    def on_reconnected(self, machine: M, now_s: float) -> list[HubAction[M]]:
        self.pool.reconnect(machine, now_s)
        return [notice(f"machine {machine.rank} has reconnected")] if machine.group else []

    def on_leaving(self, machine: M) -> None:
        """Record that a machine has announced its exit."""
        machine.has_left = True

    def on_idle(self, leader: M, ranks: Collection[int]) -> None:
        """Record that a worker trains on without the machines of these ranks."""
        for each in leader.group[1:]:
            if each.rank in ranks:
                each.is_idle = each.has_left = True

    def on_closed(self, machine: M, now_s: float) -> list[HubAction[M]]:
        out: list[HubAction[M]] = [CloseTunnel(machine)] if machine.has_left and machine is self._leader else []
        self.pool.disconnect(machine, now_s, self._holds_model(machine.group))
        return out + self.decide(now_s)

    def on_worker_gone(self, now_s: float) -> list[HubAction[M]]:
        """Start again if the run's only worker has left early, because no other process has its weights."""
        leader = self._leader
        if leader is None or leader.hello.machine not in self.pool.members or self.farewell is not None:
            return []
        return self._dissolve(Dissolve(leader.group, "the machines have left"), now_s)

    def check_silence(self, heard_s: Mapping[M, float], now_s: float) -> list[HubAction[M]]:
        """Hang up on machines that were last heard over a lease ago. After a suspend, they get one more period."""
        was_awake = self._checked_s is None or now_s - self._checked_s < self._lease_s / 2
        self._checked_s = now_s
        if not was_awake or self.farewell is not None:
            return []
        silent = [each for each, at_s in heard_s.items() if now_s - at_s > self._lease_s]
        for each in silent:
            each.is_silent = True
        return [HangUp(each) for each in silent]

    def stop(self, error: PacelineError | None, now_s: float) -> list[HubAction[M]]:
        """Tell all machines that the run has ended. They keep their stage files unless its training is complete."""
        keeps_stages = error is not None or self._run.is_cut_short
        self.farewell = m.Abort("NoPlace", "the run has ended", SEE_OUTCOME)
        if error is not None:
            self.farewell = m.Abort(type(error).__name__, error.what, error.fix)
        out: list[HubAction[M]] = []
        for machine in self.pool.members.values():
            if error is not None:
                out.append(Tell(machine, self.farewell))
            elif not (machine.group or machine.is_idle):
                unused = m.Abort("NoPlace", "the run has finished without needing this machine", SEE_OUTCOME)
                out.append(Tell(machine, unused))
            else:
                if machine.is_idle:
                    out.append(Tell(machine, m.RunStatus("done", f"the run has ended; {SEE_OUTCOME}")))
                out.append(Tell(machine, m.Shutdown(keeps_stages)))
        return [*out, *self._coordinator.checkpoint_event(events.MachinesDismissed(keeps_stages), now_s)]

    def decide(self, now_s: float) -> list[HubAction[M]]:
        """Carry out the pool's decisions."""
        out: list[HubAction[M]] = []
        while not self._has_ended and (decision := self.pool.decide(now_s)):
            match decision:
                case Form(machines) if machines[0].is_joined:
                    out += self._form_joined(machines, now_s)
                case Form(machines):
                    out += self._form(machines, now_s)
                case Dissolve(_, why, successors):
                    if self.pool.survives_loss:  # They are no longer spare.
                        out += [Tell(each, m.RunStatus("restarting", why)) for each in successors]
                    out += self._dissolve(decision, now_s)
                case StandIn(machine):
                    out += [Tell(machine, m.StandBy()), notice("a machine has joined in place of an idle one")]
        return out

    # Forming groups ---------------------------------------------------------------------------------------------------

    def _holdings(self, machines: list[M]) -> events.Holdings:
        holdings = [each.hello.stages for each in machines]
        if machines[0].hello.is_writer:  # It leads, whichever stage it had before, and reads the run's own folder.
            holdings = [(), *(tuple(stage for stage in each if stage[1] != stage_file(0)) for each in holdings[1:])]
        return holdings

    def _form_joined(self, machines: list[M], now_s: float) -> list[HubAction[M]]:
        """Give each machine the rank whose stage file it has, if any."""
        if (order := self._coordinator.order_machines(self._holdings(machines))) is None:
            return self._abandon_checkpoint(machines, now_s)
        return self._form(in_device_order([machines[index] for index in order]), now_s)

    def _abandon_checkpoint(self, machines: list[M], now_s: float) -> list[HubAction[M]]:
        """Restart from an earlier checkpoint, because these machines lack a part of the resumed one."""
        out = self._coordinator.checkpoint_event(events.DisksLost(self._holdings(machines)), now_s)
        return [*out, *self._abort("ServerLost", STAGE_ABSENT, "join from that machine's earlier folder")]

    def _form(self, group: list[M], now_s: float) -> list[HubAction[M]]:
        self.pool.form(group)
        self._groups_formed += 1
        key = f"{self._session}-{self._groups_formed}"
        hosts = tuple(each.hello.host for each in group)
        addresses = tuple(each.hello.address for each in group)
        for rank, machine in enumerate(group):
            machine.roster = m.Roster(key, rank, hosts, addresses, self._local_rank(machine), machine.siblings)
        if not (self._uses_tunnel and group[0].is_joined):
            return [Connect(group, has_tunnel=False)]
        self._leader = group[0]
        names = ", ".join(f"{each.hello.name} is machine {rank}" for rank, each in enumerate(group))
        has_names = len({each.hello.name for each in group}) > 1
        count = f"all {len(group)} machines have joined"
        if len(group) < self.pool.size:
            count = f"training starts on {len(group)} of up to {self.pool.size} machines"
        formed = self._coordinator.checkpoint_event(events.MachinesFormed(len(group)), now_s)
        return [notice(count + f": {names}" * has_names), Connect(group, has_tunnel=True), *formed]

    def _local_rank(self, machine: M) -> int:
        """Return the index of a machine's own device, or else the lowest that is free on its host."""
        if machine.hello.device:
            return machine.device_index
        neighbours = [each for each in self.pool.members.values() if each.hello.host == machine.hello.host]
        taken = {each.roster.local_rank for each in neighbours if each.roster is not None}
        taken |= {each.device_index for each in neighbours if each.hello.device}
        return min(set(range(len(taken) + 1)) - taken)

    # Ending groups ----------------------------------------------------------------------------------------------------

    def _holds_model(self, group: list[M]) -> bool:
        """Return whether these machines are the run's only worker, and have begun to train."""
        return bool(group) and group[0] is self._leader and self._run.phase != "gathering"

    def _dissolve(self, decision: Dissolve[M], now_s: float) -> list[HubAction[M]]:
        """End a group. If it was the only worker and has trained, the whole run restarts from a checkpoint."""
        group = decision.group
        why = decision.why
        if group[0] is self._leader and (preempted := next(iter(self._run.sigterm_on.values()), "")):
            why = f"{preempted} left after SIGTERM or SIGHUP"  # Its replacement may join before the leader has left.
        return self._restart(group, why, now_s) if self._holds_model(group) else self._disband(group, why, now_s)

    def _restart(self, group: list[M], why: str, now_s: float) -> list[HubAction[M]]:
        if not self.pool.survives_loss:
            fix = 'set save_every, as in "60s", and leave on_failure at "auto", so that the run can continue'
            return [*self._abort("WorkerLost", f"{why}, and no other process has its weights", fix)]
        out: list[HubAction[M]] = []
        if arrivals := [each.hello.stages for each in self.pool.waiting if not each.is_spare]:
            survivors = [each.rank for each in group if each.is_connected]
            out += self._coordinator.checkpoint_event(events.DisksLost(arrivals, survivors), now_s)
        return [*out, *self._abort("ServerLost", why, SEE_OUTPUT)]

    def _disband(self, group: list[M], why: str, now_s: float) -> list[HubAction[M]]:
        """Send a group's machines away, while the run goes on."""
        out: list[HubAction[M]] = []
        for machine in group:
            out.append(Tell(machine, m.Abort(RESTART if machine.is_joined else "WorkerLost", why, SEE_OUTPUT)))
            machine.roster = None
        self.pool.remove(group)
        if group[0] is self._leader:
            self._leader = None
            out.append(CloseTunnel(group[0]))
        return out

    def _abort(self, error: str, what: str, fix: str) -> list[Action]:
        return [] if self._has_ended else self._run.abort(error, what, fix)
