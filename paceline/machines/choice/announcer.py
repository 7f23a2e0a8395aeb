"""Tell the user and the run's log what the machines have chosen, and how fast that is."""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from paceline.costs.units import Seconds
from paceline.machines.choice import prediction, report, speed, step_watch
from paceline.machines.choice.kinds.base import MIN_GAIN
from paceline.machines.choice.step_watch import StepTimes
from paceline.machines.choice.ways import Prediction, Profile, Way
from paceline.split.link_mesh import LinkMesh

logger = logging.getLogger(__name__)

MAX_STEPS = 256
"""The reported speed is the median of at most so many last steps."""


class Announcer:
    """Writes the lines and the `arrangement` events. It never communicates, and only the leader's has an effect.

    Attributes:
        on_event: Receives the fields of an event.
        steps: The number of steps so far.
        places: Identifies each machine's host and device.
        profile: That of the latest choice, with the machines that it has left out.
    """

    def __init__(self, mesh: LinkMesh) -> None:
        self.on_event: Callable[..., object] = lambda **_: None
        self.steps = 0
        self.places: Sequence[object] = range(mesh.size)
        self.profile: Profile | None = None
        self._mesh = mesh
        self._machine_count = mesh.size
        self._announced: Way | None = None
        self._has_hinted = False
        self._chosen_at = self._next_report = 0
        self._recent = deque[Sequence[StepTimes]](maxlen=MAX_STEPS)

    def on_choice(self, profile: Profile, chosen: Prediction, choosing_s: float, preface: str) -> None:
        """Announce a way before it takes effect. Its `step_s` is 0 if nothing has been timed."""
        if not self._mesh.is_leader:
            return
        self.profile = profile
        way = chosen.way
        machines = self._mesh.machines
        candidates = self._candidate_lines(profile, chosen) if chosen.step_s else []
        logger.debug("chosen in %s: %s", Seconds(choosing_s), report.describe(way, machines))
        idle = report.idle_lines(profile, way, machines)
        text = ""  # Busy machines correct their shares often, so that is not printed.
        if self._announced is None or not step_watch.is_alike(self._announced, way):
            text = preface + report.choice_sentence(way, machines)
            for line in text, *idle:
                logger.info(line)
        if chosen.step_s:
            self._give_hint(profile, chosen)
        peaks = dict(zip(machines, prediction.peaks(profile, way), strict=True))
        predicted_bytes = (
            [] if profile.is_outline else [round(peaks.get(each, 0)) for each in range(self._machine_count)]
        )
        self._event(
            way,
            predicted_s=chosen.step_s,
            predicted_bytes=predicted_bytes,
            choosing_s=choosing_s,
            text=text,
            idle=idle,
            candidates=candidates,
        )
        self._announced = way.among_members()
        self._chosen_at = self.steps
        self._next_report = 0

    def on_no_choice(self, cause: str, remedy: str) -> None:
        """Explain why the leader trains alone, without a comparison of the ways."""
        if self._mesh.is_leader:
            line = report.idle_line(self._mesh.machines[1:], cause, remedy)
            logger.info(line)
            self._event(Way("alone"), idle=[line])

    def on_only_machine(self) -> None:
        """Tell the displays that no other machine is present."""
        self._event(Way("alone"), text=report.choice_sentence(Way("alone"), self._mesh.machines))

    def on_first_result(self, profile: Profile, way: Way, observed: Sequence[StepTimes], predicted_s: float) -> None:
        """Report the first steps of a way, beside their prediction if there was one."""
        if not self._mesh.is_leader:
            return
        step_s = observed[0].step_s
        text = f"a step takes {Seconds(step_s)}"
        candidates = []
        if not predicted_s:
            now = step_watch.corrected(profile, way, observed)
            chosen = prediction.predict(now, way)
            candidates = self._candidate_lines(now, chosen)
            self._give_hint(now, chosen)
        elif observed[0].passes in (0, profile.passes):  # The choice may have assumed other passes.
            text += f"; the prediction was {Seconds(predicted_s)}"
        if len(way.ranks) == 1 and MIN_GAIN * step_s < prediction.ALONE_S:
            text += f". A plain process would be faster, because paceline adds about {Seconds(prediction.ALONE_S)}"
        text += f". To repeat this without measuring, use {report.flags(way)}"
        if len(way.ranks) < self._machine_count:
            names = report.listed([self._mesh.machines[rank] for rank in way.ranks])
            text += f" on machine{'s' * (len(way.ranks) > 1)} {names}"
        logger.debug(text)
        self._event(
            way, predicted_s=predicted_s, text=text, candidates=candidates, **self._speed(profile, way, observed)
        )
        self._schedule_report()

    def on_step(self, profile: Profile, way: Way, by_rank: Sequence[StepTimes]) -> None:
        """Report the speed of the latest steps again, at growing intervals."""
        self._recent.append(by_rank)
        if self.steps == self._next_report:
            self._event(way, **self._speed(profile, way, step_watch.medians(self._recent)))
            self._schedule_report()

    def _give_hint(self, profile: Profile, chosen: Prediction) -> None:
        if not self._has_hinted and (line := report.compression_hint(profile, chosen)):
            self._has_hinted = True
            logger.info(line)

    def _schedule_report(self) -> None:
        self._next_report = self.steps + max(3, (self.steps - self._chosen_at) // 3)
        self._recent.clear()

    def _speed(self, profile: Profile, way: Way, observed: Sequence[StepTimes]) -> dict[str, Any]:
        figures: dict[str, Any] = {"measured_s": observed[0].step_s, "alone_s": 0.0}
        if len(way.ranks) > 1:
            places = {self.places[self._mesh.machines[rank]] for rank in way.ranks}
            alone_s = speed.fastest_alone_s(profile, way, observed)
            # Machines on one CPU or GPU slow each other's passes, by an unknown amount.
            figures["alone_s"] = 0.0 if alone_s and len(places) < len(way.ranks) else alone_s
            figures["bottleneck"] = speed.largest_loss(profile, way, observed, self._mesh.machines)
        return figures

    def _candidate_lines(self, profile: Profile, chosen: Prediction) -> list[str]:
        machines = self._mesh.machines
        lines = [
            *report.machine_lines(profile, machines),
            *report.candidate_lines(profile, chosen.way, machines),
            *report.side_lines(profile, chosen.way),
            *report.hints(profile, chosen, machines),
        ]
        for line in lines:
            logger.debug(line)
        return lines

    def _event(self, way: Way, **figures: Any) -> None:
        description = report.describe(way, self._mesh.machines)
        self.on_event(way=description, flags=report.flags(way), step=self.steps, computing=len(way.members), **figures)
