"""A worker's next parameters on their way: taken in as they come, waited for at the step's end or layer by layer."""

from __future__ import annotations

import functools
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from torch import nn

from paceline.client.client import Client
from paceline.exchange.servers.sharing import Sharing
from paceline.exchange.servers.values import Values
from paceline.protocol.contributor import Do
from paceline.protocol.with_shards import Receive, WithShards
from paceline.state.replica import Replica
from paceline.watch.meter import Meter


class Awaited(dict[str, "nn.Parameter | None"]):
    """A module's own parameters, of which each look through the module first waits until its values are here."""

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
    """A module's hooks; copies and pickles of the module are without those that wait for values."""

    def __reduce__(self) -> Any:
        return OrderedDict, ([(key, hook) for key, hook in self.items() if not isinstance(hook, Wait)],)


class Wait:
    """A hook that calls `wait` and changes nothing."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait

    def __call__(self, *_: Any) -> None:
        self._wait()


class Puller:
    """Takes the values of one version after another into the model. Once hooked, a module's forward, and whoever takes
    a parameter from it, waits for the module's own pieces only. Parameters of modules that are not called are
    waited for before the model's forward."""

    def __init__(
        self,
        replica: Replica,
        client: Client,
        talks: WithShards,
        values: Values,
        sharing: Sharing | None,
        meter: Meter,
    ) -> None:
        self._replica = replica
        self._layout = replica.layout
        self._client = client
        self._talks = talks
        self._arrived = talks.arrived
        self._values = values
        self._sharing = sharing
        self._meter = meter
        self._late = False

    def hook(self, model: nn.Module) -> None:
        """From now on, let the forward passes of the model, or of several in a list, wait."""
        self._late = True
        tensors = {id(self._replica.parameter(i)): i for i in range(len(self._replica.spec.tensors))}
        pieces: dict[int, set[int]] = {}
        buffers = {piece.index for piece in self._layout.pieces if piece.kind == "buffer"}
        for piece in self._layout.pieces:
            for part in piece.slices if piece.kind != "buffer" else ():
                pieces.setdefault(part.tensor, set()).add(piece.index)
        unused = set(pieces)
        called = list(model) if isinstance(model, nn.ModuleList) else [model]
        for module in model.modules():
            own = {tensors[id(p)] for p in module.parameters(recurse=False)}
            if own or module in called:
                needs = set().union(*(pieces[i] for i in own))
                module._forward_pre_hooks = Hooks(module._forward_pre_hooks)
                module.register_forward_pre_hook(Wait(functools.partial(self._called, needs, own, unused)))
                module._parameters = Awaited(module._parameters, functools.partial(self.need, needs))
        rest = Wait(lambda: self.need(buffers.union(*(pieces[i] for i in unused))))
        for module in called:
            module.register_forward_pre_hook(rest, prepend=True)
            module._forward_hooks = Hooks(module._forward_hooks)
            module.register_forward_hook(Wait(self.finish))

    def _called(self, needs: set[int], own: set[int], unused: set[int]) -> None:
        """A module with these tensors is about to compute."""
        unused.difference_update(own)
        self.need(needs)

    def begin(self) -> None:
        """New values are coming. Waits for them, unless forward passes do that."""
        if not self._late:
            self.finish()

    def finish(self) -> None:
        """Wait for all that is still missing."""
        self.need(self._arrived.missing)

    def need(self, pieces: set[int]) -> None:
        """Wait for these pieces, and take in whatever comes meanwhile."""
        if self._arrived.missing & pieces:
            self._client.hold(self._talks.need(pieces), self._do)

    def _do(self, do: Do) -> None:
        assert isinstance(do, Receive)
        self.receive(do.pieces)

    def receive(self, pieces: frozenset[int]) -> None:
        """Take values into the model as they come, until these pieces are there."""
        with self._meter.waiting():
            while self._arrived.missing & pieces:
                for values, source in self._values.wait():
                    piece = self._layout.pieces[values.piece]
                    if source is not None and (piece.kind != "buffer" or piece.part == self._arrived.newest):
                        self._replica.load(piece, source)
        if not self._arrived.missing:
            self._replica.came()
            if self._sharing is not None:
                for server, number in self._values.sent.items():
                    self._sharing.took(server, number)
