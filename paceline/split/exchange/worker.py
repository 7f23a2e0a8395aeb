"""The `Exchange` that every rank of a split worker calls. It runs one of the other exchanges on the leader."""

import contextlib
import dataclasses
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline import job as jobs
from paceline.client.connection import Client
from paceline.errors import OptimizerError
from paceline.job import Job
from paceline.model import scratch
from paceline.model.serialization.model_checkpoint import ModelWriter
from paceline.model.serialization.tensor_writer import Destination
from paceline.model.sparse.embedding import refuse_embeddings
from paceline.protocol import messages as m
from paceline.split.exchange.allreduce import SplitAllReduce
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.leader_copy import LeaderCopy
from paceline.split.exchange.local_sgd import ShardStepper
from paceline.split.exchange.optimizer_placement import local_optimizers, shard_problem, steps_on_servers
from paceline.split.exchange.rank_shards import RankShards
from paceline.split.exchange.sharded import SingleWorkerOperations
from paceline.split.exchange.state_view import StateView
from paceline.split.exchange.weights_file import WeightsFile
from paceline.split.exchange.whole_model import WholeModel
from paceline.split.split_model import SplitModel
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Contribution, Exchange, JoinResult, StepResult, check_finite
from paceline.workers.allreduce.model_edits import encode_settings, override_hyperparameters
from paceline.workers.allreduce.worker import AllReduceExchange
from paceline.workers.factory import create_exchange
from paceline.workers.groups.step_metadata import digest
from paceline.workers.servers.backend_choice import may_propose, memory_obstacle, propose

Inspection = tuple[float, str | None]
"""A digest of a rank's hyperparameters, and the name of one of its gradients that is not finite."""


@dataclasses.dataclass(frozen=True)
class LedState:
    """A component of the worker state that only the leader has. Followers save and load None."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], None]


class SplitExchange(Exchange):
    """Call `attach` first. A follower's `client` is never started.

    All ranks call `join` and `contribute`. The other methods may also be called by the leader alone, inside `lead`.
    """

    reads_only_grad = True

    def __init__(self, job: Job, client: Client, meter: Meter, commands: Commands) -> None:
        self.steps: list[int] = []
        self.steps_locally = job.uses_local_steps
        self._job = job
        self._client = client
        self._meter = meter
        self._commands = commands
        self._is_leader = commands.mesh.is_leader
        self._leader_copy: LeaderCopy | None = None
        self._share_buffers: Callable[[], object] = lambda: None
        self._is_attached = self._has_joined = self._is_evaluation_abandoned = False
        self._is_state_for_all = True
        self._evaluations: list[contextlib.ExitStack] = []
        self._status: Sequence[Any] = 0, True, []
        """The leader's `version`, `can_checkpoint`, names of `stateful`, `steps_locally` and `optimizer_home`."""
        commands.share("exchange", self._read_status, self._write_status)

    def attach(self, split: SplitModel) -> None:
        """Choose the inner exchange. Raises ModelError or OptimizerError if the job cannot train this model."""
        job = self._job
        commands = self._commands
        refuse_embeddings(split.model, f"parallel = {job.parallel}", "use torch.nn.Embedding, which can be sharded")
        custom = local_optimizers(job, split)
        on_servers = not custom and steps_on_servers(job, split)
        scratch.is_offloading = True
        self.spec = split.spec
        self._shards = RankShards(split, custom)
        self._whole = whole = WholeModel(self._shards, commands)
        self._view = StateView(split, commands)
        self._file = WeightsFile(job, whole, commands)
        self._take_edits = commands.register("edits of state", self._on_take_edits)
        if split.shared is not None:
            self._share_buffers = commands.register_one_way("share buffers", split.share_loaded_buffers)
        split.on_rearranged["optimizer state"] = whole.follow_machines
        self._inner: Exchange
        if on_servers and self._chooses_allreduce(split):
            on_servers = False
            job = jobs.job(job, via="allreduce")
        if on_servers or job.uses_local_steps:
            self._leader_copy = LeaderCopy(whole, commands)
            self._stepper = ShardStepper(self._leader_copy)
            self._inner = create_exchange(job, self._client, self._meter, self._stepper)
        else:
            self._inner = self._exchange_of_shards(job, split)
        self.optimizer_home = self._inner.optimizer_home
        self._is_attached = True
        self.is_replaceable = self._inner.is_replaceable

    def _exchange_of_shards(self, job: Job, split: SplitModel) -> Exchange:
        """Return the inner exchange of ranks that step their own shards."""
        parts = job, self._client, self._meter, self._whole, self._commands
        if job.max_workers == 1:
            return AllReduceExchange(self._client, self._meter, SingleWorkerOperations(*parts))
        if split.pipeline is not None:
            split.pipeline.disable_balancing()  # Measurements would give each worker its own cuts.
        return AllReduceExchange(self._client, self._meter, SplitAllReduce(*parts))

    def _chooses_allreduce(self, split: SplitModel) -> bool:
        """Return whether this job has no `via`, and all its workers turn out to have their own accelerators."""
        job = self._job
        mesh = split.mesh
        if mesh.device.type == "cpu" or job.max_workers == 1 or shard_problem(split):
            return False
        if not may_propose(job, is_reported=self._is_leader and self._client.rank == 0):
            return False
        trained = [shard.value for shard in split.shards if shard.is_held and shard.parameter.requires_grad]
        obstacle = max(mesh.all_gather("free memory", memory_obstacle(trained, mesh.device)))
        return self._commands.lead(lambda: propose(self._client, mesh.device, obstacle).is_allreduce, bool, "backend")

    # Running the inner exchange ---------------------------------------------------------------------------------------

    def _lead[Result](self, name: str, function: Callable[[], Result], kind: Any = None) -> Result:
        """Call `function` on the leader, with the script's edits applied before it and the shards updated after it."""

        def synchronized() -> Result:
            if not self._has_joined:
                return function()
            self._collect_edits()
            if self._leader_copy is not None:
                self._stepper.catch_up()
            result = function()
            if self._leader_copy is not None:
                self._leader_copy.scatter()
            return result

        return self._commands.lead(synchronized, kind, name)

    def _load[Result](self, name: str, function: Callable[[], Result], kind: Any = None) -> Result:
        """Like `_lead`, for a function that loads weights. A pipeline's stages then share the buffers they got."""

        def load() -> Result:
            result = self._lead(name, function, kind)
            if not self._commands.is_abandoned:
                self._share_buffers()
            return result

        return self._commands.lead(load, kind, name)

    def _collect_edits(self) -> None:
        self._close_solo_state()
        if self._is_evaluation_abandoned:
            self._is_evaluation_abandoned = False
            while self._evaluations:
                self._lead("evaluate", self._evaluations.pop().close)
        if self._leader_copy is not None:
            self._leader_copy.gather_edits()
        if any(each.is_open for each in self._shards.custom.values()):
            self._take_edits()
        if edited := self._view.close():
            self._whole.refresh()
        for index, state in edited.items():
            if self._leader_copy is not None and self.optimizer_home == "servers":
                states = self._inner.optimizer_state(self.spec.tensors[index].optimizer_index)
                states[self._leader_copy.parameters[index]] = state
            else:
                self._whole.write_state(index, state)

    def _on_take_edits(self) -> None:
        for custom in self._shards.custom.values():
            custom.take_edits()

    def _read_status(self) -> Sequence[Any]:
        if self._is_leader and self._has_joined:
            inner = self._inner
            return inner.version, inner.can_checkpoint, list(inner.stateful()), self.steps_locally, self.optimizer_home
        return self._status

    def _write_status(self, status: Sequence[Any]) -> None:
        self._status = status
        if status[3:]:  # The leader has joined.
            self.steps_locally, self.optimizer_home = status[3:]

    def _follow_inner(self) -> None:
        """Copy what changes when `preset = "auto"` switches the leader's exchange to local steps."""
        inner = self._inner
        self.steps = inner.steps
        self.steps_locally = inner.steps_locally
        self.optimizer_home = inner.optimizer_home

    # Lifecycle --------------------------------------------------------------------------------------------------------

    def join(
        self, model: nn.Module, optimizers: Sequence[Optimizer], data: m.DataSpec, expected_weight: Callable[[], float]
    ) -> JoinResult:
        def join() -> JoinResult:
            if (leader_copy := self._leader_copy) is None:
                result = self._inner.join(model, optimizers, data, expected_weight)
            else:
                leader_copy.build()
                for optimizer_index in range(len(optimizers) if self.optimizer_home == "servers" else 0):
                    leader_copy.gather_state(optimizer_index, release=True)
                result = self._inner.join(leader_copy.model, leader_copy.optimizers, data, expected_weight)
                leader_copy.scatter()
            self._follow_inner()
            self._share_buffers()
            self._has_joined = True
            return result

        self.steps = [0] * len(optimizers)
        return self._commands.lead(join, JoinResult, "prepare")

    def rejoin(self) -> JoinResult | None:
        return self._load("rejoin", self._inner.rejoin, JoinResult | None)

    def load_final(self, versions: Sequence[int]) -> None:
        self._load("load final weights", lambda: self._inner.load_final(versions))

    def save_weights(self, path: Destination, archived: Mapping[str, str] | None = None, upload: bool = False) -> None:
        """Write the whole model to the leader's `path`, like `weights_file.save_weights`."""
        self._commands.lead(lambda: self._file.write(path, self.version, archived, upload), None, "save")

    def save_own_weights(self, path: Path) -> tuple[int, int]:
        """See `WeightsFile.write_own`."""
        return self._file.write_own(path, self.version)

    def close(self) -> None:
        scratch.is_offloading = False
        if self._is_attached:
            self._view.remove_hooks()
            self._inner.close()

    # Steps ------------------------------------------------------------------------------------------------------------

    def contribute(self, contribution: Contribution) -> StepResult:
        self._whole.refresh_locally()
        found = self._commands.agree("optimizer.step()", lambda: self._inspect(contribution.part))
        return self._apply(contribution, found)

    def _apply(self, contribution: Contribution, found: Sequence[Inspection]) -> StepResult:
        """Make the update, given every rank's inspection."""
        assert contribution.gradients is None
        assert not contribution.co_clipped
        has_other_settings = len({settings for settings, _ in found}) > 1
        if has_other_settings and not self._can_follow_leader(contribution.part):
            raise OptimizerError(
                f"the ranks of worker {self._client.rank} have different learning rates or other settings at step "
                f"{self.steps[contribution.part]}{self._name_other_setting(contribution.part)}",
                "derive them from values that all ranks share, such as a validation loss, not from a rank's batch",
            )
        bad = next((name for _, name in found if name is not None and contribution.weight > 0), None)
        check_finite(self._job, self._client.rank, self.steps[contribution.part], bad)
        counted = contribution if bad is None else dataclasses.replace(contribution, weight=0.0)
        settings = self._leaders_settings(contribution.part) if has_other_settings else None
        with (
            override_hyperparameters(self._shards.optimizers[contribution.part], settings),
            self._shards.with_gradients(contribution.part),
        ):
            result = self._commands.lead(lambda: self._contribute(counted), StepResult, "optimizer.step()")
        return result if bad is None else dataclasses.replace(result, discarded=True)

    def _can_follow_leader(self, optimizer_index: int) -> bool:
        """Return whether the leader's settings count if the ranks have different ones."""
        return False

    def _leaders_settings(self, optimizer_index: int) -> Sequence[Mapping[str, Any]]:
        """Return the hyperparameters of the leader's optimizer. All ranks call this."""
        own = encode_settings(self._shards.optimizers[optimizer_index])
        groups: list[dict[str, Any]] = msgspec.msgpack.decode(self._commands.mesh.broadcast(own, name="the settings"))
        return groups

    def _name_other_setting(self, optimizer_index: int) -> str:
        """Describe the first hyperparameter in which the ranks differ. All ranks call this."""
        optimizer = self._shards.optimizers[optimizer_index]
        ranks = self._commands.mesh.all_gather("the hyperparameters", list(map(_scalars, optimizer.param_groups)))
        for rank, groups in enumerate(ranks):
            for index, (first, group) in enumerate(zip(ranks[0], groups, strict=False)):
                for key in (key for key in first if first[key] != group.get(key)):
                    values = f"{first[key]} on rank 0 and {group.get(key)} on rank {rank}"
                    return f": the {key} of param group {index} is {values}"
        return ""

    def _inspect(self, optimizer_index: int) -> Inspection:
        self._shards.check_identity()
        custom = self._shards.custom.get(optimizer_index)
        encoded = custom.settings() if custom else encode_settings(self._shards.optimizers[optimizer_index])
        return digest([encoded]), self._shards.first_nonfinite(optimizer_index)

    def _contribute(self, contribution: Contribution) -> StepResult:
        self._collect_edits()
        if self._leader_copy is None:
            return self._inner.contribute(contribution)
        if not self.steps_locally:
            gradients = self._leader_copy.gather_gradients() if contribution.weight > 0 else {}
            contribution = dataclasses.replace(contribution, gradients=gradients)
        result = self._inner.contribute(contribution)
        self._follow_inner()
        if not self._stepper.stale_optimizers:
            self._leader_copy.scatter(is_step=True)
        return result

    def skip_to(self, steps: Sequence[int]) -> None:
        super().skip_to(steps)
        if self._is_leader:
            self._inner.skip_to(steps)

    def flush(self) -> bool:
        return self.steps_locally and self._lead("flush", self._inner.flush, bool)

    def discard(self, optimizer_index: int) -> None:
        if self._is_leader:
            self._inner.discard(optimizer_index)

    # State ------------------------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        return int(self._read_status()[0])

    def optimizer_state(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        custom = self._shards.custom.get(optimizer_index)
        is_open = optimizer_index in self._view.open_optimizers if custom is None else custom.is_open
        if not is_open:
            meetings = self._commands.mesh.meetings
            meetings.run("optimizer.state", lambda: self._show_state(optimizer_index), can_repeat=True)
        return self._shards.split.optimizers[optimizer_index].state

    def _show_state(self, optimizer_index: int) -> None:
        """Put the state of all ranks into the script's optimizer."""
        if (custom := self._shards.custom.get(optimizer_index)) is not None:
            self._whole.refresh_locally()
            custom.open_state(self._is_state_for_all)
        else:
            self._commands.lead(lambda: self._open_state(optimizer_index), None, "optimizer.state")

    def _close_solo_state(self) -> None:
        """Drop the copies of optimizer state that one rank has read without the others. Only machines can do that."""

    @contextlib.contextmanager
    def state_only_on_leader(self) -> Iterator[None]:
        custom = self._shards.custom.values()
        if self._view.open_optimizers or any(each.is_open for each in custom):  # The script may still be using it.
            yield
            return
        self._close_solo_state()
        self._is_state_for_all = False
        try:
            yield
        finally:
            self._is_state_for_all = True
            self._view.drop()
            for each in custom:
                each.close_state()

    def switching_mode(self, optimizer_index: int, call: str) -> contextlib.AbstractContextManager[object]:
        if (custom := self._shards.custom.get(optimizer_index)) is None:
            return super().switching_mode(optimizer_index, call)
        self._close_solo_state()
        self._whole.refresh_locally()
        return custom.switching_mode(call)

    def _open_state(self, optimizer_index: int) -> None:
        indices = self._shards.trained(optimizer_index)
        if self._leader_copy is not None and self.optimizer_home == "servers":
            fetched = self._inner.optimizer_state(optimizer_index)
            states = {index: fetched.get(self._leader_copy.parameters[index], {}) for index in indices}
        else:
            self._whole.refresh()
            states = {index: self._whole.read_state(index) for index in indices}
        self._view.open(optimizer_index, states, self._is_state_for_all)

    def publish_edits(self) -> None:
        self._lead("publish edits", self._inner.publish_edits)

    def refresh(self, now: m.WeightsSent | None = None) -> None:
        self._load("refresh", lambda: self._inner.refresh(now))

    @contextlib.contextmanager
    def latest_weights(self) -> Iterator[None]:
        evaluation = contextlib.ExitStack()
        self._lead("evaluate", lambda: evaluation.enter_context(self._inner.latest_weights()))
        self._evaluations.append(evaluation)
        try:
            yield
        except BaseException:  # Other ranks may not have raised, so the next call of all ranks ends the evaluation.
            self._is_evaluation_abandoned = True
            raise
        if self.steps_locally:
            self._lead("evaluate", evaluation.close)
        self._evaluations = [each for each in self._evaluations if each is not evaluation]

    # Checkpoints ------------------------------------------------------------------------------------------------------

    @property
    def can_checkpoint(self) -> bool:
        return bool(self._read_status()[1])

    def snapshot(self) -> tuple[ModelWriter | None, float]:
        return self._lead("checkpoint", self._inner.snapshot) or (None, 0.0)

    def stateful(self) -> dict[str, Any]:
        return {name: self._led_state(name) for name in self._read_status()[2]}

    def _led_state(self, name: str) -> LedState:
        return LedState(
            lambda: self._lead(f"save {name}", lambda: self._inner.stateful()[name].state_dict()),
            lambda state: self._lead(f"load {name}", lambda: self._inner.stateful()[name].load_state_dict(state)),
        )

    def resume_from(self, model: Sequence[Path]) -> None:
        if self._is_leader:
            self._inner.resume_from(model)

    def finish_replay(self) -> None:
        self._load("finish replay", self._inner.finish_replay)


def _scalars(group: Mapping[str, Any]) -> dict[str, str]:
    return {key: str(value) for key, value in group.items() if key != "params"}
