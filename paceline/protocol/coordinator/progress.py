"""Keep each worker's latest progress report, from which restarted and late workers enter the run."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo
from paceline.protocol.membership.leases import is_rejoin

FROM_CHECKPOINT = -1
"""Stands in for the rank of the report in a resumed checkpoint."""


@dataclass(slots=True)
class Report:
    """A report, the contributions announced after it, and how many of their batches each optimizer has applied."""

    progress: m.Progress
    announced: set[Key] = field(default_factory=set)
    applied: Counter[int] = field(default_factory=Counter)

    def current(self) -> m.Progress:
        return replace(self.progress, behind=max(self.applied.values(), default=self.progress.behind))


@dataclass(slots=True)
class ProgressBoard:
    """An admitted worker is `entering` or `training`. A departed worker's report is kept until another arrives.

    `transfers` maps each newcomer that waits for large state to the worker that sends it. Admission waits for these
    transfers, because afterwards the sender might be blocked on the newcomer's gradient.

    A `held` rank has failed with its own data. Its replacement continues from that rank's report, not the furthest.
    `replaced` has the ranks that were ever held.
    """

    reports: dict[int, Report] = field(default_factory=dict)
    training: set[int] = field(default_factory=set)
    entering: set[int] = field(default_factory=set)
    transfers: dict[tuple[int, int], int] = field(default_factory=dict)
    held: set[int] = field(default_factory=set)
    replaced: set[int] = field(default_factory=set)

    def hold(self, rank: int) -> None:
        if rank not in self.entering:  # A late worker has no position yet.
            self.held.add(rank)
            self.replaced.add(rank)

    def ahead_of(self, ranks: Iterable[int]) -> set[int]:
        """Return the replacements that have skipped the end of an epoch in which one of `ranks` still is."""
        epochs = {rank: report.progress.epoch for rank, report in self.reports.items()}
        oldest = min((epochs[rank] for rank in ranks if rank in epochs), default=math.inf)
        return {rank for rank in self.replaced if epochs.get(rank, -1) > oldest}

    def furthest(self) -> m.Progress | None:
        reports = [self.reports[rank].current() for rank in sorted(self.reports)]
        return max(reports, key=lambda each: (each.epoch, each.read + each.behind, -each.behind), default=None)

    def resume(self, progress: m.Progress | None) -> None:
        if progress is not None:
            self.reports[FROM_CHECKPOINT] = Report(progress)

    def on_report(self, rank: int, progress: m.Progress) -> None:
        before = self.reports[rank].progress.components if rank in self.reports else {}
        components = {
            name: data or before[name] for name, data in progress.components.items() if data or name in before
        }
        self.entering.discard(rank)
        self.training.add(rank)
        self.held.discard(rank)
        kept = self.training | self.held
        self.reports = {other: report for other, report in self.reports.items() if other in kept}
        self.reports[rank] = Report(replace(progress, components=components, behind=0))

    def on_announce(self, key: Key) -> None:
        if key[0] in self.reports:
            self.reports[key[0]].announced.add(key)

    def on_update(self, announced: Mapping[Key, m.Announce]) -> None:
        for key, announce in announced.items():
            if (report := self.reports.get(key[0])) is not None and key in report.announced:
                report.announced.remove(key)
                report.applied[announce.optimizer_index] += len(announce.grants) or 1

    def on_fetch(self, rank: int, epoch: int, is_open: bool = True) -> list[Action]:
        self.training.discard(rank)
        self.entering.add(rank)
        if rank in self.held:
            report = self.reports[rank].current() if rank in self.reports else None
            own = m.RunProgress(report, epoch if is_open else epoch + 1, bool(self.training), is_own=True)
            return [SendTo(("worker", rank), own)]
        return [SendTo(("worker", rank), m.RunProgress(self.furthest(), epoch, bool(self.training)))]

    def request_large_state(self, rank: int, incarnation: int) -> list[Action]:
        """Ask a training worker for the components that reports omit. A process that only reconnects has its own."""
        senders = [each for each in sorted(self.training & self.reports.keys()) if self.reports[each].progress.omitted]
        if not senders or is_rejoin(incarnation):
            return []
        self.transfers[rank, incarnation] = senders[0]
        return [SendTo(("worker", senders[0]), m.SendLargeState((rank, incarnation)))]

    def forward(self, sender: int, chunk: m.LargeState) -> list[Action]:
        if self.transfers.get(chunk.to) != sender:
            return []
        if chunk.start + len(chunk.data) >= chunk.size:
            del self.transfers[chunk.to]
        return [SendTo(("worker", chunk.to[0]), chunk)]

    def on_leave(self, rank: int) -> list[Action]:
        """Hand a departed worker's transfers to another."""
        self.training.discard(rank)
        self.entering.discard(rank)
        orphans = [to for to, sender in self.transfers.items() if sender == rank]
        self.transfers = {to: sender for to, sender in self.transfers.items() if rank not in (sender, to[0])}
        return [action for to in orphans for action in self.request_large_state(*to)]
