"""The hub of a range of `machines`, which restarts the run when it loses a machine or takes one in."""

from msgspec.structs import replace

from paceline.errors import MachinesChanged, PacelineError, ServerLost, TooFewMachines, WayTooLarge, WrongWay
from paceline.protocol.actions import Action, SetAsideCheckpoint, notice
from paceline.protocol.completion import events
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.regrouping import Change
from paceline.protocol.hub.hub import STAGE_ABSENT, Hub, HubAction, Remember
from paceline.protocol.membership.arrivals import Timing, gain
from paceline.protocol.membership.elastic import ElasticPool, count_of
from paceline.protocol.membership.machines import PoolMember

OTHER_WAY = WayTooLarge | WrongWay
"""After these errors, the same machines start again in another way."""


class ElasticHub[M: PoolMember](Hub[M]):
    """Asks the coordinator for the checkpoint before a change, and leaves a `Handover` for the next server 0.

    Attributes:
        timing: The driver sets its `left_s` while machines wait for a place.
    """

    pool: ElasticPool[M]

    def __init__(
        self, pool: ElasticPool[M], coordinator: Coordinator, session: str, lease_s: float, now_s: float
    ) -> None:
        super().__init__(pool, coordinator, session, lease_s, uses_tunnel=True)
        self.timing = Timing()
        self._handover = pool.handover
        self._regrouping = coordinator.regrouping
        self._remembered = replace(pool.handover)
        resumed = coordinator.run.resumed
        self._first_number = 0 if resumed is None else resumed.number + 1
        self._first_updates = 0 if resumed is None else sum(resumed.versions)
        self._scripts_began_s: float | None = now_s
        """When the scripts that start together with this server did so. It is None once one has arrived."""
        self._group: list[M] = []
        """The newest group."""
        self._is_loss_counted = False
        self._is_lack_shown = False
        pool.has_stages = lambda machines: coordinator.order_machines(self._holdings(machines)) is not None

    def on_arrived(self, machine: M, now_s: float) -> list[HubAction[M]]:
        began_with_server = machine.hello.is_writer or machine.process in (self._handover.expected or ())
        if began_with_server and self._scripts_began_s is not None:
            self.timing.script_s = now_s - self._scripts_began_s
            self._scripts_began_s = None
        return super().on_arrived(machine, now_s)

    def decide(self, now_s: float) -> list[HubAction[M]]:
        if self._has_ended:
            return []
        self._observe(now_s)
        out = super().decide(now_s)
        if self._has_ended:  # `stop` leaves the handover, which no earlier one may overwrite.
            return out
        if self._handover.must_grow and not self._is_lack_shown:
            self._is_lack_shown = True
            out.append(notice(f"the run waits until another machine joins, because {self._handover.lacking}"))
        if self.pool.groups:
            out += self._consider_arrivals(self.pool.groups[0], now_s)
        return out + self._remember()

    def stop(self, error: PacelineError | None, now_s: float) -> list[HubAction[M]]:
        self._observe(now_s)
        out: list[HubAction[M]] = []
        # A group's last report may be read after it was sent away.
        if self._group and (isinstance(error, OTHER_WAY) or (isinstance(error, ServerLost) and self._leader)):
            out += self._hand_over(self._group, error, now_s)
        return out + self._remember() + super().stop(error, now_s)

    def _observe(self, now_s: float) -> None:
        run = self._run
        if self.timing.first_update_s is None and sum(run.versions) > self._first_updates:
            self.timing.first_update_s = now_s
        self.timing.checkpoint_s = run.checkpoints.cost_s
        # A leader that writes the final weights may not need the others, and a later training phase cannot resume.
        if run.phase == "saving" or run.training_phase:
            self.pool.stop_shrinking(now_s)
        else:
            self.pool.can_shrink = True
        self.pool.is_stopping = self._regrouping.is_stopping
        if self._has_saved:
            self._handover.set_aside = ()

    @property
    def _has_saved(self) -> bool:
        """Whether this server has taken a checkpoint."""
        return self._coordinator.completion.pending.newest >= self._first_number

    def _remember(self) -> list[HubAction[M]]:
        if self._handover == self._remembered:
            return []
        self._remembered = replace(self._handover)
        return [Remember(self._remembered)]

    # Forming ----------------------------------------------------------------------------------------------------------

    def _form(self, group: list[M], now_s: float) -> list[HubAction[M]]:
        self._group = group
        self.timing.formed_s = now_s
        self._is_loss_counted = False
        return super()._form(group, now_s)

    def _abandon_checkpoint(self, machines: list[M], now_s: float) -> list[HubAction[M]]:
        assert self._run.resumed is not None
        self._handover.expected = tuple(each.process for each in machines)
        lost = events.DisksLost(self._holdings(machines), machines=len(machines), unusable=self._run.resumed.number)
        return [*self._set_aside(lost, now_s), *self._regrouping.restart(Change(STAGE_ABSENT))]

    def _set_aside(self, lost: events.DisksLost, now_s: float) -> list[Action]:
        out = self._coordinator.checkpoint_event(lost, now_s)
        numbers = {each.number for each in out if isinstance(each, SetAsideCheckpoint)}
        self._handover.set_aside = tuple(sorted({*self._handover.set_aside, *numbers}))
        return out

    # Arrivals ---------------------------------------------------------------------------------------------------------

    def _consider_arrivals(self, group: list[M], now_s: float) -> list[Action]:
        """Ask for the checkpoint after which the waiting machines are taken in, or withdraw that request."""
        regrouping = self._regrouping
        arrivals = self.pool.arrivals(group, now_s)
        if regrouping.is_adding:
            return [] if arrivals else regrouping.cancel_arrival()
        self.pool.objection = self._objection(group, arrivals, now_s)
        if self.pool.objection:
            return []
        names = ", ".join(dict.fromkeys(each.hello.name for each in arrivals))
        outcome = f"the run continues on {count_of(len(group) + len(arrivals))}"
        return regrouping.save_for_arrival(Change(f"{names} has joined", outcome))

    def _objection(self, group: list[M], arrivals: list[M], now_s: float) -> str:
        if len(group) == self.pool.size:
            return f"the run has all its {len(group)} machines"
        if not arrivals:
            return "its other devices have not arrived"
        if any(each.is_idle for each in group):
            return "the run is faster without some of the machines that it has"
        if any(each.has_left or not each.is_connected for each in group):
            return "one of the run's machines is absent"
        if obstacle := self._regrouping.obstacle():
            return obstacle
        share = gain([each.hello.flops for each in group], [each.hello.flops for each in arrivals])
        return self.timing.objection(share, self._handover.quick_losses, self._handover.trained_s, now_s)

    # Losses -----------------------------------------------------------------------------------------------------------

    def _count_loss(self, group: list[M], now_s: float) -> None:
        """Count a group's first loss. A machine that leaves after SIGTERM has not failed."""
        if self._is_loss_counted or not any(each.is_missing for each in group):
            return
        self._is_loss_counted = True
        is_quick = self.timing.is_brief(now_s) or not self._has_saved
        self._handover.quick_losses = self._handover.quick_losses + 1 if is_quick else 0

    def _survivors(self, group: list[M]) -> list[M]:
        return self.pool.survivors(group, self._run.preempted_machines)

    def _restart(self, group: list[M], why: str, now_s: float) -> list[HubAction[M]]:
        """Let the leader save what it can, and then restart."""
        pool = self.pool
        survivors = self._survivors(group)
        self._count_loss(group, now_s)
        successors = pool.successors(survivors)
        outcome = "the run waits for another machine"
        if pool.suffice(successors):
            outcome = f"the run continues on {count_of(len(successors))}"
            if len(survivors) < min(len(group), len(successors)):
                outcome += ", with a replacement"
        # If the run depends on a machine that has only just joined, that may be the one which keeps crashing.
        proven = [*survivors, *(each for each in pool.waiting if each.is_spare or each.is_idle)]
        has_shrunk = any(each.is_missing or each.rank in self._run.preempted_machines for each in group)
        # Without a handover, the next server would take a crashing machine back for ever.
        is_harmless = has_shrunk and pool.suffice(proven) and self.can_remember
        change = Change(why, outcome, is_failure=not is_harmless)
        missing = [each for each in group if each.is_missing and each not in pool.dropped]
        if not missing or not group[0].is_connected or group[0].has_left:
            return [*self._regrouping.restart(change)]
        pool.drop(missing)
        return [*self._regrouping.save_alone(change, now_s)]

    def _disband(self, group: list[M], why: str, now_s: float) -> list[HubAction[M]]:
        self._count_loss(group, now_s)
        self._handover.expected = tuple(each.process for each in self.pool.successors(self._survivors(group)))
        return super()._disband(group, why, now_s)

    def _hand_over(self, group: list[M], error: PacelineError, now_s: float) -> list[Action]:
        """Note whom the next group expects. Set aside the checkpoints that it cannot use, which saves a restart."""
        handover = self._handover
        survivors = self._survivors(group)
        handover.trained_s += self.timing.trained_s(now_s)
        is_growing = isinstance(error, MachinesChanged) and len(survivors) == len(group)
        successors = [*group, *self.pool.arrivals(group, now_s)] if is_growing else self.pool.successors(survivors)
        handover.expected = tuple(each.process for each in successors)
        if isinstance(error, TooFewMachines):
            handover.too_few = tuple(each.process for each in group)
            handover.lacking = error.what
            handover.must_grow = True
        if not isinstance(error, ServerLost) or not self.pool.suffice(successors):
            return []
        arrivals = [each.hello.stages for each in successors if not each.group]
        lost = events.DisksLost(arrivals, [each.rank for each in survivors], machines=len(successors))
        return self._set_aside(lost, now_s)
