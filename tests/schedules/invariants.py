"""What must hold in every schedule: checkpoints resume exactly, exit codes have a cause, and no work is lost."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from itertools import chain
from typing import TYPE_CHECKING

from paceline.errors import MachinesChanged, PacelineError, Suspended, TooFewMachines
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.supervision import MAX_RESTARTS
from paceline.protocol.manifest import DataPosition, Manifest
from tests.schedules.folder import Example, ModelSlice, Weights, WorkerState
from tests.schedules.scenario import FULL_DISKS, JOINED_SIGNALS, LOSSES, MACHINE_CHANGES

if TYPE_CHECKING:
    from tests.schedules.machines import Machine
    from tests.schedules.worker import Worker
    from tests.schedules.world import World

SIGTERMS = {"sigterm", "sigterm to a child", "sigterm to all"}
STOPS = {"ctrl-c", "stop", "ctrl-c to a joined worker"}
DEPARTURES = {*LOSSES, *JOINED_SIGNALS, "raise", "return early"}

CAUSES = {
    1: {"raise", "kill a worker", "kill a server"},
    3: DEPARTURES,
    4: DEPARTURES,
    5: DEPARTURES,
    8: set(FULL_DISKS),
    75: {*SIGTERMS, "sigterm to a joined worker"},
    130: {"ctrl-c", "stop"},
    143: {*SIGTERMS, "sigterm to a joined worker"},
}
"""The faults that can explain each exit code but 0."""


class Invariants:
    """`saved_weights` has what the run's weights were at each checkpoint's version."""

    def __init__(self, world: World) -> None:
        self.world, self.scenario, self.folder, self.job = world, world.scenario, world.folder, world.scenario.job
        self.saved_weights: dict[int, Weights] = {}
        self.updates_before_fault = 0
        self._announced = -1
        self._newest_saved = -1
        """The newest checkpoint that no later training has replaced."""

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def check_checkpoint(self, manifest: Manifest) -> None:
        """The weights, the data position and the workers' states belong to one moment."""
        primary, (version,) = self.world.launcher.primary, manifest.versions
        weights = self.saved_weights[manifest.number] = primary.weights(version)
        states = self.folder.contents(manifest, WorkerState)
        assert states or manifest.progress, "a checkpoint has neither a worker's state nor a progress report"
        is_last_resort = self.job.sends_reports or {"hang", *LOSSES} & set(self.world.struck)
        assert states or is_last_resort, "a checkpoint lacks the state of workers that were all healthy"
        self.world.reach("saved" if states else "saved by the servers alone")
        self._newest_saved = manifest.number
        self.check_model(manifest)
        self._check_examples("a checkpoint", chain(*weights, self._remaining(manifest.data)), states)
        for state in states if self.job.when.in_step else ():
            script = state.author[0]
            assert state.epoch == manifest.data.epoch, "a worker's state is of another epoch than the data position"
            assert primary.steps.get((script, state.steps - 1), 0) <= version, "a worker's state is ahead"
            assert primary.steps.get((script, state.steps), version + 1) > version, "a worker's state is behind"

    def check_model(self, manifest: Manifest) -> None:
        for part in self.folder.contents(manifest, ModelSlice):
            assert part.weights == self.saved_weights[manifest.number], "a file has the weights of another update"

    def check_source(self, worker: Worker, group: m.Group) -> None:
        """The replica that a resumed run's first group starts from has loaded the checkpoint."""
        if worker.primary.resumed is not None and (group.generation, group.source) == (0, worker.script.rank):
            assert worker.has_checkpoint, "a resumed run starts from initial weights"

    def check_discard(self, warning: str) -> None:
        assert not warning or self.world.seen["fault"] or self.world.struck, f"without any fault, {warning}"

    def check_answer(self, outcome: str) -> None:
        """A checkpoint that the launcher has asked for, and is told of, is in the folder and on the mirror."""
        if self.on_announced(outcome):
            assert self.folder.newest.number >= self._announced, "a checkpoint is announced before it is saved"
            self._check_mirror(self._announced)
            self.world.reach("saved on request")

    def on_announced(self, outcome: str) -> bool:
        """Note what a user is told of a requested checkpoint. Return whether it was saved."""
        if saved := re.fullmatch(r"checkpoint (\d+) was saved", outcome):
            self._announced = int(saved[1])
        return bool(saved)

    def _remaining(self, data: DataPosition) -> list[Example]:
        """List the examples that a run would train on from this position."""
        spans = chain(data.pool, *data.own.values()) if data.is_open else ()
        return [(data.epoch, position) for span in spans for position in range(*span)] + self._from(data.epoch + 1)

    def _from(self, epoch: int) -> list[Example]:
        return [(each, at) for each in range(epoch, self.scenario.epochs) for at in range(self.scenario.examples)]

    def _check_examples(self, what: str, examples: Iterable[Example], states: Iterable[WorkerState] = ()) -> None:
        """Each example counts once. A gradient that was carried past its epoch is lost only with its worker."""
        counts, authors = Counter(examples), {state.author for state in states}
        gone = {example for example, carrier in self.world.carriers.items() if carrier not in authors}
        assert max(counts.values(), default=1) == 1, f"{what} repeats an example: {counts.most_common(1)}"
        assert not (lost := set(self._from(0)) - counts.keys() - gone), f"{what} loses examples: {sorted(lost)}"

    # Machines ---------------------------------------------------------------------------------------------------------

    def note_newest(self) -> None:
        """Accept the folder's newest checkpoint as the one to keep, after an update and when a command has ended."""
        self._newest_saved = -1 if self.folder.newest is None else self.folder.newest.number

    def check_stages(self, resumed: Manifest | None, group: list[Machine]) -> None:
        """Each stage file of the resumed checkpoint is in the run folder, or on its reader's disk."""
        for rank, part in self.folder.missing_stages(resumed).items() if resumed is not None else ():
            reader = group[rank % len(group)]
            stage = reader.host.disk.get((resumed.number, part.file))
            assert hash(stage) == part.crc32 or not reader.is_alive, "a group lacks a stage of its checkpoint"

    def check_restart(self, error: PacelineError) -> None:
        """A range of machines repeats no step that its leader could save, and loses no checkpoint while it waits."""
        primary, struck, newest = self.world.launcher.primary, set(self.world.struck), self.folder.newest
        if not self.job.has_elastic_machines or not struck <= {*MACHINE_CHANGES}:
            return
        if isinstance(error, TooFewMachines):
            self.world.reach("too few")
            assert (newest.number if newest else -1) >= self._newest_saved, "a checkpoint is lost while the run waits"
            for rank, part in self.folder.missing_stages(newest).items() if newest else ():
                hosts = self.world.fleet.hosts
                is_held = any(hash(host.disk.get((newest.number, part.file))) == part.crc32 for host in hosts)
                assert is_held or any(host.has_lost_disk for host in hosts), f"stage {rank} is lost while waiting"
        if not primary.steps:
            return
        repeated = len(primary.updates) - (newest.versions[0] if newest else 0)
        hit = [seat.machine.was_hit for seat in primary.group]
        if isinstance(error, MachinesChanged) and not any(hit):
            self.world.reach("taken in")
            assert not repeated, f"an arrival repeats updates: {repeated}"
        is_preempted = any(seat.machine.is_preempted for seat in primary.group)
        if self.scenario.saves_alone and not (hit[0] or is_preempted or self.scenario.carries):
            assert not repeated, f"a leader that could save alone repeats finished updates: {repeated}"

    def _check_not_given_up(self, struck: set[str]) -> None:
        """Machines that come and go end a run only if it has lost several, and too few were never hit."""
        fleet = self.world.fleet
        if self.job.has_elastic_machines and struck <= {*MACHINE_CHANGES}:
            spared = [host for host in fleet.hosts if not (host.is_away or host.was_hit)]
            assert len(spared) < fleet.needed, f"the run gives up although enough machines remain: {spared}"
            assert len(self.world.struck) > MAX_RESTARTS, f"the run gives up early: {self.world.launcher.error}"

    # Exits ------------------------------------------------------------------------------------------------------------

    def check_exit(self) -> None:
        launcher, struck = self.world.launcher, set(self.world.struck)
        if not any(self.job.saves) and struck & {"sigterm to a child", "sigterm to all"}:
            struck.add("kill a worker")
        if launcher.code == 0:
            self._check_finished(struck)
        elif isinstance(launcher.error, TooFewMachines):
            assert struck & {*FULL_DISKS}, "the run ends instead of waiting for another machine"
        else:
            self._check_not_given_up(struck)
            assert struck & CAUSES[launcher.code], f"nothing explains exit code {launcher.code}: {launcher.error}"
        if launcher.code == Suspended.exit_code or any(each.code == Suspended.exit_code for each in self.world.joined):
            assert self.folder.newest is not None, "a process exits with 75, but there is no checkpoint"
        if isinstance(launcher.primary.error, Suspended):
            self._check_suspended()
        if self.updates_before_fault and struck:
            self._check_signal(struck)
        self._check_resumable(struck)
        self.note_newest()

    def _check_resumable(self, struck: set[str]) -> None:
        """The checkpoint of a Ctrl-C outlasts the run that it ends, even if it is still pending."""
        announced, self._announced = self._announced, -1
        is_unfinished = set(self._from(0)) - set(chain(*self.world.launcher.primary.updates))
        if announced >= 0 and is_unfinished and struck <= {*STOPS, "stall an upload"}:
            kept = self.folder.newest.number if self.folder.newest else -1
            assert kept >= announced, "a stopped run has lost its checkpoint"

    def _check_finished(self, struck: set[str]) -> None:
        primary = self.world.launcher.primary
        is_cut_short = struck & {"return early", "ctrl-c to a joined worker"}
        if primary.steps or not is_cut_short:
            assert self.folder.final_weights == tuple(primary.updates), "a finished run lacks its last weights"
        if not is_cut_short:
            self._check_examples("a finished run", chain(*primary.updates))
        if not struck:
            newest = {each.script.rank: each for each in self.world.joined}  # The summary has one row for each rank.
            late = [each for each in newest.values() if each.is_alive and each.script.is_prepared]
            assert not late, f"the summary is written before the last events of a worker: {late}"

    def _check_suspended(self) -> None:
        final = self.folder.newest
        is_stalled = {"stall an upload", "freeze a worker"} & set(self.world.struck)
        owing = [self.world.launcher.primary.group[rank] for rank in self.folder.missing_stages(final)]
        is_stalled = is_stalled or any(seat.machine.was_hit for seat in owing)  # Its upload has stalled too.
        assert final.number in self.folder.committed or is_stalled, "the final checkpoint is still pending"
        discarded = len(self.world.launcher.primary.updates) - final.versions[0]
        assert discarded <= self.job.workers, f"training went on during the final checkpoint: {discarded} updates"
        assert f"at update {final.versions[0]}," in self.world.launcher.primary.error.what, "it names another update"
        self._check_mirror(final.number)

    def _check_mirror(self, number: int) -> None:
        if set(self.world.struck) <= {"sigterm", "sigterm to a child", "ctrl-c", "stop"} and self.updates_before_fault:
            for mirror in self.world.mirrors[-1:]:
                assert mirror.has >= number or mirror.host.script.has_ended, "a mirror lacks the final checkpoint"
                self.world.reach("mirrored")

    def _check_signal(self, struck: set[str]) -> None:
        """A signal during training keeps the work, unless another fault interferes."""
        launcher, saves = self.world.launcher, any(self.job.saves)
        has_shards = self.job.via == "servers" and not self.job.is_pooled
        if saves and struck <= SIGTERMS:
            assert launcher.code == 0 or isinstance(launcher.primary.error, Suspended), "SIGTERM has saved nothing"
        elif saves and has_shards and struck <= {"hang", "sigterm"}:
            assert launcher.code in (0, Suspended.exit_code), "a hung worker has kept the servers from saving"
        elif struck == {"stop"} or self.world.struck in (["ctrl-c"], ["sigterm"]):
            assert self.folder.final_weights == tuple(launcher.primary.updates), "a stopped run lacks its last weights"
