"""Load new weights from the parameter servers, at the end of a step or layer by layer in the next forward pass.

After an update, the servers send the new weights without being asked. They come in *chunks*, each of which holds slices
of one or more tensors. A chunk is *missing* from when the worker learns of the update until it is loaded.

`ServerExchange` in `worker.py` owns the `Puller`, and calls `begin` at the end of `optimizer.step()`. Normally that
waits for all chunks. With `overlap = "full"` it returns at once, so that the download overlaps with the next forward
pass. The hooks in `weight_hooks.py` then make each module wait for its own chunks.

A wait goes through `ServerProtocol`, which rejoins the run if this worker has timed out. The protocol does no I/O, but
yields commands. So `wait_for` runs the protocol, which yields `ReceiveWeights` to `execute`, which calls `receive`.
"""

import time
from collections.abc import Sequence

from torch import nn

from paceline.client.connection import Client
from paceline.model.replica.cpu import Replica
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Command
from paceline.protocol.worker.servers import ReceiveWeights, ServerProtocol, Upload
from paceline.store.events.time_breakdown import Meter
from paceline.workers.servers.shared_memory import GradientSegment
from paceline.workers.servers.weight_hooks import install_weight_hooks
from paceline.workers.servers.weight_receiver import WeightReceiver


class Puller:
    """Loads chunks into the model as they arrive.

    Args:
        replica: The worker's model, seen as chunks.
        client: The connection to the servers.
        protocol: Knows which chunks are missing, and how to rejoin the run after a timeout.
        receiver: Receives the chunks' bytes.
        segment: This worker's shared memory, if servers on its host have mapped it.
        meter: Records the time spent waiting.
    """

    def __init__(
        self,
        replica: Replica,
        client: Client,
        protocol: ServerProtocol,
        receiver: WeightReceiver,
        segment: GradientSegment | None,
        meter: Meter,
    ) -> None:
        self._replica = replica
        self._layout = replica.layout
        self._client = client
        self._protocol = protocol
        self._arrivals = protocol.arrived
        """Holds `missing`, the indices of the missing chunks. The protocol adds to that set when it learns of an
        update, and `receiver.wait()` removes the chunks that it returns."""
        self._receiver = receiver
        self._segment = segment
        self._meter = meter
        self._has_hooks = False
        self._begun_s: float | None = None
        """The time of the last `begin`, until the worker first needs some of the new weights."""
        self.deferred_s = 0.0
        """How long the worker computed after the last `begin`, until it needed some of the new weights. `auto_codec.py`
        chooses the compression, and does not count this part of the download as time lost."""

    def install_hooks(self, model: nn.Module) -> None:
        """Make `begin` return at once, and the model's forward pass wait for each chunk where it needs it."""
        self._has_hooks = True
        install_weight_hooks(model, self._replica, wait_for=self.wait_for, wait_for_all=self.finish)

    def begin(self) -> None:
        """Wait for a step's new weights, unless the forward hooks will."""
        self._begun_s = time.perf_counter()
        if not self._has_hooks:
            self.finish()

    def finish(self) -> None:
        """Wait for all missing chunks."""
        self.wait_for(self._arrivals.missing)

    def wait_for(self, chunks: set[int]) -> None:
        """Wait until the chunks with these indices are loaded. Rejoin the run if this worker has timed out."""
        if self._arrivals.missing & chunks:
            self._client.run(self._protocol.wait_for(chunks), self.execute)

    def execute(self, command: Command) -> None:
        """Carry out the commands of `ServerProtocol` that move weights, and ignore the others.

        `ServerExchange` also passes on the commands of joining. The servers of a new run have no weights, so they ask
        the first workers to upload theirs.
        """
        if isinstance(command, Upload):
            upload(self._client, self._replica, command.chunks)
        elif isinstance(command, ReceiveWeights):
            self.receive(command.chunks)

    def receive(self, chunks: frozenset[int]) -> None:
        """Load arriving chunks into the model until none of these is missing."""
        if self._begun_s is not None:
            self.deferred_s = time.perf_counter() - self._begun_s
            self._begun_s = None
        with self._meter.waiting():
            while self._arrivals.missing & chunks:
                for message, source in self._receiver.wait():
                    if source is None:  # The server has left out a frozen chunk that the model already holds.
                        continue
                    chunk = self._layout.chunks[message.chunk]
                    # With several optimizers, each one's weights come with a copy of the module buffers. Only the
                    # copy of the optimizer that was updated last (`newest`) is valid.
                    is_outdated = chunk.kind == "buffer" and chunk.optimizer_index != self._arrivals.newest
                    if not is_outdated:
                        self._replica.load(chunk, source)
        if not self._arrivals.missing:
            self._on_all_loaded()

    def _on_all_loaded(self) -> None:
        self._replica.finish_load()  # It samples the weights, to notice if the script changes them later.
        if self._segment is not None:
            # The weights are copied out of the servers' shared memory, so the servers may overwrite it.
            for server, sequence_number in self._receiver.last_received.items():
                self._segment.acknowledge(server, sequence_number)


def upload(client: Client, replica: Replica, indices: Sequence[int] | None = None) -> None:
    """Seed the servers with the initial weights of the chunks at `indices`, or of all chunks."""
    chunks = replica.layout.chunks if indices is None else [replica.layout.chunks[index] for index in indices]
    frames = [(chunk.shard, chunk.index, m.InitialChunk(chunk.index), replica.values(chunk)) for chunk in chunks]
    client.send_to_shards(frames)
