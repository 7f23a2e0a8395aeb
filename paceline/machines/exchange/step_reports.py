"""The worker's side of `machines`: report each step to the coordinator, and let every machine step what it holds.

Here, several machines form the run's only worker, and hold its weights and optimizer state themselves. By the time of
`optimizer.step()`, they have summed their gradients, so no gradient is left to exchange. The *coordinator*, in the
run's server, only counts the steps and schedules checkpoints. Only rank 0, the *leader*, talks to it. It answers each
report with a `Release` message, the *receipt*.

`MachinesExchange` in `worker.py` creates a `ReportingExchange` on every machine, but only the leader calls it:
`resume_from` if the run resumes, `join` in `prepare()`, and then `contribute` in each `optimizer.step()`. Meanwhile,
the other machines run the functions that the leader names through `Commands`.

A resumed run starts the script from the top, and *replays* it up to the checkpoint's position without training. The
checkpoint is loaded twice: in `join`, and again in `finish_replay`, because the replayed code may edit the weights.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.client.connection import Client
from paceline.job import Job
from paceline.links import transport
from paceline.machines.exchange.stage_files import StageFiles
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.protocol import messages as m
from paceline.protocol.worker.machines import StepReports
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.whole_model import WholeModel
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Contribution, Exchange, JoinResult, OptimizerHome, StepResult


class ReportingExchange(Exchange):
    """Reports the steps of a worker that consists of machines, and saves and restores its checkpoints.

    Args:
        job: The run's settings.
        client: The leader's connection to the coordinator.
        meter: Records how the time of a step is spent.
        whole: The model's tensors on all ranks. Its `shards` are those of this rank.
        commands: Lets the leader run a function on all machines.

    Attributes:
        steps: The step count of each optimizer, which the caller increments.
        files: Writes and reads each machine's part of a checkpoint, its *stage file*.
    """

    optimizer_home: OptimizerHome = "replicated"  # The optimizers step on the machines, and not on a server.
    is_replaceable = False  # No server has the weights, so a replacement can continue only from a checkpoint.

    def __init__(self, job: Job, client: Client, meter: Meter, whole: WholeModel, commands: Commands) -> None:
        self.spec = whole.spec
        self.steps = [0] * len(whole.spec.optimizers)
        self._client = client
        self._meter = meter
        self._shards = whole.shards
        self.files = StageFiles(job, client, whole, commands)
        self._step_all = commands.register_one_way("step", whole.shards.step)
        """Makes each machine clip and step its tensors. It returns only the leader's result, as a list of one."""
        self._saved: SavedModel | None = None
        """The checkpoint that is being resumed, until `finish_replay`."""
        self._has_joined = False

        # A leader that has joined the run reaches the coordinator through a tunnel in the machines' links. It hides
        # that latency by *running ahead*: it steps before the receipt has come.
        runs_ahead = client.is_tunnelled
        every_updates, _, saves_each_update = job.saves
        saves_every = 1 if saves_each_update else every_updates  # A step that is saved must wait for its receipt.
        self._reports = StepReports(client.protocol, runs_ahead=runs_ahead, saves_every=saves_every)
        client.protocol.is_remote = runs_ahead  # The leader then asks for batches before it needs them.
        client.outbox.may_hold = runs_ahead  # Several reports may then travel together.
        # A late receipt may arrive while the leader waits for another message.
        client.request_handlers[m.Release] = self._reports.on_release

    def contribute(self, contribution: Contribution) -> StepResult:
        """Report the step, and let all machines make it.

        The `contribution` only describes the step. Its `weight` counts the examples or tokens, and with 0 no parameter
        changes. Its `grants` are the ids under which the coordinator has assigned the batches.
        """
        optimizer_index = contribution.part
        self._meter.sent()  # The leader counts as waiting from here until `released`.
        sent_s = time.perf_counter()
        reporting = self._reports.report(
            optimizer_index,
            step=self.steps[optimizer_index],
            weight=contribution.weight,
            grants=contribution.grants,
            examples=contribution.examples,
        )
        self._client.run(reporting)  # This coroutine sends the report, and waits for the receipt if it must.
        self._meter.released()
        self._client.sent_s = sent_s  # The step's log counts the time after this as waiting, and not as sending.

        if not contribution.weight:
            return StepResult(stop=self._reports.is_stopped, discarded=True)
        norm = self._step_all(optimizer_index, contribution.max_norm, contribution.max_value)[0]
        return StepResult(stop=self._reports.is_stopped, norm=norm)

    # Lifecycle --------------------------------------------------------------------------------------------------------

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        """Load the resumed checkpoint, if any, and register with the coordinator. No weights come from the run."""
        self._registration = m.Register(self.spec, data, host=transport.host(), reports_steps=True)
        if self._saved is not None:
            self.files.restore(self._saved)
        result = self._client.retry(self._register_and_wait)
        self._has_joined = True
        return result

    def rejoin(self) -> JoinResult | None:
        """Register again after a timeout. Return None if `join` has not finished yet."""
        return self._register_and_wait() if self._has_joined else None

    def _register_and_wait(self) -> JoinResult:
        """Send the registration, and wait for admission. That is a `Release` too, with the run's update counts."""
        with_weight_hashes = self.files.archive.with_digests(self._registration)
        self._client.send(with_weight_hashes)
        release: m.Release = self._client.wait_for(m.Release, others=True)  # `others` lets Ctrl-C end the wait.
        self._reports.on_release(release)
        return JoinResult.from_message(release)

    # State ------------------------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        """The number of updates of all optimizers, including those without a receipt yet."""
        return sum(self._reports.versions)

    def optimizer_state(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        """Return the state of the tensors that this rank holds."""
        return self._shards.optimizers[optimizer_index].state

    def refresh(self, now: m.WeightsSent | None = None) -> None:
        """Do nothing. Other exchanges fetch the latest weights here, but the machines have the only copy."""

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def save_stages(self, number: int) -> m.CheckpointSaved:
        """Let each machine write its part of checkpoint `number` to its own disk."""
        self._reports.has_captured = True  # The next step must wait for its receipt, because the run may end here.
        return self.files.save(number)

    def snapshot(self) -> tuple[ModelWriter, float]:
        """Return a writer of the model, and a hash of the weight edits that other workers have yet to see."""
        return self.files.snapshot(), 0.0  # There is no other worker.

    def resume_from(self, model: Sequence[Path]) -> None:
        """Open the model files of a checkpoint, which `join` and `finish_replay` then load."""
        self._saved = self.files.open(model)

    def finish_replay(self) -> None:
        """Load the checkpoint again, which undoes any edits of the weights by the replayed code."""
        if self._saved is not None:
            self.files.restore(self._saved)
            self._saved = None
