"""Take a run from one training phase to the next, when its workers call `prepare` again.

The workers pass two barriers. After the first, no update follows, and they load the phase's weights and optimizer
state. After the second, nobody needs the phase any more. The coordinator forgets it, and start-up begins again.
"""

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, SendTo, broadcast, notice
from paceline.protocol.backends.initial_weights import InitialWeights
from paceline.protocol.coordinator.startup import Startup
from paceline.protocol.coordinator.state import RunState

REPEATED = "a second training phase begins. A restart or resume repeats it, from the last checkpoint of the first phase"
STOPPED = "training was stopped, so the script's next training phase does not start"


class TrainingPhases:
    """Owns `RunState.ending` and `RunState.training_phase`."""

    def __init__(self, run: RunState, startup: Startup) -> None:
        self.run = run
        self.startup = startup

    def on_end(self, rank: int, message: m.EndPhase) -> list[Action]:
        """Take a worker out of training, like one that has finished. The others may still make steps."""
        run = self.run
        if run.training is None or run.phase != "running" or rank not in run.registered:
            return []
        run.ending[rank] = "loaded" if message.has_loaded else "waiting"
        run.checkpoints.is_paused = True
        out = run.training.retire(rank, "finished") + run.training.end_turn()
        return out + run.complete_gather() + self.advance()

    def advance(self) -> list[Action]:
        """Let the workers pass a barrier that all have reached. Call it whenever a worker or a checkpoint ends."""
        run = self.run
        checkpoints = self.run.checkpoints
        checkpoints.is_paused = bool(run.ending)
        if run.training is None or run.phase != "running" or not run.ending:
            return []
        if run.expected or run.missing.reasons or run.registered.keys() - run.ending.keys():
            return []
        if run.training.updates.stopping:
            ranks = sorted(run.ending)
            run.ending = {}
            return [notice(STOPPED), *broadcast(ranks, m.PhaseEnded(sum(run.versions), stop=True))]
        if waiting := sorted(rank for rank, status in run.ending.items() if status == "waiting"):
            run.ending.update(dict.fromkeys(waiting, "loading"))
            return broadcast(waiting, m.PhaseEnded(sum(run.versions)))
        if "loading" in run.ending.values() or checkpoints.saving is not None or checkpoints.is_committing:
            return []
        return self._begin_next()

    def _begin_next(self) -> list[Action]:
        run = self.run
        ranks = sorted(self.run.ending)
        versions = self.run.versions
        out: list[Action] = [SendTo(("server", index), m.ClearShard()) for index in range(run.servers)]
        for rank in sorted(run.standby):  # Their scripts have ended, and their weights are no longer the final ones.
            run.membership.seen_s.pop(("worker", rank), None)
            out.append(SendTo(("worker", rank), m.Goodbye(False, versions)))
            out.append(notice(f"worker {rank} returned before the next training phase; the others continue without it"))
        run.training_phase += 1
        run.phase = "gathering"
        run.training = None
        run.resumed = None
        run.initial = InitialWeights()
        run.expected = set(ranks)
        run.registered = {}
        run.standby = set()
        run.ending = {}
        run.checkpoints.begin_phase(run.training_phase)
        self.startup.begin_phase()
        out.append(LogEvent("training_stage", {"index": run.training_phase}))
        if run.training_phase == 1 and run.checkpoints.is_enabled:
            out.append(notice(REPEATED))
        return out + broadcast(ranks, m.PhaseEnded(sum(versions)))
