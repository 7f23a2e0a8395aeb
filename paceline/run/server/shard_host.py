"""Create and replace a server's shard: its part of the model's weights and optimizer state.

A server starts without a shard, because only the workers know the model. Once they have described it, the coordinator
sends `SetUpShard`. If the script calls `prepare` again, it starts another *training phase*: the coordinator then sends
`ClearShard`, and sets up a new shard. `ShardDriver` does the shard's work in between.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline.job import Job
from paceline.launching.script.loading import SCRIPT_MODULE
from paceline.links.transport import EventLoop, Link
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import Member
from paceline.store.checkpoints.checkpoint_folder import Checkpoint

if TYPE_CHECKING:
    from paceline.run.server.shard_driver import ShardDriver


def import_shard_driver() -> type[ShardDriver]:
    """Import PyTorch and all else that a shard needs. That takes seconds, which a server without weights saves."""
    from paceline.run.server.shard_driver import ShardDriver

    return ShardDriver


class ShardHost:
    """Holds the shard of server `index`, on that server's event loop.

    Args:
        links: The connected processes.
        notify: Sends a message to the coordinator.
        soon: Defers a call on the event loop.
        load_script: Imports the user's script.

    Attributes:
        driver: The shard of the current training phase, if it has been set up.
        checkpoint: The checkpoint from which the run resumes, until that training phase ends.
    """

    def __init__(
        self,
        index: int,
        job: Job,
        loop: EventLoop,
        links: Mapping[Member, Link],
        notify: Callable[[m.Message], None],
        soon: Callable[..., None],
        load_script: Callable[[], object],
        folder: Path,
        checkpoint: Checkpoint | None,
    ) -> None:
        self.driver: ShardDriver | None = None
        self.checkpoint = checkpoint
        self._index = index
        self._job = job
        self._loop = loop
        self._links = links
        self._notify = notify
        self._soon = soon
        self._load_script = load_script
        self._folder = folder
        self._earlier_totals: dict[str, Any] = {"updates": 0, "apply_s": 0.0, "cpu_s": 0.0}
        """The `summary` of the training phases that have ended."""

    def set_up(self, setup: m.SetUpShard) -> None:
        """Build the shard, and tell the coordinator. The imports are slow, so heartbeats continue during them."""
        script_prefixes = ("__main__:", f"{SCRIPT_MODULE}:")
        script_defines_optimizer = any(each.cls.startswith(script_prefixes) for each in setup.spec.optimizers)
        if self._job.via == "servers" and script_defines_optimizer:  # The shard will rebuild that optimizer.
            self._loop.run_blocking(self._load_script)
        driver_class = self._loop.run_blocking(import_shard_driver)
        self.driver = driver_class(
            self._index,
            self._job,
            setup,
            loop=self._loop,
            links=self._links,
            notify=self._notify,
            soon=self._soon,
            folder=self._folder,
            checkpoint=self.checkpoint,
        )
        self._notify(m.ShardReady())

    def clear(self) -> None:
        """Drop the shard at the end of a training phase, with the record of which weights each worker has."""
        self._earlier_totals = self.summary()
        self.driver = None
        self.checkpoint = None
        for link in self._links.values():
            link.peer.forget_weights()

    def summary(self) -> dict[str, Any]:
        """Add up the work of this server's shards in all training phases."""
        current = self.driver.summary() if self.driver is not None else {}
        return {key: earlier + current.get(key, 0) for key, earlier in self._earlier_totals.items()}
