"""Make up for the batches that a worker has missed while its connection to the run's coordinator was lost.

The coordinator's dispatcher gives an absent worker's batches to the others. That worker's learning rate schedulers
then lag behind theirs, and the others may even have begun a later epoch.

The prepared loader calls `catch_up` before it sends a *progress report*, its position and small state, to the
coordinator. `RunEntry` calls it before an epoch, and then `pop_has_reconnected`, to deal with missed epochs.
"""

from paceline.client.connection import Client
from paceline.model.serialization import state_dicts
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.resume.progress_reports import POSITION
from paceline.train.resume.worker_state import WorkerState
from paceline.train.scheduler_pace import pace


class Reconnects:
    """Notices that this process has reconnected, and advances its schedulers to those of the furthest worker.

    The global `pace` steps the per-batch schedulers, and counts this worker's batches of the epoch.
    """

    def __init__(self, client: Client, state: WorkerState, source: BatchSource) -> None:
        self._client = client
        self._state = state
        self._source = source
        self._incarnation = client.protocol.incarnation
        """The last value seen of a counter that increases whenever this process reconnects."""
        self._has_reconnected = False

    def catch_up(self, epoch: int) -> None:
        """Make up for the batches that others took over, if this process has reconnected since the last call."""
        if self._incarnation == self._client.protocol.incarnation:
            return
        self._incarnation = self._client.protocol.incarnation
        # Other sources have a fixed share of the data, which nobody takes over.
        if self._state.sends_reports and isinstance(self._source, DispatchedSource):
            self._has_reconnected = True
            self._advance_schedulers_to_peers(epoch)

    def pop_has_reconnected(self) -> bool:
        """Return whether `catch_up` has handled a reconnect since the last call of this method."""
        has_reconnected = self._has_reconnected
        self._has_reconnected = False
        return has_reconnected

    def _advance_schedulers_to_peers(self, epoch: int) -> None:
        """Make the missed scheduler steps of `epoch`: 3 of them, if a peer has had 10 batches and this worker 7."""
        report = self._state.reports.wait_for_fresh().report
        are_schedulers_paced = bool(pace.share)
        if report is None or report.epoch != epoch or not are_schedulers_paced:
            return
        # These are the peer's `pace.batches` and `pace.position`. The second says how far the schedule has come, and
        # equals the first unless the number of workers has changed.
        peer_batches, peer_schedule = state_dicts.from_bytes(report.components[POSITION])["paced"]
        missed = peer_batches - pace.batches
        if missed > 0:
            pace.skip_batches(missed, speed=(peer_schedule - pace.position) / missed)
