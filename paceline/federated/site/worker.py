"""`FederatedWorker`, the public API of a script in a federation. It patches nothing in PyTorch."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import nn

from paceline.errors import JobError, ScriptError
from paceline.federated import messages as m
from paceline.federated.site.loop import ClientLoop
from paceline.federated.site.session import Session
from paceline.job import Job
from paceline.log import notice
from paceline.train.base_worker import BaseWorker, Kept, to_count, to_number
from paceline.train.library_loop import LibraryLoop

EMPTY_LOOP = (
    "metrics were reported after a loop over the prepared loader, which is empty while the global model is evaluated. "
    "Compute evaluation metrics inside worker.evaluate(), and report training metrics inside the loop"
)


class FederatedWorker(BaseWorker):
    """One client in one round. It has all methods of `paceline.Worker`, so one script serves both kinds of run.

    The methods that are not listed here act as in one process.

    The train function is called anew for each round, and for each evaluation of the global model. Only local layers and
    the objects given to `keep` outlive a call. Random numbers repeat in every call, but only until `prepare`.

    Attributes:
        name: The client's name.
        index: Its index in the federation, from 0. `rank` and `data_rank` are the same.
        round: The round, from 1. It is 0 in the call that builds the initial model.
        data: The client's own data argument.
        args: The client's own settings for the script.
        evaluating: Whether this call evaluates the global model. If so, the prepared loader is empty outside
            `evaluate()`, and an optimizer step ends the call.
        seed: A seed that differs between clients and is the same in every round. Do not draw privacy noise from it.
    """

    def __init__(self, session: Session, name: str, data: Any, args: dict[str, Any], local_rank: int = 0) -> None:
        self.name, self.data, self.args, self.local_rank = name, data, args, local_rank
        self.index = self.rank = self.data_rank = session.task.index
        self.record_weight = session.loop.add_weight
        self.round = session.task.round
        self.evaluating = isinstance(session.task, m.Evaluate)
        self.seed = session.seeds.setup + self.index
        self._session, self._loop = session, session.loop
        self._has_evaluated = False

    @functools.cached_property
    def job(self) -> Job:  # type: ignore[override]
        """The default settings of an ordinary run, with this client's `args` and seed."""
        return Job(workers=self.world, args=self.args, seed=self._session.seeds.setup)

    @property
    def world(self) -> int:
        """The federation's `clients` setting. A site that was added later may have a larger index."""
        return self._session.settings.clients

    @property
    def steps_locally(self) -> bool:
        """True, because a client steps its own model between rounds."""
        return True

    @property
    def version(self) -> int:
        """The number of rounds behind the global weights, or -1 before `prepare`."""
        return self.round - self._loop.is_training if self._session.is_prepared else -1

    @property
    def stopped(self) -> bool:
        """Whether this call may train no further. Another step or epoch then exits the train function."""
        return self._loop.stopped or self.evaluating

    def prepare(self, *things: Any, shard: bool = False, per_rank: bool = False) -> Any:
        """Load the global weights and this client's local layers into the model. Call it once.

        Args:
            *things: Models and their optimizers, and optionally schedulers and one training loader, in any order.
            shard: Has no effect, because a loader always holds the client's own data.
            per_rank: Has no effect.

        Returns:
            The objects to use in the loop, in the order of the arguments. Only the loader is wrapped.

        Raises:
            ModelError: The model is missing or differs from the federation's, or `prepare` was called before.
            DataError: There are several loaders, or an argument is of no known kind.
        """
        prepared = self._session.prepare(things)
        return prepared[0] if len(prepared) == 1 else tuple(prepared)

    def _prepared_model(self, call: str) -> nn.Module:
        return self._session.tensors.model

    def _evaluating(self) -> contextlib.AbstractContextManager[None]:
        self._has_evaluated = True
        return super()._evaluating()

    def library_loop(self) -> LibraryLoop:
        return ClientLoop(self._loop, self._session.cleanup)

    def epochs(self, *bounds: int) -> Iterator[int]:
        """Count epochs like `range`, until `local_epochs` or `local_steps` are used up.

        Args:
            *bounds: The arguments of `range`. Without them the settings decide, and the default is one epoch.

        Returns:
            An iterator over epoch numbers. An evaluation gets only the last, so code at an epoch's end runs once.
        """
        loop, numbers = self._loop, range(*bounds or [self._loop.max_epochs or self._loop.max_steps or 1])
        for epoch in numbers[-1:] if self.evaluating else numbers:
            if loop.stopped:
                return
            steps = loop.steps
            yield epoch
            loop.counted_epochs += loop.steps > steps

    def steps(self, *bounds: int) -> Iterator[int]:
        """Count steps like `range`, until `local_epochs` or `local_steps` are used up.

        Args:
            *bounds: The arguments of `range`; by default `local_steps`.

        Returns:
            An iterator over step numbers. It is empty in an evaluation.

        Raises:
            JobError: Neither the call nor the settings give a number of steps.
        """
        if not bounds and not self._loop.max_steps:
            raise JobError("steps() has no bound, and local_steps = 0", "set local_steps, or call steps(n)")
        return itertools.takewhile(lambda _: not self.stopped, range(*bounds or [self._loop.max_steps]))

    def keep(self, name: str, thing: Kept) -> Kept:
        """Restore an object from this client's last accepted round, and save it at the site after this one.

        Optimizers and schedulers start afresh in each round unless they are kept.

        Args:
            name: A unique name for the object.
            thing: A dict, or an object with `state_dict()` and `load_state_dict()`.

        Returns:
            `thing`.

        Raises:
            ModelError: The object has no state, or the name is in use.
        """
        self._session.keep(name, thing, lambda: self.device)
        return thing

    def weight(self, amount: float) -> None:
        """Weight this client's update by something other than its loader's number of examples.

        Args:
            amount: Inside a loop over the prepared loader, the batch's count, such as its tokens. The client's weight
                is then the total for one pass. Elsewhere it is the client's weight, averaged if several steps give one.

        Raises:
            DataError: The amount is negative or not finite.
        """
        super().weight(amount)

    def report(self, *, weight: float = 1.0, **values: Any) -> None:
        """Declare metrics that **are sent to the server**, without noise or masks. It gets each one's weighted mean.

        Args:
            weight: The number of examples behind the values. With 0, nothing is reported.
            **values: Numbers or one-element tensors.

        Raises:
            DataError: The weight is negative or not finite, or a value is not a number.

        Example:
            `worker.report(accuracy=correct / len(labels), weight=len(labels))`
        """
        if self.evaluating and self._loop.empty_passes:
            self.stop()  # Further empty epochs would only repeat the evaluation.
            if not self._has_evaluated and torch.is_grad_enabled():
                notice(EMPTY_LOOP)
        if weight := to_count(weight):
            for name, value in values.items():
                mean, total = self._session.metrics.get(name, (0.0, 0.0))
                share = weight / (total + weight)
                self._session.metrics[name] = mean + (to_number(name, value) - mean) * share, total + weight

    def log(self, **values: Any) -> None:
        """Record numbers or one-element tensors in the site's own event log. The server never sees them."""
        plain = {name: to_number(name, value) for name, value in values.items()}
        if (log := self._session.log) is not None:
            log.write("log", round=self.round, step=self._loop.steps, evaluating=self.evaluating, values=plain)

    def stop(self) -> None:
        """End this client's training in this round. A client cannot stop the federation."""
        self._loop.stop_requested = True

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the whole model to a safetensors file at the site. Raises ModelError or SaveError."""
        self._session.save(Path(path))

    def all_gather(self, name: str, *_: Any, **__: Any) -> NoReturn:
        """Raise ScriptError, because clients send each other nothing."""
        raise ScriptError(f"all_gather({name!r}) in a federation", "send metrics to the server with worker.report()")
