"""Load new weights from the parameter servers, at the end of a step or layer by layer in the next forward pass.

After an update, the servers send the new weights without being asked. They come in *chunks*, each of which holds slices
of one or more tensors. A chunk is *missing* from when the worker learns of the update until it is loaded.

`ServerExchange` in `worker.py` owns the `Puller`, and calls `begin` at the end of `optimizer.step()`. Normally that
waits for all chunks. With `overlap = "full"` it returns at once, so that the download overlaps with the next forward
pass. The hooks from `install_hooks` then make each module wait for its own chunks.
"""

from __future__ import annotations

import functools
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from paceline.artifacts.events.time_breakdown import Meter
from paceline.exchange.client.connection import Client
from paceline.exchange.servers.shared_memory import GradientSegment
from paceline.exchange.servers.weight_receiver import WeightReceiver
from paceline.model.replica.cpu import Replica
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Command
from paceline.protocol.worker.servers import ReceiveWeights, ServerProtocol, Upload
from paceline.torch_private import (
    forward_hooks,
    forward_pre_hooks,
    own_parameters,
    set_forward_hooks,
    set_forward_pre_hooks,
    set_own_parameters,
)


class AwaitedParameters(dict[str, "nn.Parameter | None"]):
    """Replaces `module._parameters`, so that reading a parameter waits for its new weights.

    A forward hook is not enough, because a script or another module can read `module.weight` without calling `module`.
    Copies and pickles of the model get a plain dictionary.
    """

    def __init__(self, inner: dict[str, nn.Parameter | None], wait: Callable[[], None]) -> None:
        super().__init__(inner)
        self._wait = wait

    def __getitem__(self, name: str) -> nn.Parameter | None:
        self._wait()
        return super().__getitem__(name)

    def items(self) -> Any:
        self._wait()
        return super().items()

    def values(self) -> Any:
        self._wait()
        return super().values()

    def __reduce__(self) -> Any:
        return dict, (dict(self.items()),)


class Hooks(OrderedDict[int, Any]):
    """A module's hook dictionary that omits each `WaitHook`, so that the model can still be copied and pickled."""

    def __reduce__(self) -> Any:
        others = [(key, hook) for key, hook in self.items() if not isinstance(hook, WaitHook)]
        return OrderedDict, (others,)


class WaitHook:
    """A hook that calls `wait` and changes nothing."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait

    def __call__(self, *_: Any) -> None:
        self._wait()


class Puller:
    """Loads chunks into the model as they arrive.

    Args:
        replica: The worker's model, seen as chunks.
        client: The connection to the servers.
        protocol: Knows which chunks are missing, and how to rejoin the run after a timeout.
        values: Receives the chunks' bytes.
        segment: This worker's shared memory, if servers on its host have mapped it.
        meter: Records the time spent waiting.
    """

    def __init__(
        self,
        replica: Replica,
        client: Client,
        protocol: ServerProtocol,
        values: WeightReceiver,
        segment: GradientSegment | None,
        meter: Meter,
    ) -> None:
        self._replica = replica
        self._layout = replica.layout
        self._client = client
        self._protocol = protocol
        self._arrived = protocol.arrived
        self._receiver = values
        self._segment = segment
        self._meter = meter
        self._has_hooks = False
        self._begun_s: float | None = None
        """The time of the last `begin`, until the worker first needs some of the new weights."""
        self.deferred_s = 0.0
        """How long the worker computed after the last `begin`, until it needed some of the new weights."""

    def install_hooks(self, model: nn.Module) -> None:
        """Defer waiting to the forward passes of the model, or of each model in a ModuleList.

        A module with parameters waits for their chunks when it is called. The whole model first waits for the buffers,
        and for the parameters of modules that have never been called. At its end, it waits for all that is left.
        """
        self._has_hooks = True
        tensor_count = len(self._replica.spec.tensors)
        tensor_by_id = {id(self._replica.parameter(tensor)): tensor for tensor in range(tensor_count)}
        buffer_chunks: set[int] = set()
        chunks_by_tensor: dict[int, set[int]] = {}
        for chunk in self._layout.chunks:
            if chunk.kind == "buffer":
                buffer_chunks.add(chunk.index)
                continue
            for span in chunk.slices:
                chunks_by_tensor.setdefault(span.tensor, set()).add(chunk.index)

        uncalled_tensors = set(chunks_by_tensor)  # Each module removes its own when it is called.
        roots = list(model) if isinstance(model, nn.ModuleList) else [model]
        for module in model.modules():
            tensors = {tensor_by_id[id(parameter)] for parameter in module.parameters(recurse=False)}
            if not tensors and module not in roots:
                continue
            chunks = set().union(*(chunks_by_tensor[tensor] for tensor in tensors))
            before_module = functools.partial(self._before_module, chunks, tensors, uncalled_tensors)
            set_forward_pre_hooks(module, Hooks(forward_pre_hooks(module)))
            module.register_forward_pre_hook(WaitHook(before_module))
            wait = functools.partial(self.wait_for, chunks)
            set_own_parameters(module, AwaitedParameters(own_parameters(module), wait))

        def before_root() -> None:
            self.wait_for(buffer_chunks.union(*(chunks_by_tensor[tensor] for tensor in uncalled_tensors)))

        for root in roots:
            root.register_forward_pre_hook(WaitHook(before_root), prepend=True)
            set_forward_hooks(root, Hooks(forward_hooks(root)))
            root.register_forward_hook(WaitHook(self.finish))

    def _before_module(self, chunks: set[int], tensors: set[int], uncalled_tensors: set[int]) -> None:
        uncalled_tensors.difference_update(tensors)
        self.wait_for(chunks)

    def begin(self) -> None:
        """Wait for a step's new weights, unless the forward hooks will."""
        self._begun_s = time.perf_counter()
        if not self._has_hooks:
            self.finish()

    def finish(self) -> None:
        """Wait for all missing chunks."""
        self.wait_for(self._arrived.missing)

    def wait_for(self, chunks: set[int]) -> None:
        """Wait for these chunks. The protocol rejoins if this worker has timed out, and leads to `receive`."""
        if self._arrived.missing & chunks:
            self._client.run(self._protocol.wait_for(chunks), self.execute)

    def execute(self, command: Command) -> None:
        """Carry out the commands of `ServerProtocol` that move weights, and ignore the others."""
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
            while self._arrived.missing & chunks:
                for message, source in self._receiver.wait():
                    if source is None:  # The model already holds these values.
                        continue
                    chunk = self._layout.chunks[message.chunk]
                    # Each optimizer's weights come with the buffers, and only those of the newest update apply.
                    if chunk.kind != "buffer" or chunk.optimizer_index == self._arrived.newest:
                        self._replica.load(chunk, source)
        if self._arrived.missing:
            return
        self._replica.finish_load()
        if self._segment is not None:
            # The weights are copied out of the servers' shared memory, so the servers may overwrite it.
            for server, number in self._receiver.sent.items():
                self._segment.acknowledge(server, number)


def upload(client: Client, replica: Replica, indices: Sequence[int] | None = None) -> None:
    """Seed the servers with the initial weights of the chunks at `indices`, or of all chunks."""
    chunks = replica.layout.chunks if indices is None else [replica.layout.chunks[index] for index in indices]
    frames = [(chunk.shard, chunk.index, m.InitialChunk(chunk.index), replica.values(chunk)) for chunk in chunks]
    client.send_to_shards(frames)
