"""A worker's own part of a cut: what its script has beside the model, as it was before a batch; and how it is put
back."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any, Protocol

import torch

from paceline import cuts
from paceline.client.client import Client
from paceline.client.folder import Folder
from paceline.cuts import Cut
from paceline.errors import DataError, ModelError
from paceline.exchange.core import Exchange
from paceline.protocol import messages as m
from paceline.protocol.contributor import blocking
from paceline.state import plain
from paceline.state.plain import Plain
from paceline.state.weights_file import places
from paceline.train import found, randomness
from paceline.train.settings import Settings
from paceline.train.variables import Variables
from paceline.watch.events import EventLog

BEHIND = (
    "the script was at epochs again that were through before, without a batch, and did what it does after each: pass "
    "over them with `for epoch in worker.epochs(10)`, in place of range(10)"
)


class Stateful(Protocol):
    """What can be kept."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class Randomness:
    """The random states of this process."""

    def state_dict(self) -> randomness.States:
        return randomness.states()

    def load_state_dict(self, state: randomness.States) -> None:
        randomness.put_back(state)


class Entries:
    """Those of a dict."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries = entries

    def state_dict(self) -> dict[Any, Any]:
        return dict(self._entries)

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        self._entries.clear()
        self._entries.update(state)


class Own:
    """Takes the own state of worker `rank` when a cut is due, and writes it into the run's `folder`; `saves`: whether
    there will be any. A run that goes on from `cut` has it again as soon as the loop is where it was taken (`is_behind`
    until then)."""

    def __init__(self, rank: int, client: Client, log: EventLog, folder: Folder, saves: bool, cut: Cut | None) -> None:
        self._due: m.CutDue | None = None
        self._saves = saves
        self.place: Any = None
        """Where the loop was when the state was taken, as `take` was told."""
        self._rank = rank
        self._client = client
        self._log = log
        self._folder = folder
        self._kept: dict[str, Stateful] = {}
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        self._settings: dict[str, Stateful] = {}
        self._names: dict[str, str] = {}
        self._taken: dict[str, cuts.Writer] | None = None
        self._cut = cut
        self._exchange: Exchange
        self._variables: Variables
        self._writer: threading.Thread | None = None
        self._back: dict[str, Any] = {}
        if cut is not None:
            self._load(cut)
        client.route(m.CutDue, self._hear, self._forget)
        client.route(m.SaveCut, self._save, self._forget)

    def _load(self, cut: Cut) -> None:
        """This worker's state; one that is new has another's, but random numbers of its own."""
        self._folder.archived = cut.manifest.archived
        state = plain.read(cut.folder / cut.own_of(self._rank))
        self.place, self._back = state["place"], state["parts"]
        if self._rank not in cut.workers:
            del self._back["random"]
            self._back.pop("codec", None)
            self._back["variables"]["drawn"] = {}
            self.place |= {"began": {}, "ahead": None}

    @property
    def is_behind(self) -> bool:
        """Whether the script has still to come to where the run was resumed."""
        return bool(self._back)

    @property
    def is_due(self) -> bool:
        """Whether the state is to be taken with the next batch."""
        return self._due is not None and not self.is_behind and self._exchange.can_save

    def hurry(self) -> None:
        """Where the run ends with the cut that is due, let others hear of what steps have brought: the next exchange
        may be far away."""
        if self._due is not None and self._due.last and not (self.is_behind or self._exchange.can_save):
            self._client.hold(self._client.place.attempt(lambda: blocking(self._exchange.give_rest), False))

    def random(self) -> randomness.States:
        """The random states as they are now; none where they are of no use."""
        return randomness.states() if self._saves else {}

    # What is kept -----------------------------------------------------------------------------------------------------

    def keep(self, name: str, thing: Any) -> None:
        """Make it part of the state. Raises ModelError for what has no state, or a name that is taken, and SaveError
        for a state that cannot be written."""
        if isinstance(thing, dict):
            thing = Entries(thing)
        if not (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")):
            raise ModelError(f"keep({name!r}): a {type(thing).__name__} has no state_dict()", "give what has one")
        if name in self._kept:
            raise ModelError(f"keep({name!r}) was called before", "give each thing a name of its own")
        Plain(thing.state_dict(), name)
        self._kept[name] = thing

    def join(
        self,
        exchange: Exchange,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        loader: Any,
        steps: Stateful,
    ) -> None:
        """The worker is about to take part, with this model; `steps` tells how many it has made."""
        self._exchange = exchange
        if self._cut is not None:
            exchange.go_on_from(self._cut.model)
        self._names = places(model)
        self._optimizers = optimizers
        self._settings = {f"optimizer {part}": Settings(optimizer) for part, optimizer in enumerate(optimizers)}
        self._settings["steps"] = steps
        self._variables = Variables(model, loader)

    def begin(self) -> None:
        """A pass over the loader begins."""
        if self._saves or self.is_behind:
            self._variables.begin()

    def look(self) -> None:
        """A batch has been worked on."""
        if self.place is not None and self.place["read"]:
            self._variables.look()

    def _all(self) -> dict[str, Stateful]:
        """All parts of the state, in the order in which they are put back."""
        kept = {f"kept {name}": thing for name, thing in self._kept.items()}
        parts = {**found.find(self._optimizers), **kept, **self._exchange.own(), **self._settings}
        return {**parts, "variables": self._variables, "random": Randomness()}

    # Taking -----------------------------------------------------------------------------------------------------------

    def take(self, place: Any) -> Plain:
        """A copy of the state as it is now, where the loop is at `place`. Raises SaveError for what cannot be
        written."""
        parts = {name: thing.state_dict() for name, thing in self._all().items()}
        return Plain({"place": place, "parts": parts, "names": self._names}, "state")

    def pass_over(self) -> None:
        """An epoch passes that was through: PyTorch is not to warn that schedules move before the optimizer does."""
        for optimizer in self._optimizers:
            for schedule in found.schedules(optimizer):
                schedule.optimizer._opt_called = True

    def try_out(self) -> None:
        """Where there will be cuts, raise SaveError now for what they cannot have."""
        if self._saves:
            self.take(None)

    def give(self, state: Plain) -> None:
        """This is the state for the cut that is due, if none follows."""
        if self._due is not None:
            cut = self._due.cut
            model, edits = self._client.persist(self._exchange.save)
            self._taken = {cuts.own_file(self._rank): state}
            if model is not None:
                self._taken[f"replica-{self._rank}.safetensors"] = model
            self._log.write("cut", cut=cut)
            self._client.tell(m.Taken(cut, edits))

    # Putting back -----------------------------------------------------------------------------------------------------

    def put_back(self) -> None:
        """The loop is where the state was taken: have all as it was. Raises ModelError where the script has other
        things now."""
        self._client.hold(self._client.place.catch_up())
        back, self._back = self._back, {}
        parts = self._all()
        if "codec" not in parts:
            back.pop("codec", None)  # what it had left out is as lost as what others give late
        if unknown := sorted(back.keys() - parts.keys()):
            raise ModelError(
                f"the run was saved with {', '.join(unknown)}, and the script has none now",
                "make and keep the same things as before, and before the first batch",
            )
        for name, thing in parts.items():
            if back.get(name):
                thing.load_state_dict(back[name])

    def check(self) -> None:
        """The script has ended. Raises DataError where it never came to where the run was resumed."""
        if self.is_behind:
            raise DataError(
                f"the script ended before it came to epoch {self.place['epoch']}, where the run was resumed",
                BEHIND,
            )

    # The client's thread ----------------------------------------------------------------------------------------------

    def _hear(self, _: int, message: m.CutDue, __: memoryview) -> None:
        self._due = message

    def _forget(self) -> None:
        self._due = self._taken = None

    def _save(self, _: int, message: m.SaveCut, __: memoryview) -> None:
        taken, self._taken, self._due = self._taken, None, None
        if taken is not None:
            writer = threading.Thread(target=self._write, args=(message.cut, taken), name="paceline-cut")
            writer.start()
            self._writer = writer  # only now, because finish() cannot join a thread that has not started

    def _write(self, cut: int, taken: dict[str, cuts.Writer]) -> None:
        self._log.flush()
        self._client.tell(cuts.save(self._folder, cut, taken))

    def finish(self) -> None:
        """Until what is being written is on disk."""
        if self._writer is not None:
            self._writer.join()
