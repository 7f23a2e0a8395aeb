"""Compress the machines' gradient sum as the job's `codec` says, and choose its bits under "auto".

Under `preset = "auto"`, the sums also become late if too few bits would fit into the backward pass.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.codecs import sums
from paceline.costs import late_sums
from paceline.costs.codecs import AUTO_CODECS, BITS, most_bits
from paceline.job import Job
from paceline.machines.choice.late_steps import LateSteps
from paceline.machines.choice.links import measure_links
from paceline.machines.choice.ways import LATE_SUMS, Prediction
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.link_sum import LinkSum
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards
from paceline.sums.auto_codec import EARLY_STEPS, AutoCodec, SumTimes, hint_line, late_line, on_time_line, switch_line
from paceline.sums.compression import Compression
from paceline.sums.hosts import Hosts
from paceline.sums.late_sum import KEPT_WEIGHTS
from paceline.sums.schedule import slice_count

logger = logging.getLogger(__name__)

PROBE_TOLERANCE = 2.0
"""A probe confirms that a link is slow if it finds at most this many times the bandwidth that the sum has reached."""

SURE_BITS = 4
"""A prediction of so few bits is far enough from an exact sum to act on."""


def sum_shares(model: nn.Module, codec: str) -> dict[str, float]:
    """Return the share of a model's gradient bytes that is sent under each choice of "auto", and under `codec`."""
    trained = [each for each in model.parameters() if each.requires_grad]
    exact_bytes = sums.sent_bytes("none", trained) or 1
    return {each: sums.sent_bytes(each, trained) / exact_bytes for each in {*AUTO_CODECS, codec} - {"auto"}}


class SumCompression:
    """Connects the sum's `Compression` to the script's steps, its loss scale and its checkpoints.

    Args:
        late: Carries out the late sums.
        job: Has the `sum_codec`, and says whether the sums may be late.

    Attributes:
        on_change: Is called when "auto" has taken another codec or lateness.
        on_late: Is called when the sums become late.
        rule_out: Gets the techniques that the machines can no longer choose, with their reasons.
    """

    def __init__(self, shared: SharedModel, late: LateSteps, job: Job) -> None:
        codec = job.sum_codec
        # An exact run measures its first sums, to say what the preset would gain. Machines that choose their way know
        # that from their predictions.
        gives_hint = not job.chooses_split
        total = shared.gradients.total
        assert isinstance(shared.mesh, LinkMesh)
        assert isinstance(total, LinkSum)
        self.on_change: Callable[[], object] = lambda: None
        self.rule_out: Callable[[dict[str, str]], object] = lambda _: None
        self.on_late: Callable[[], object] = lambda: None
        self._late = late
        self._predicted: late_sums.Lateness | None = None
        self._may_be_late = job.autotune
        self._shared = shared
        self._mesh = shared.mesh
        self._is_automatic = codec == "auto"
        self._compression = total.compression
        self._meter = total.peers.meter
        self._auto = AutoCodec({}, overlapping=AUTO_CODECS)
        self._trained: list[int] = []
        self._may_compress = True
        self._total = total
        self._sending_s = 0.0
        self._next_probe = 0
        """The first step after which the links may be probed again."""
        total.may_compress = self._is_replicated  # The few sums of a pipeline stay exact.
        if not self._is_automatic:
            self._compression.use(codec)
        if self._is_automatic or (codec == "none" and gives_hint):
            self._meter.turn_on()
            self._mesh.barrier("measuring the gradient sum")

    def _is_replicated(self) -> bool:
        return bool(self._shared.placement.sharers)

    # The script's steps -----------------------------------------------------------------------------------------------

    def on_applied(self, parameters: Iterable[Tensor]) -> None:
        """Keep the rounding errors of the gradients that an optimizer has used."""
        self._compression.residuals.commit(self._pending_indices(parameters))

    def on_rejected(self, parameters: Iterable[Tensor]) -> None:
        """Forget the rounding errors of the gradients that a step has left out."""
        self._compression.residuals.roll_back(self._pending_indices(parameters))

    def _pending_indices(self, parameters: Iterable[Tensor]) -> set[int]:
        if not self._compression.residuals.pending_indices:
            return set()
        stepped = set(map(id, parameters))
        with using_shards():
            return {index for index, each in self._shared.gradients.replicated.items() if id(each) in stepped}

    def follow_loss_scale(self, read: Callable[[], float]) -> None:
        """Take the `get_scale` of the script's GradScaler, whose gradients are still scaled when they are summed."""
        if not self._compression.is_exact:
            self._compression.residuals.follow_loss_scale(read)

    def begin_phase(self, optimizers: Sequence[Optimizer]) -> None:
        """Take the optimizers of a later training phase, for which the sums may be on time again."""
        was_late = self._late.lateness is not None
        self._late.begin_phase(optimizers)
        if was_late and self._late.lateness is None:
            self._use(self._auto.codec)

    # Choosing the bits ------------------------------------------------------------------------------------------------

    def take_times(self) -> SumTimes | None:
        """Return this machine's times since the previous call, if they are wanted."""
        if not self._meter.is_on or self._mesh.size == 1:
            return None
        before_s = self._sending_s
        self._sending_s = self._total.busy_s
        times = self._meter.take()._replace(sending_s=self._sending_s - before_s)
        if self._late.lateness is None:
            return times
        s_per_byte = self._mesh.links.background.take_s_per_byte()
        return times._replace(link_s_per_byte=s_per_byte / slice_count(self._mesh.size))

    def after_step(self, by_rank: Sequence[SumTimes], keeps_weights: Callable[[], bool]) -> None:
        """Take every machine's `take_times`, and choose the next step's sum. This is collective.

        Args:
            keeps_weights: Returns whether an optimizer has its own copy of the weights. It is collective too.
        """
        if not (self._may_compress and self._is_replicated() and any(each.link_s_per_byte for each in by_rank)):
            return
        auto = self._auto
        auto.hosts = Hosts.find(self._mesh.host_ids)
        self._measure_sizes()
        codec = auto.propose(by_rank)
        if not self._is_automatic:
            self._give_hint(codec, by_rank)
        elif self._follow_lateness(by_rank, keeps_weights):
            return
        elif codec != auto.codec and (auto.codec != "none" or self._is_link_slow(by_rank)):
            self._switch(codec)
            self.on_change()

    def _follow_lateness(self, by_rank: Sequence[SumTimes], keeps_weights: Callable[[], bool]) -> bool:
        """Begin or adjust a late sum if that is due. Return whether the sums are late."""
        current = self._late.lateness
        lateness = self._auto.propose_lateness(by_rank, current) if self._may_be_late else None
        if lateness is None or lateness == current:
            return current is not None
        if current is None:
            if self._auto.codec == "none" and not self._is_link_slow(by_rank):
                return False
            if keeps_weights():
                self._may_be_late = False
                self.rule_out({LATE_SUMS: KEPT_WEIGHTS})
                if self._mesh.is_leader:
                    logger.info(on_time_line(KEPT_WEIGHTS))
                return False
            # The first steps are slowed by one-off work, so they make a short interval seem enough.
            if self._predicted is not None and self._auto.steps <= EARLY_STEPS + 1:
                lateness = max(lateness, self._predicted, key=late_sums.choices(self._mesh.size).index)
            self._compression.use("none")  # That frees its residuals.
            self._auto.switch(lateness.codec)
            self.on_late()
        self._late.use(lateness)
        if self._mesh.is_leader:
            logger.info(late_line(lateness))
        self.on_change()
        return True

    def start_as_predicted(self, chosen: Prediction) -> None:
        """Skip the exact first sum if the machines have measured already that it would take many steps' time."""
        if not self._is_automatic or self._late.lateness is not None:
            return
        self._predicted = chosen.lateness
        self._may_compress = chosen.may_compress
        if not chosen.may_compress:
            self._use("none")
        elif not self._auto.steps and chosen.step_s and BITS[chosen.codec] <= SURE_BITS:
            self._switch(chosen.codec)
            self._auto.steps = 1

    def _switch(self, codec: str) -> None:
        self._use(codec)
        if self._mesh.is_leader:
            logger.info(switch_line(codec))

    def _use(self, codec: str) -> None:
        self._auto.switch(codec)
        self._compression.use(codec)

    @using_shards()
    def _measure_sizes(self) -> None:
        trained = self._shared.gradients.replicated
        if list(trained) != self._trained:
            self._trained = list(trained)
            self._auto.sent_bytes = {codec: sums.sent_bytes(codec, trained.values()) for codec in AUTO_CODECS}

    def _give_hint(self, codec: str, by_rank: Sequence[SumTimes]) -> None:
        if self._auto.steps < EARLY_STEPS:
            return
        self._meter.is_on = False
        step_s = self._auto.step_s_by_codec
        lateness = self._auto.propose_lateness(by_rank, None)
        best_s = step_s[codec] if lateness is None else self._auto.predict_late(by_rank)[1]
        line = hint_line(codec, best_s, step_s["none"], lateness=lateness)
        if line and self._is_link_slow(by_rank) and self._mesh.is_leader:
            logger.info(line)

    def _is_link_slow(self, by_rank: Sequence[SumTimes]) -> bool:
        """Probe the links before giving up exactness, because a busy processor also delays the buckets."""
        if self._auto.steps < self._next_probe:
            return False
        with self._shared.audit_budget.outside_the_step():
            slowest_bits_per_s = min(link.bits_per_s for links in measure_links(self._mesh) for link in links)
        most_s_per_byte = PROBE_TOLERANCE * 8 / slowest_bits_per_s
        probed = [each._replace(link_s_per_byte=min(each.link_s_per_byte, most_s_per_byte)) for each in by_rank]
        is_slow = most_bits(self._auto.predict(probed)) != "none"
        if not is_slow:
            self._next_probe = 2 * self._auto.steps
        return is_slow

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        # Every machine's residuals stop the training while they travel to the leader. They only make a resumed run
        # repeat the bits of an uninterrupted one, which "auto" does not promise.
        saved = Compression() if self._is_automatic else self._compression
        codec = self._auto.codec if self._is_automatic else self._compression.name
        return {"sum_codec": codec, "feedback": saved.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        codec = state["sum_codec"].replace("8bit", "int8")  # Release 0.4.0 has stored that spelling.
        if self._is_automatic and codec in AUTO_CODECS:
            self._use(codec)
            self._auto.steps = 0 if self._compression.is_exact else EARLY_STEPS
        self._compression.load_state_dict(state["feedback"])
