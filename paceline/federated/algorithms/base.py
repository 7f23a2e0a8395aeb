"""The `Algorithm` base class with its client and server hooks, and the parser for settings such as "fedprox:0.1"."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.config.values import convert, field_types
from paceline.errors import JobError, nearest
from paceline.utils.user_input import canonical

Tensors = dict[str, Tensor]


@dataclass
class LocalRound:
    """One client's training in one round, as the client hooks of an algorithm see it."""

    parameters: Mapping[str, Tensor]
    """The model's live parameters that are trained and shared, by name."""
    start: Mapping[str, Tensor]
    """The global weights. Read only."""
    received: Mapping[str, Tensor]
    """The result of `Algorithm.broadcast`. Read only."""
    state: Tensors
    """The client's durable state. Replace entries, and never change a tensor in place."""
    steps: int = 0
    scratch: Tensors = field(default_factory=dict)
    """Tensors that last for this round."""

    def gradients(self, optimizer: Optimizer) -> Iterator[tuple[str, Tensor]]:
        """Yield the name and dense gradient of each shared parameter that `optimizer` is about to update."""
        stepped = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        for name, parameter in self.parameters.items():
            if id(parameter) in stepped and parameter.requires_grad:
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
                elif parameter.grad.is_sparse:
                    parameter.grad = parameter.grad.to_dense()
                yield name, parameter.grad.detach()


@dataclass(frozen=True)
class Average:
    """A round's aggregated updates in float64. Complex numbers are pairs in a last dimension."""

    delta: Tensors
    """Local minus global weights, for trained parameters only."""
    extras: Tensors
    clients: int


@dataclass(frozen=True)
class Algorithm:
    """Base class of federated optimization algorithms. The default hooks are federated averaging.

    To add an algorithm, write a frozen dataclass that inherits from this one, sets `kind` and is decorated with
    `register`. Its fields are its settings, in the order of the short form `kind:first,second`. The server and all
    clients must import its module.

    An instance holds no state. The server's `state` dict is checkpointed, and a client keeps `LocalRound.state`. Hooks
    replace their entries and never change a tensor in place, so that a round can be discarded.
    """

    kind: ClassVar[str]
    uniform: ClassVar[bool] = False
    """The algorithm requires equal weights for all clients."""
    asynchronous: ClassVar[bool] = False
    """Clients keep training while the global model advances."""

    @property
    def corrects_gradients(self) -> bool:
        """Whether clients need to call `before_step`."""
        return type(self).before_step is not Algorithm.before_step

    @property
    def sends_extras(self) -> bool:
        """Whether clients send more than their model delta."""
        return type(self).extras_like is not Algorithm.extras_like

    def before_step(self, local: LocalRound, optimizer: Optimizer) -> None:
        """Client: correct the gradients just before an optimizer step."""

    def finish(self, local: LocalRound, delta: Tensors) -> Tensors:
        """Client: return the extra tensors to send after training. Entries of `delta` may be replaced."""
        return {}

    def extras_like(self, parameters: Tensors) -> Tensors:
        """Return tensors with the names and shapes of the result of `finish`."""
        return {}

    def broadcast(self, state: Tensors, population: int) -> Tensors:
        """Server: return the tensors to send with the weights. `population` is the number of enrolled clients."""
        return {}

    def step(self, average: Average, state: Tensors) -> Tensors:
        """Server: return the change to add to each trained parameter."""
        return average.delta

    def on_revoke(self, state: Tensors) -> None:
        """Server: adjust the state before the first round without a revoked client."""

    def require(self, name: str, holds: bool, expected: str) -> None:
        """Raise JobError unless the setting `name` is finite and `holds` is true."""
        if not (holds and math.isfinite(getattr(self, name))):
            raise JobError(f"{self.kind}: {name} = {getattr(self, name)}", f"give {expected}")


REGISTRY: dict[str, type[Algorithm]] = {}


def register[Class: type[Algorithm]](cls: Class) -> Class:
    """Class decorator that makes an algorithm available under its `kind`."""
    REGISTRY[cls.kind] = cls
    return cls


def parse(text: str) -> Algorithm:
    """Build an algorithm from its short form. Raises JobError.

    >>> parse("FedProx:0.1"), parse("fedavgm:momentum=0.5")
    (FedProx(mu=0.1), FedAvgM(lr=1.0, momentum=0.5))
    """
    kind, _, rest = text.partition(":")
    if (kind := canonical(kind, REGISTRY)) not in REGISTRY:
        raise JobError(f"algorithm = {text!r}", nearest(kind, list(REGISTRY)))
    cls: type = REGISTRY[kind]
    types = field_types(cls)
    given = {}
    positional = iter(types)
    for word in rest.split(",") if rest.strip() else ():
        key, equals, value = word.rpartition("=")
        key = canonical(key, types) if equals else next(positional, "")
        if key not in types or key in given:
            raise JobError(f"algorithm = {text!r}", f"{kind} has these settings: {', '.join(types) or 'none'}")
        given[key] = convert(f"{kind}: {key}", types[key], value.strip())
    return cls(**given)
