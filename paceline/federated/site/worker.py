"""`FederatedWorker`, the public API of a script in a federation. It patches nothing in PyTorch."""

import contextlib
import functools
import itertools
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
from torch import nn

from paceline.errors import JobError, ScriptError
from paceline.federated import declaration
from paceline.federated import messages as m
from paceline.federated.site.loop import ClientLoop
from paceline.federated.site.session import Session
from paceline.federated.statistics import Statistics, query
from paceline.job import Job
from paceline.train.base_worker import BaseWorker, to_count, to_number
from paceline.train.library_loop import LibraryLoop
from paceline.utils.log import notice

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
        args: The settings for the script: the client's own, and those of the server that the client allows.
        checking: Whether this call is a dry run of the next round. It ends before the first optimizer step, and
            nothing that it reports, logs or keeps has an effect.
        evaluating: Whether this call evaluates the global model. If so, the prepared loader is empty outside
            `evaluate()`, and an optimizer step ends the call.
        seed: A seed that differs between clients and is the same in every round. Do not draw privacy noise from it.
    """

    def __init__(self, session: Session, name: str, data: Any, args: dict[str, Any], local_rank: int = 0) -> None:
        self.name = name
        self.data = data
        self.args = args
        self.local_rank = local_rank
        self.index = self.rank = self.data_rank = session.task.index
        self.record_weight = session.loop.add_weight
        self.round = session.task.round
        self.evaluating = isinstance(session.task, m.Evaluate)
        self.checking = isinstance(session.task, m.Check | m.Summarize)
        self.seed = session.seeds.setup + self.index
        self._session = session
        self._loop = session.loop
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

    def declare(
        self, *, columns: Iterable[Any] = (), labels: Iterable[Any] = (), units: Mapping[str, str] | None = None
    ) -> None:
        """Describe this site's data. The description **is sent to the server**, and must be the same at all sites.

        Call it once in every call of the train function, before `statistics` and `prepare`.

        Args:
            columns: The names of the model's inputs, in their order. Take them from the site's file.
            labels: The names of the classes, in the order of the model's outputs.
            units: The unit of each column that has one, as {"age": "years"}.

        Raises:
            DataError: A name is repeated, the columns are numbers, or a unit belongs to no column.
            ScriptError: The call comes too late, or twice.
        """
        self._session.data_calls.declare(declaration.declare(columns, labels, units or {}))

    def statistics(self, values: Any, *, name: str = "features", bins: Any = None) -> Statistics:
        """Return each column's count, mean and variance over the rows of all sites. Call it before `prepare`.

        The sites **send their sums to the server** once, before round 1, and every later call returns the same result.
        Secure aggregation masks the sums. They have no noise, so ε does not cover them.

        Args:
            values: This site's rows, as a tensor, array or data frame of the shape [rows] or [rows, columns], or a
                generator of such batches. NaN marks a missing value.
            name: A name that is unique in the script.
            bins: The edges of a histogram: one list for all columns, or one row for each.

        Returns:
            The pooled statistics.

        Raises:
            DataError: A value is infinite or not a number, the shape or bins are invalid, or the name is in use.

        Example:
            `x = worker.statistics(x).standardize(x)`
        """
        return self._session.data_calls.statistics(*query.of_values(name, values, bins))

    def class_counts(self, labels: Any, classes: int | Iterable[Any] = (), *, name: str = "labels") -> np.ndarray:
        """Return the number of rows in each class over all sites. The counts are pooled as in `statistics`.

        Args:
            labels: Each row's class, or its position if the classes are names.
            classes: The classes or their number; by default the declared labels.
            name: A name that is unique in the script.

        Returns:
            One count for each class.

        Raises:
            DataError: A label is not among the classes, or the name is in use.
        """
        calls = self._session.data_calls
        classes = (
            classes if isinstance(classes, int) else declaration.names("classes", classes) or calls.declaration.labels
        )
        return calls.statistics(*query.of_labels(name, labels, classes)).count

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
        loop = self._loop
        numbers = range(*bounds or [self._loop.max_epochs or self._loop.max_steps or 1])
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

    def keep[Kept](self, name: str, thing: Kept) -> Kept:
        """Restore an object from this client's last accepted round, and save it at the site after this one.

        Optimizers and schedulers start afresh in each round unless they are kept. With a `schedule`, a kept optimizer
        has the learning rate and other settings with which the script has just built it.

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
            **values: Numbers or one-element tensors. An evaluation may also report arrays, such as a value by class.

        Raises:
            DataError: The weight is negative or not finite, or a value is not a number.

        Example:
            `worker.report(accuracy=correct / len(labels), weight=len(labels))`
        """
        self._end_empty_loop()
        if weight := to_count(weight):
            self._session.reports.add(weight, values)

    def report_predictions(self, scores: Any, labels: Any, *, prefix: str = "") -> None:
        """Give the server what it needs for the confusion matrix, accuracy and AUC over the rows of all sites.

        The site's confusion matrix and histograms of its scores **are sent to the server**, without noise or masks.
        Call it once or for each batch, while `evaluating`.

        Args:
            scores: Probabilities, of the shape [rows] for two classes, or [rows, classes].
            labels: Each row's class, from 0.
            prefix: Starts the names of these metrics, as "test" does for `test_auc`.

        Raises:
            DataError: The scores are not probabilities, or the labels do not fit them.
        """
        self._end_empty_loop()
        self._session.reports.add_predictions(scores, labels, prefix)

    def _end_empty_loop(self) -> None:
        if self.evaluating and self._loop.empty_passes:
            self.stop()  # Further empty epochs would only repeat the evaluation.
            if not self._has_evaluated and torch.is_grad_enabled():
                notice(EMPTY_LOOP)

    def log(self, **values: Any) -> None:
        """Record numbers or one-element tensors in the site's own event log. The server never sees them."""
        plain = {name: to_number(name, value) for name, value in values.items()}
        if (log := self._session.log) is not None and not self.checking:
            log.write("log", round=self.round, step=self._loop.steps, evaluating=self.evaluating, values=plain)

    def stop(self) -> None:
        """End this client's training in this round. A client cannot stop the federation."""
        self._loop.stop_requested = True

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the whole model to a safetensors file at the site. Raises ModelError or SaveError."""
        if not self.checking:
            self._session.save(Path(path))

    def all_gather(self, name: str, *_: Any, **__: Any) -> NoReturn:
        """Raise ScriptError, because clients send each other nothing."""
        raise ScriptError(f"all_gather({name!r}) in a federation", "send metrics to the server with worker.report()")
