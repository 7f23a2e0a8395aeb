"""Load new weights from the parameter servers, at the end of a step or layer by layer in the next forward pass."""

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


class AwaitedParameters(dict[str, "nn.Parameter | None"]):
    """Replaces `module._parameters`, so that reading a parameter waits for its new weights."""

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
    """A module's hook dictionary that omits each `WaitHook` from copies and pickles."""

    def __reduce__(self) -> Any:
        return OrderedDict, ([(key, hook) for key, hook in self.items() if not isinstance(hook, WaitHook)],)


class WaitHook:
    """A hook that calls `wait` and changes nothing."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait

    def __call__(self, *_: Any) -> None:
        self._wait()


class Puller:
    """Loads chunks into the model as they arrive.

    After `install_hooks`, each module waits only for its own chunks. The model's forward pass first waits for the
    parameters of modules that are never called.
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
        self._is_lazy = False
        self._begun_s: float | None = None
        self.deferred_s = 0.0
        """How long the worker computed after the last `begin`, until it needed some of the new weights."""

    def install_hooks(self, model: nn.Module) -> None:
        """Defer waiting to the forward passes of the model, or of each model in a ModuleList."""
        self._is_lazy = True
        tensors = {id(self._replica.parameter(i)): i for i in range(len(self._replica.spec.tensors))}
        chunks: dict[int, set[int]] = {}
        buffers = {chunk.index for chunk in self._layout.chunks if chunk.kind == "buffer"}
        for chunk in self._layout.chunks:
            for part in chunk.slices if chunk.kind != "buffer" else ():
                chunks.setdefault(part.tensor, set()).add(chunk.index)
        unused = set(chunks)
        called = list(model) if isinstance(model, nn.ModuleList) else [model]
        for module in model.modules():
            own = {tensors[id(p)] for p in module.parameters(recurse=False)}
            if own or module in called:
                needs = set().union(*(chunks[i] for i in own))
                module._forward_pre_hooks = Hooks(module._forward_pre_hooks)
                module.register_forward_pre_hook(WaitHook(functools.partial(self._before_forward, needs, own, unused)))
                module._parameters = AwaitedParameters(module._parameters, functools.partial(self.wait_for, needs))
        rest = WaitHook(lambda: self.wait_for(buffers.union(*(chunks[i] for i in unused))))
        for module in called:
            module.register_forward_pre_hook(rest, prepend=True)
            module._forward_hooks = Hooks(module._forward_hooks)
            module.register_forward_hook(WaitHook(self.finish))

    def _before_forward(self, needs: set[int], own: set[int], unused: set[int]) -> None:
        unused.difference_update(own)
        self.wait_for(needs)

    def begin(self) -> None:
        """Wait for a step's new weights, unless the forward hooks will."""
        self._begun_s = time.perf_counter()
        if not self._is_lazy:
            self.finish()

    def finish(self) -> None:
        """Wait for all missing chunks."""
        self.wait_for(self._arrived.missing)

    def wait_for(self, chunks: set[int]) -> None:
        """Wait for these chunks, rejoining if this worker has timed out."""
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
                for values, source in self._receiver.wait():
                    chunk = self._layout.chunks[values.chunk]
                    if source is not None and (chunk.kind != "buffer" or chunk.optimizer_index == self._arrived.newest):
                        self._replica.load(chunk, source)
        if not self._arrived.missing:
            self._replica.finish_load()
            if self._segment is not None:
                for server, number in self._receiver.sent.items():
                    self._segment.acknowledge(server, number)


def upload(client: Client, replica: Replica, indices: Sequence[int] | None = None) -> None:
    """Seed the servers with the initial weights of the chunks at `indices`, or of all chunks."""
    chunks = replica.layout.chunks if indices is None else [replica.layout.chunks[index] for index in indices]
    client.send_to_shards([(c.shard, c.index, m.InitialChunk(c.index), replica.values(c)) for c in chunks])
