"""The coordinator's side of the parameter-server backend.

Each server holds a *shard* of the weights and optimizer state, in pieces called *chunks*. The coordinator sees no
tensors. It gives all shards the same commands in the same order, so that they make the same updates. In one step:

1. A worker pushes its gradient (its *contribution*) to the shards, and sends the metadata here: `announce`.
2. Each shard reports that it has *staged* its chunks, which means that it holds them without applying them: `staged`.
   These messages arrive in any order. The call that brings the last one returns `Completed`.
3. Once the run's policy has chosen contributions to average, `coordinator/updates.py` calls `update`. That tells the
   shards to step the optimizer and send the new weights, and *releases* the workers to start their next step.
4. To clip by norm, the update first waits in the `CommandQueue` until every shard has sent its `partial_norm`.

Nothing here does I/O: the methods return `Action`s, the messages that the caller must send in order.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo, send_each
from paceline.protocol.backends.base import Completed, CoordinatorBackend, RoundEvent
from paceline.protocol.clipping import clip_factor
from paceline.protocol.rounds import Updated
from paceline.utils.records import Record


class ClippedUpdate(Record):
    """An update that has to wait for the gradient norm. Its releases wait too, because they tell workers the norm."""

    update: m.Update
    max_norm: float
    releases: dict[int, m.Release]


@dataclass(slots=True)
class CommandQueue:
    """Keeps the shards' commands in order: while a `ClippedUpdate` waits for its norm, all later commands wait too.

    For example, adding a `ClippedUpdate` returns `[ComputeNorm]`, and adding `SendWeights` after it returns `[]`. The
    last shard's `partial_norm` then returns `[Update, SendWeights]`, with the clipping factor in the `Update`.
    """

    servers: int
    waiting: deque[m.Message | ClippedUpdate] = field(default_factory=deque)
    squared_norms: dict[int, float] | None = None
    """The shards' answers so far for the update at the front of `waiting`, or None if no norm is being computed."""

    def add(self, command: m.Message | ClippedUpdate) -> list[m.Message]:
        """Append a command, and return the commands that can be sent now."""
        self.waiting.append(command)
        return self._drain()

    def partial_norm(self, shard: int, message: m.PartialNorm) -> tuple[list[m.Message], dict[int, m.Release]]:
        """Record a shard's norm. After the last, clip like `clip_grad_norm_`.

        Returns:
            The commands and the releases that can be sent now.
        """
        if self.squared_norms is None:
            return [], {}
        clipped = self.waiting[0]
        if not isinstance(clipped, ClippedUpdate):
            return [], {}
        update = clipped.update
        if message.version != update.version or message.optimizer_index != update.optimizer_index:
            return [], {}
        self.squared_norms[shard] = message.squared_norm
        if len(self.squared_norms) < self.servers:
            return [], {}
        # The sum is taken in the order of the shards, so that its rounding does not depend on who answered first.
        norm = sum(self.squared_norms[index] for index in sorted(self.squared_norms)) ** 0.5
        self.squared_norms = None
        self.waiting[0] = msgspec.structs.replace(update, grad_scale=clip_factor(clipped.max_norm, norm))
        releases = {rank: msgspec.structs.replace(release, norm=norm) for rank, release in clipped.releases.items()}
        return self._drain(), releases

    def forget(self, rank: int) -> None:
        """Cancel the pending releases of a departed worker."""
        for command in self.waiting:
            if isinstance(command, ClippedUpdate):
                command.releases.pop(rank, None)

    def _drain(self) -> list[m.Message]:
        """Take the commands up to the next `ClippedUpdate`, which stays in the queue and asks for its norm."""
        commands: list[m.Message] = []
        while self.waiting and self.squared_norms is None:
            command = self.waiting[0]
            if isinstance(command, ClippedUpdate):
                self.squared_norms = {}
                update = command.update
                commands.append(m.ComputeNorm(update.version, update.terms, update.optimizer_index))
            else:
                commands.append(command)
                self.waiting.popleft()
        return commands


@dataclass(slots=True)
class ServerBackend(CoordinatorBackend):
    """Parameter servers: a contribution is complete once it is announced and every shard has staged its chunks.

    A contribution's `Key` is (worker, incarnation, optimizer index, step). The incarnation tells apart successive
    workers with the same rank.
    """

    servers: int
    shards_per_optimizer: Sequence[int]
    """The number of shards that get a part of each optimizer's gradients. Frozen chunks do not count."""
    remember: bool = False
    """Whether shards keep the weights that they send to each worker, to correct its stale gradient later."""
    report_batch_size: int = 1
    """To save messages, a shard reports its staged contributions only once it has this many. Each update sets it."""
    announced: dict[Key, m.Announce] = field(default_factory=dict)
    """The announcements of the contributions that are not complete yet."""
    staged_on: dict[Key, dict[int, int]] = field(default_factory=dict)
    """For each contribution, the shards that have staged it, each with the number of resent chunks that it has got.

    A worker pushes chunks during the backward pass, and resends those that its script changes before the step.
    """
    commands: CommandQueue = field(init=False)

    def __post_init__(self) -> None:
        self.commands = CommandQueue(self.servers)

    # Contributions ----------------------------------------------------------------------------------------------------

    def announce(self, key: Key, announce: m.Announce) -> Sequence[RoundEvent]:
        self.announced[key] = announce
        return self._pop_if_complete(key)

    def staged(
        self, shard: int, contributions: Iterable[tuple[Key, int]], is_awaited: Callable[[Key], bool]
    ) -> list[Completed]:
        """Record a shard's report: contributions that it has staged, each with its count of resent chunks."""
        completed = []
        for key, resent in contributions:
            if key not in self.staged_on:
                if not is_awaited(key):  # The worker has left, or the contribution is already complete.
                    continue
                self.staged_on[key] = {}
            resent_by_shard = self.staged_on[key]
            # A shard reports a contribution again after resent chunks. The highest count is the latest.
            if resent >= resent_by_shard.get(shard, 0):
                resent_by_shard[shard] = resent
            _, _, optimizer_index, _ = key
            if len(resent_by_shard) == self.shards_per_optimizer[optimizer_index]:
                completed += self._pop_if_complete(key)
        return completed

    def _pop_if_complete(self, key: Key) -> list[Completed]:
        announce = self.announced.get(key)
        if announce is None:
            return []
        # An empty or non-finite gradient is not pushed, so its announcement alone completes it.
        if announce.pushed and not self._is_staged_everywhere(key, announce):
            return []
        self.staged_on.pop(key, None)
        del self.announced[key]
        return [Completed(key, announce)]

    def _is_staged_everywhere(self, key: Key, announce: m.Announce) -> bool:
        """Return whether all shards hold the final gradient.

        `announce.redone` counts the resent chunks by shard, and omits zeros. If it is {1: 2}, the reports {0: 0, 1: 2}
        match it. With {0: 0, 1: 1}, shard 1 still holds an outdated chunk.
        """
        _, _, optimizer_index, _ = key
        resent_by_shard = self.staged_on.get(key, {})
        if len(resent_by_shard) < self.shards_per_optimizer[optimizer_index]:
            return False
        return announce.redone == {shard: count for shard, count in resent_by_shard.items() if count}

    def flush_staged(self) -> list[Action]:
        """Make the shards report each contribution at once, because a full batch of them may never arrive."""
        if self.report_batch_size == 1:
            return []
        self.report_batch_size = 1
        return self.command(m.FlushStaged())

    def drop(self, key: Key) -> list[Action]:
        """Make the shards free a discarded contribution."""
        return self.command(m.DropGradient(key))

    def retire(self, rank: int, incarnation: int, but: tuple[Key, ...]) -> list[Action]:
        """Forget a worker that has stopped training.

        The shards drop all of its contributions except those in `but`, which are deferred to the next update.
        """
        self.announced = {key: announce for key, announce in self.announced.items() if key[0] != rank}
        self.staged_on = {key: shards for key, shards in self.staged_on.items() if key[0] != rank}
        self.commands.forget(rank)
        return self.command(m.ForgetWorker(rank, incarnation, but))

    # Updates ----------------------------------------------------------------------------------------------------------

    def update(
        self, optimizer_index: int, updated: Updated, releases: Mapping[int, m.Release], together: int
    ) -> list[Action]:
        """Make the shards step an optimizer, and release workers.

        Args:
            optimizer_index: The optimizer to step.
            updated: The policy's decision, with the announcements of the contributions that it averages.
            releases: The message for each worker that may continue, by rank.
            together: The next `report_batch_size`, which is how many contributions the next update needs.
        """
        # Each worker runs its own LR scheduler. The hyperparameters come from the one that has got furthest.
        furthest = updated.announced[max(updated.announced, key=_step_then_lowest_rank)]
        need_one_optimizer, need_everything = _split_by_need(releases)
        # A term's `lam` is the strength of the correction for a stale gradient. `groups` has the hyperparameters of the
        # optimizer's parameter groups, and `table_lrs` has the learning rates of the sparse embedding tables.
        update = m.Update(
            version=updated.update.version,
            terms=tuple((term.contribution.key, term.coefficient, term.lam) for term in updated.update.terms),
            groups=furthest.groups,
            lr_scale=updated.update.lr_scale,
            max_value=furthest.max_value,
            table_lrs=furthest.table_lrs,
            optimizer_index=optimizer_index,
            to=tuple(need_one_optimizer),  # The others get their weights by a separate command below.
            remember=self.remember,
            together=together,
        )
        self.report_batch_size = together
        if furthest.max_norm is None:
            return self.command(update) + send_each(need_one_optimizer) + self.release(need_everything)
        clipped = ClippedUpdate(update, furthest.max_norm, dict(releases))  # `partial_norm` sends the releases.
        return self.command(clipped) + self._send_released_weights(need_everything)

    def partial_norm(self, shard: int, reduced: m.PartialNorm) -> list[Action]:
        commands, releases = self.commands.partial_norm(shard, reduced)
        return self._to_shards(commands) + send_each(releases)

    def release(self, releases: Mapping[int, m.Release]) -> list[Action]:
        """Release workers whose weights do not come with an update's command."""
        return self._send_released_weights(releases) + send_each(releases)

    def _send_released_weights(self, releases: Mapping[int, m.Release]) -> list[Action]:
        """Tell the shards to send the weights that these releases refer to, which all come from one decision."""
        out: list[Action] = []
        need_one_optimizer, need_everything = _split_by_need(releases)
        if need_one_optimizer:
            first = next(iter(need_one_optimizer.values()))
            versions = {first.optimizer_index: first.version}
            out += self.command(
                m.SendWeights(tuple(need_one_optimizer), versions, everything=False, remember=self.remember)
            )
        if need_everything:
            first = next(iter(need_everything.values()))
            out += self.send_weights(need_everything, first.versions, everything=True)
        return out

    def send_weights(self, ranks: Iterable[int], versions: tuple[int, ...], everything: bool) -> list[Action]:
        """Make the shards send all optimizers' weights, at these update counts. `everything` adds the frozen ones."""
        return self.command(m.SendWeights(tuple(ranks), dict(enumerate(versions)), everything, self.remember))

    def command(self, command: m.Message | ClippedUpdate) -> list[Action]:
        """Send a command to all shards, as soon as no earlier one waits for a norm."""
        return self._to_shards(self.commands.add(command))

    def _to_shards(self, commands: list[m.Message]) -> list[Action]:
        return [SendTo(("server", index), command) for command in commands for index in range(self.servers)]


def _split_by_need(releases: Mapping[int, m.Release]) -> tuple[dict[int, m.Release], dict[int, m.Release]]:
    """Split releases into those whose workers need only one optimizer's weights, and those that need `everything`.

    A worker needs everything, including frozen weights and other optimizers' weights, after a script has changed the
    model outside `optimizer.step()`.
    """
    need_one_optimizer = {rank: release for rank, release in releases.items() if not release.everything}
    need_everything = {rank: release for rank, release in releases.items() if release.everything}
    return need_one_optimizer, need_everything


def _step_then_lowest_rank(key: Key) -> tuple[int, int]:
    worker, _, _, step = key
    return step, -worker
