"""Save and restore a library's training loop, at the same step on all workers.

As in a plain loop, both happen while the library waits for a batch, so its schedulers and callbacks have all run.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from paceline.errors import DataError, JobError, SaveError, ScriptError
from paceline.train import rng_state
from paceline.train.data.data_fingerprint import DataFingerprint
from paceline.train.library_loop import RunLoop
from paceline.train.lockstep.resumable_loader import ShardedLoader
from paceline.train.lockstep.steps import Lockstep
from paceline.train.resume import script_loops
from paceline.train.resume.checkpointer import keep_nothing
from paceline.train.resume.components import Stateful
from paceline.train.resume.step_loops import NO_LOADER
from paceline.utils.log import notice

VOTE_S = 5.0
"""During local steps, the workers ask each other about this often whether a checkpoint is due."""

MAX_POSTPONED = 1000
POSTPONED = (
    f"a checkpoint has been due for {MAX_POSTPONED} batches. It needs a moment at which the loop draws a batch after "
    "its optimizers have stepped on all earlier ones: do not draw batches ahead, and clear unused gradients"
)
SAME_DATA = (
    "resume with the same data, seed and global batch (batch size x workers x fsdp), or start a new run from the "
    "exported weights"
)
NOTHING = object()


class LibraryState(Stateful, Protocol):
    """A library's counters and callbacks. Weights, optimizers and schedulers are saved as in a plain loop."""

    def batches_ahead(self) -> int:
        """Return how many batches the library holds between two steps."""

    def script_objects(self) -> dict[str, Any]:
        """Return the objects that may be of the script's classes, such as callbacks, for variable capture."""

    def load_hooks(self) -> list[Any]:
        """Return the script's hooks whose variables a checkpoint must hold, because paceline does not call them."""

    def unsaved_callbacks(self) -> list[Any]:
        """Return the callbacks whose state is not part of `state_dict`."""


class LoopCheckpoints:
    """Takes a worker's snapshots, and restores one. Set `batches` as the `open_pass` of the training loader.

    `saved` is the position to resume from, and None once it is reached.
    """

    def __init__(self, lockstep: Lockstep, library: LibraryState) -> None:
        self._lockstep = lockstep
        self._library = library
        self._saves = is_resumed = False
        if isinstance(loop := lockstep.loop, RunLoop):
            self._state = loop.state
            self._loops = loop.loops
            self._loops.loader = self
            self._saves = any(lockstep.worker.job.saves)
            is_resumed = self._state.is_replaying
        self.loader: ShardedLoader | None = None
        """The loader whose completed epochs the script replays. Trainer and Lightning skip them instead."""
        self.saved: dict[str, Any] | None = self._saved_position() if is_resumed else None
        self._next_vote = 0
        self._vote_interval = 1
        self._voted_s = time.monotonic()
        self._postponed = 0
        self._does_data_vary = False
        self._is_checked = False
        self.until_restored = contextlib.ExitStack()
        """Is closed when a resumed script has reached the saved position."""

    def _saved_position(self) -> dict[str, Any]:
        saved: dict[str, Any] = self._state.replay.position.get("library", {})
        if not saved:
            raise ScriptError("This run was saved by a plain training loop", "resume it with the same script")
        if saved["world"] != self._lockstep.world and not saved.get("sizes", [0, None])[1]:
            what = f"The run cannot resume with {self._lockstep.world} data ranks, because its global batch is unknown"
            raise JobError(
                what, f"keep workers x fsdp = {saved['world']}, or start a new run from the exported weights"
            )
        if saved.get("rank", self._lockstep.rank) != self._lockstep.rank:  # A new rank keeps its own random state.
            saved |= {"began": {}, "last": {}}
        if len(set(steps := self._lockstep.gather("resume", saved["lockstep"]["steps"]).values())) > 1:
            raise SaveError(f"The workers saved different steps: {list(steps)}", "delete the newest checkpoint")
        return saved

    @property
    def epoch(self) -> int:
        return -1 if self.loader is None else self.loader.epoch

    # A loop of the script's own, as with accelerate -------------------------------------------------------------------

    def follow(self, loader: ShardedLoader) -> None:
        """Take the loader over which the script itself loops."""
        self.loader = loader
        if self.saved is not None:
            self._state.replay.watch_counts()

    def on_script_pass(self) -> None:
        """Record that the script opens that loader. Raises ResumeError if it has begun beyond the saved position."""
        if self._saves or self.saved is not None:
            self._loops.on_pass()

    def on_empty_epoch(self) -> None:
        """Record that the script's loop gets no batches, because the run has completed this epoch."""
        self._state.replay.on_empty_epoch()

    def check_not_ahead(self, epoch: int, batches: int) -> None:
        """Raise ResumeError if a replaying script moves its loader beyond the saved position."""
        if self.saved is not None and (epoch, batches) > (self.saved["epoch"], self.saved["drawn"]):
            saved = f"batch {self.saved['drawn']} of epoch {self.saved['epoch']}"
            raise script_loops.ahead_error("batch", f"{batches} of epoch {epoch}", saved)

    def consumed_before_resume(self) -> int | None:
        """If the next pass is the interrupted one, return how many of its batches the script's loop has had."""
        if self.saved is None or self.loader is None or self.epoch + 1 < self.saved["epoch"]:
            return None
        self.check_not_ahead(self.saved["epoch"], self.loader.skipped)
        return int(self.saved["drawn"]) - self.loader.skipped

    def dummies(self, batch: Any, consumed: int, length: int) -> Iterator[Any]:
        """Yield what lets the index of the script's loop continue, before the first `batch` of that pass."""
        return self._state.replay.dummies(batch, consumed, length)

    def skip_completed_epoch(self) -> bool:
        """Skip the script's next pass, and return True, if it was trained on before the checkpoint."""
        if self.saved is None or self.loader is None:
            return False
        if self.epoch + 1 >= self.saved["epoch"] or self.epoch + 1 in self.saved["peeks"]:
            return False
        self.watch_variables()
        self._state.skip_epoch()
        self._restore_order(self.loader, self.saved)
        self.loader.skip_epoch()
        # A train function may tell a replayed epoch by its empty totals. A command would divide by them.
        self._state.scores.replay(self.epoch, with_totals=bool(self._lockstep.worker.job.command))
        return True

    @property
    def _records_scores(self) -> bool:
        return self.loader is not None and self._lockstep.is_prepared

    # Any library's loop -----------------------------------------------------------------------------------------------

    def keep(self, name: str, thing: Any) -> None:
        """Add an object of the library to the checkpoints, if the run saves or restores any."""
        if self._saves or self.saved is not None:
            with self._state.checkpointer.refusing_on_error():
                self._state.components.keep(name, thing)

    def watch_variables(self) -> None:
        """Record the initial values of the script's variables, if the run saves or restores them."""
        if self._lockstep.is_prepared and (self._saves or self.saved is not None):
            variables = self._state.components.variables
            variables.roots = {"library": self._library.script_objects()}
            variables.libraries.hooks = self._library.load_hooks()
            variables.libraries.callbacks = self._library.unsaved_callbacks()
            self._state.begin_pass()

    def batches(self, loader: ShardedLoader) -> Iterator[Any]:
        """Yield one pass over `loader`, or the rest of the interrupted pass."""
        self._take_fingerprint(loader)
        saved = self.saved
        ahead = self._library.batches_ahead()
        if saved is not None:
            self._restore_order(loader, saved)
        is_peek = saved is not None and self.loader is not None and self.epoch + 1 < saved["epoch"]
        if is_peek or (saved is None and not self._saves):
            yield from loader.read()
            return
        self.watch_variables()
        loader.bookmarks.is_recording = self._saves
        loader.sampler_state.track()
        position: dict[str, Any]
        if saved is None:
            position = {"epoch": loader.epoch + 1, "drawn": loader.skipped, "began": rng_state.states(), "last": {}}
            if self._records_scores:
                self._state.scores.record_start(position["epoch"])
            batches = loader.read()
        else:
            position = {key: saved[key] for key in ("epoch", "drawn", "began", "last")}
            batches, last = self._seek(loader, saved, ahead)
            yield from last
            self._restore(loader, saved)
        self._next_vote = 0
        while True:
            is_first_batch = len(loader.pending) == ahead
            keep_step_start: Callable[[], None] = keep_nothing
            if is_first_batch and self._keeps_step_starts():
                read_position = functools.partial(self._position, loader, position)
                keep_step_start = self._state.checkpointer.copy_step_start(read_position, loader, position["drawn"])
            is_due = is_first_batch and self._is_due()
            state = self._state.checkpointer.snapshot(self._position(loader, position)) if is_due else None
            if not self._is_checked and self._lockstep.steps:
                self._is_checked = True
                # This raises now if a later checkpoint would fail.
                self._state.checkpointer.snapshot(self._position(loader, position))
            position |= {"last": rng_state.states(), "drawn": position["drawn"] + 1}
            if (batch := next(batches, NOTHING)) is NOTHING:
                if self._records_scores:
                    self._state.scores.record_end(position["epoch"])
                return
            keep_step_start()
            if state is not None:
                self._state.checkpointer.submit(state)
            self._count_postponed(is_due)
            yield batch
            self._state.replay.after_batch()

    # Saving -----------------------------------------------------------------------------------------------------------

    def _keeps_step_starts(self) -> bool:
        lockstep = self._lockstep
        return lockstep.worker.job.has_elastic_machines and lockstep.is_prepared and lockstep.is_between_steps

    def _is_due(self) -> bool:
        lockstep = self._lockstep
        if not (self._saves and lockstep.is_prepared):
            return False
        if not lockstep.worker.steps_locally:
            return self._is_ready()  # the next update invalidates a snapshot that not all workers took
        if lockstep.steps < self._next_vote:
            return False
        step_s = max(time.monotonic() - self._voted_s, 1e-6) / self._vote_interval
        interval = max(1, min(2 * self._vote_interval, int(VOTE_S / step_s)))
        ready, intervals = zip(*lockstep.gather("checkpoint vote", [self._is_ready(), interval]).values(), strict=True)
        self._vote_interval = min(intervals)
        self._voted_s = time.monotonic()
        self._next_vote = lockstep.steps + self._vote_interval
        # A vote may be about the previous checkpoint, whose end has reached every worker only now.
        return all(ready) and all(lockstep.gather("checkpoint", self._is_ready()).values())

    def _is_ready(self) -> bool:
        return self._state.checkpointer.is_due and self._lockstep.is_between_steps

    def _count_postponed(self, was_taken: bool) -> None:
        is_waiting = not was_taken and self._state.checkpointer.is_due and not self._lockstep.worker.steps_locally
        self._postponed = self._postponed + 1 if is_waiting else 0
        if self._postponed == MAX_POSTPONED:
            notice(POSTPONED)

    def _position(self, loader: ShardedLoader, position: dict[str, Any]) -> dict[str, Any]:
        library = position | {
            "rank": self._lockstep.rank,
            "world": self._lockstep.world,
            "seed": loader.seed,
            "draws": loader.draws.state_dict(),
            "sizes": loader.sizes,
            "first_epoch": loader.first_epoch,
            "peeks": loader.peeks_so_far(is_in_pass=position["drawn"] > 0),
            "layout": loader.layout,
            "digest": loader.digest,
            "bookmark": loader.bookmark(position["drawn"]),
            "sampler": loader.sampler_state.state_dict(),
            "lockstep": self._lockstep.state_dict(),
            "history": self._state.scores.state_dict(),
            "state": self._library.state_dict(),
        }
        loop = self._loops.position() | {"epoch": position["epoch"], "library": library}
        return NO_LOADER | loop

    # Restoring --------------------------------------------------------------------------------------------------------

    def _restore_order(self, loader: ShardedLoader, saved: dict[str, Any]) -> None:
        """Restore the sampler and the seed. Older checkpoints have no seed, because the job's decided the order."""
        loader.sampler_state.track(saved.get("sampler"))
        loader.draws.load_state_dict(saved.get("draws"))
        seed = saved.get("seed")
        loader.seed = self._lockstep.worker.job.seed if seed is None else seed

    def keep_global_batch(self, accumulation_before: int, accumulation: int) -> None:
        """Convert the saved position to micro-batches of another size, of which a step has `accumulation`."""
        assert self.saved is not None
        items, size = self.saved.get("sizes", [0, None])
        if not size or size * accumulation_before % accumulation:
            what = f"Gradient accumulation over {accumulation} batches changes the saved run's global batch"
            raise ScriptError(what, f"set it to {accumulation_before}")
        drawn = -(-self.saved["drawn"] // accumulation_before) * accumulation
        size = size * accumulation_before // accumulation
        drawn = min(drawn, -(-items // size)) if items else drawn
        self.saved |= {"sizes": [items, size], "drawn": drawn, "digest": self.saved["digest"] if items else ""}

    def _take_fingerprint(self, loader: ShardedLoader) -> None:
        """Let checkpoints hold a summary of the data, with which a resume compares its own."""
        is_tracked = self._saves or self.saved is not None
        if not is_tracked or self._lockstep.world > 1 or self._does_data_vary:  # Workers may each have their own.
            return
        fingerprint = DataFingerprint(loader.unsharded)
        fingerprint.is_enforced = not self._lockstep.worker.job.accept_changes
        earlier = self._state.components.data.state_dict()
        # Data that the script itself changes between epochs says nothing about what a resume has been given.
        self._does_data_vary = bool(earlier) and earlier != fingerprint.state_dict()
        self._state.components.data = DataFingerprint(None) if self._does_data_vary else fingerprint

    def _seek(self, loader: ShardedLoader, saved: dict[str, Any], ahead: int) -> tuple[Iterator[Any], list[Any]]:
        """Repeat the draws before the checkpoint. Return the remaining batches, and those that the library held."""
        is_known = saved.get("sizes", [0, None])[1] is not None
        if loader.sizes != saved["sizes"] if is_known else loader.layout != saved["layout"]:
            what = f"The training loader has {loader.layout} on {self._lockstep.world} data ranks"
            raise DataError(f"{what}, but had {saved['layout']} on {saved['world']}", SAME_DATA)
        loader.skipped = 0
        loader.seek(saved["first_epoch"], saved["epoch"], saved["peeks"])
        loader.sampler_state.resume(saved["epoch"])
        rng_state.restore(saved["began"])
        if saved["world"] == self._lockstep.world and saved["digest"]:  # Otherwise the batches have another size.
            loader.bookmarks.resume_from(saved.get("bookmark"))
        first = loader.first_to_repeat(saved["drawn"])
        batches = loader.read(first)
        last = []
        for index in range(first, saved["drawn"]):
            if index == saved["drawn"] - 1:
                rng_state.restore(saved["last"])
            loader.pending.clear()
            last = [next(batches, NOTHING)]
            if last[0] is NOTHING:
                raise DataError(f"The data ends after {index} batches, but {saved['drawn']} were read", SAME_DATA)
        if not ahead:
            loader.pending.clear()
        return batches, last[:ahead]

    def _restore(self, loader: ShardedLoader, saved: dict[str, Any]) -> None:
        is_comparable = loader.sizes[0] is not None or (saved["world"] == self._lockstep.world and saved["digest"])
        if saved["drawn"] and is_comparable and loader.digest != saved["digest"]:
            raise DataError(f"The order of examples in epoch {saved['epoch']} differs from the saved run's", SAME_DATA)
        script_loops.check_counters(self._state.replay.position["loops"])
        self._lockstep.load_state_dict(saved["lockstep"])
        self._library.load_state_dict(saved["state"])
        self._state.restore()
        self.saved = None
        self.until_restored.close()
