"""What a worker knows of the exchange behind it: one small interface, which every value of the setting `via` has its
own implementation of."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from paceline.errors import NonFiniteError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.contributor import Talk, Values, blocking
from paceline.state.saved import Saving
from paceline.state.spec import ModelSpec

OptimizerHome = Literal["servers", "replicated", "independent"]
"""Where the script's optimizers step: as copies on the servers, identically on all workers, or on each worker alone."""


@dataclass(frozen=True, slots=True)
class Contribution:
    """What an optimizer's step gives.

    `part`: which of the prepared optimizers stepped; `weight`: the examples or tokens behind the gradient, 0 where it
    must not count; `grants`: the batches that it is of; `gradients`: by parameter name, in place of the parameters'
    own; `rows`: of each sparse table of the part, the ids [n] and their gradients [n, dim]; `max_norm`, `max_value`:
    how to clip the average; `given`: a digest of what the model was given; `at`: how many steps the run has made, also
    before this worker came, `of` how many it makes in all, 0 where that is not known.
    """

    part: int
    weight: float
    grants: tuple[int, ...]
    gradients: Mapping[str, Tensor] | None = None
    rows: tuple[tuple[np.ndarray, Tensor], ...] = ()
    max_norm: float | None = None
    max_value: float | None = None
    given: str = ""
    at: int = 0
    of: int = 0
    co_clipped: Mapping[str, Tensor] = field(default_factory=dict)
    """Flat gradients of other parameters, by name. Their average counts towards the norm that `max_norm` limits."""


class Exchange(Protocol):
    """Where updates meet. All methods are called in the worker's main thread, and raise what has ended the run. Those
    with a body do what is right for most."""

    spec: ModelSpec
    """The model and its optimizers, once this worker has joined."""
    steps: list[int]
    """How many steps each optimizer has made; the worker counts them."""
    steps_locally: bool = False
    """Whether each worker steps its own model between exchanges."""
    optimizer_home: OptimizerHome = "independent"
    _offered: Contribution

    @property
    def version(self) -> int:
        """How many updates are in the values that the model holds, or that are on their way into it."""

    def for_optimizers(self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> Exchange:
        """Return the exchange to join with these optimizers. Raises OptimizerError if the job cannot run them."""
        return self

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        data: m.DataSpec,
        foresee: Callable[[], float],
    ) -> m.Go:
        """Take part: from now on the model holds everybody's values, changed in place. Gradients may leave during
        backward passes from here on; `foresee` says meanwhile what the step is going to weigh. Raises ModelError or
        OptimizerError for what cannot be exchanged."""

    def come_back(self) -> m.Go | None:
        """Take part again, as the next incarnation of a worker that was taken for lost, from the newest values and with
        nothing in hand; where it had not joined yet, only have all ready for that, and answer None."""

    def wait(self) -> None:
        """Until the model holds all values of its version."""

    def contribute(self, contribution: Contribution) -> m.Go:
        """Exchange the gradients of a part, and wait to be let on. The answer says what became of the contribution; the
        new values are in the model, or will be after `wait`. Raises NonFiniteError where the job asks for it."""

    def offer(self, contribution: Contribution) -> None:
        """Begin what `contribute` does. Its gradients stay as they are until `collect`, which brings it to its end; no
        other part is offered before."""
        self._offered = contribution

    def collect(self, part: int) -> m.Go:
        """The answer to what was offered of a part, as `contribute` gives it."""
        return self.contribute(self._offered)

    def stand(self, part: int) -> None:
        """This worker has computed on since it offered something of a part, and has nothing to do until the answer."""
        return

    def give_rest(self) -> bool:
        """Exchange what steps have brought that others have not heard of: an epoch or the run is about to end. Whether
        training has ended with that."""
        return False

    def drop(self, part: int) -> None:
        """The part's step under way comes to nothing: what has left of it is of no use."""

    def settle(self) -> None:
        """What the script has changed in values and optimizer state since the last step holds for all from now on."""

    def refresh(self, now: m.Now | None = None) -> None:
        """Take in the newest values, or those that are on their way `now`: one consistent cut of all parts."""

    @contextmanager
    def newest(self) -> Iterator[None]:
        """Meanwhile the model holds the newest values, one consistent cut of all parts."""
        self.refresh()
        yield

    def state(self, part: int) -> defaultdict[Tensor, Any]:
        """The state of an optimizer as it stands."""

    def take_last(self, versions: Sequence[int]) -> None:
        """Take in the run's final values, also of what never changes."""

    # Cuts

    @property
    def can_save(self) -> bool:
        """Whether a cut can be taken now: all that was drawn before is in updates."""
        return True

    def go_on_from(self, model: Sequence[Path]) -> None:
        """Before `join`: the run goes on from the model in these files, which servers have already."""

    def catch_up(self) -> None:
        """The script has come to where the run was resumed: the model holds what all have, whatever the script has done
        to it until then."""

    def save(self) -> tuple[Saving | None, float]:
        """What this worker is to write of the model as it is now, where no server does; and a digest of what the script
        has changed since the last update, where workers have copies. Others know of such changes from now on."""

    def own(self) -> dict[str, Any]:
        """What of the optimizers' state is this worker's own, by name: each has `state_dict` and `load_state_dict`."""

    def close(self) -> None:
        """This worker has left the run, however it did: end what it shares with others."""


class OfExchange(Values):
    """What a live worker's conversations with the sequencer want of its exchange; `come_back` also lets go of what the
    worker has in hand."""

    def __init__(self, exchange: Exchange, come_back: Callable[[], object]) -> None:
        self._exchange = exchange
        self._come_back = come_back

    def come_back(self) -> Talk[object]:
        return blocking(self._come_back)

    def wait(self) -> Talk[None]:
        return blocking(self._exchange.wait)

    def settle(self) -> Talk[None]:
        return blocking(self._exchange.settle)

    def refresh(self, now: m.Now | None = None) -> Talk[None]:
        return blocking(lambda: self._exchange.refresh(now))

    def catch_up(self) -> Talk[None]:
        return blocking(self._exchange.catch_up)

    def take_last(self, versions: Sequence[int]) -> Talk[None]:
        return blocking(lambda: self._exchange.take_last(versions))


def check_finite(job: Job, rank: int, step: int, bad: str | None) -> None:
    """Raise NonFiniteError where a gradient, called `bad`, is not finite, and the job is to end there."""
    if bad is not None and job.on_nan == "stop":
        raise NonFiniteError(
            f"worker {rank}: the gradient of {bad} is not finite at step {step}",
            'lower the learning rate, or set on_nan="skip" to leave such batches out',
        )
