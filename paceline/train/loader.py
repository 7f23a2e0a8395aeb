"""The user's loader after `prepare`: it can do what it could, and a pass over it is this worker's share of an epoch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from paceline.client.client import Client
from paceline.client.interrupts import runs_script
from paceline.errors import DataError, Stopped
from paceline.protocol import messages as m
from paceline.train import randomness
from paceline.train.drawn import Drawn, size_of
from paceline.train.own import Own
from paceline.train.paced import pace
from paceline.train.source import Draws, Source
from paceline.watch.meter import Meter
from paceline.watch.records import NOTICE, notice

LOOKS = 10
"""After so many passes in a row of which nothing was used, what they drew is left out: they would draw it for ever."""

NOTHING = object()


class Passes:
    """This worker's passes over its loader. Each is one epoch, which ends together on all workers.

    A pass that was left before any of its batches was used is none: the next one begins with the same batches. Where
    gradients are off, a pass is over the whole data, as in one process, and nobody else notices it.
    """

    def __init__(
        self,
        source: Source,
        client: Client,
        drawn: Drawn,
        meter: Meter,
        look_ahead: bool,
        close_windows: Callable[[], None],
        own: Own,
    ) -> None:
        self.source = source
        self.epoch = -1
        self.prefetchers: list[Callable[[Any], None]] = []
        self.observers: list[Callable[[Any], None]] = []
        """Called with each training batch before the loop receives it."""
        self.is_measuring = False
        """Whether the last pass was over the whole data."""
        self._client = client
        self._drawn = drawn
        self._meter = meter
        self._look_ahead = look_ahead
        self._close_windows = close_windows
        self._own = own
        self._read = 0
        self._began: randomness.States = {}
        self._ahead: randomness.States = {}
        self._present: object = None
        self._is_over = True
        self._looks = 0
        self._rest = -1, 0
        """Where an epoch ended with gradients that were in no step: how many steps there were, and batches in it."""

    @property
    def is_iterating(self) -> bool:
        """Whether a training pass is under way."""
        return self._present is not None

    @runs_script
    def whole(self) -> Iterator[Any]:
        """A pass over the whole data."""
        self.is_measuring = True
        batches = iter(self.source.whole())
        try:
            for batch in batches:
                self._drawn.is_measuring = True
                yield batch
        finally:
            self._drawn.is_measuring = False
            self.is_measuring = self._present is None

    def share(self) -> Iterator[Any]:
        """A pass over this worker's share, which ends the one before. Raises Stopped where training has ended."""
        self._begin()
        present = self._present = object()
        was_read = False
        try:
            while not self._is_over:
                for batch in self._hand_out():
                    was_read = True
                    yield batch
                    if self._present is not present:
                        raise DataError(
                            "two passes over the prepared loader at a time, and all its batches are in the later one",
                            "go through one after the other, or prepare a loader that gives both batches",
                        )
                if self._drawn.has_short_window:
                    return  # the epoch stays open until this worker has stepped
                self._stand()
            if was_read and not self._drawn.is_used and not self._drawn.stopped:
                self._say_partial()
        finally:
            if self._present is present:
                self._leave()

    def _say_partial(self) -> None:
        """A pass went to its end and trained nothing: what it measured is of a part of the data."""
        with contextlib.suppress(TypeError):  # no len()
            if len(self.source) < self.source.size():
                notice(
                    f"{NOTICE}a pass over the prepared loader trained nothing, and each worker saw its share of the "
                    "data alone. Under torch.no_grad() a pass is over all of them"
                )

    def _say_rest(self) -> None:
        """No step was made of the last pass's last batches, also not after it: in one process, one may have been."""
        (steps, read), self._rest = self._rest, (-1, 0)
        if steps != self._drawn.steps:
            return
        if not steps:
            notice(
                f"{NOTICE}no optimizer.step() in a whole epoch: nothing is trained so far. What a script does to "
                "parameters by hand is no step: let an optimizer do it"
            )
            return
        with contextlib.suppress(TypeError):  # no len()
            if read != (length := len(self.source)):
                notice(
                    f"{NOTICE}this worker got {read} batches in an epoch, where len(loader) is {length}, and no "
                    "optimizer.step() was made of the last. Where a script counts batches to step, `accumulate` in the "
                    "job and `with worker.accumulate():` know where the data end"
                )

    def _begin(self) -> None:
        """Settle what the last pass has left, and find out which epoch this one is."""
        if self._drawn.stopped:
            raise Stopped
        if self._present is not None:
            self._leave()
        self._say_rest()
        is_new = self._is_over or self._drawn.is_used
        self._looks = 0 if is_new else self._looks + 1
        self._give_back(self._drawn.let_go(), skip=is_new or self._looks > LOOKS)
        self._drawn.begin()
        self.epoch += is_new
        self.is_measuring = False
        self._is_over = self._own.is_behind and self.epoch < self._own.place["epoch"]
        self._read = 0
        self._own.begin()
        if self._is_over:
            self.source.pass_over(self.epoch)
            self._own.pass_over()
        elif is_new and self.epoch == 0:
            self._own.try_out()

    def _leave(self) -> None:
        """The pass has ended, or the loop has left it."""
        self._present = None
        pace.leave()
        self._client.hold(self._client.place.put_back(self.source.unread()))
        self._drawn.end()
        if not self._is_over and self._drawn.is_used:
            self._is_over = True
            self._client.tell(m.Leave(self.epoch))

    def _stand(self) -> None:
        """Nothing is left to draw: wait until something comes back, or the epoch is over for all."""
        self._close_windows()  # others wait for what is in them
        if self._drawn.has_rest:
            self._rest = self._drawn.steps, self._read
        self._is_over = self._drawn.stopped
        if not self._is_over:
            self._give_back((*self._drawn.let_go(), *self.source.unread()), skip=True)
            with self._meter.loading():
                granted = self._client.hold(self._client.place.stand(self.epoch))
            if granted is not None:
                self.source.come_back(granted)
                return
            self._is_over = True
            pace.end()
        self._drawn.run_out()

    def _give_back(self, grants: tuple[int, ...], skip: bool) -> None:
        if grants:
            self._client.tell(m.GiveBack(grants, skip))

    def _hand_out(self) -> Iterator[Any]:
        """Note each batch as it goes to the loop; look one ahead where a window must know its end."""
        look_ahead = self._look_ahead or bool(self.prefetchers)
        batches = self._draw()
        batch = self._go_on(batches) if self._own.is_behind else self._next(batches)
        while batch is not NOTHING and not self._drawn.stopped:
            ahead = self._next(batches, self._ahead) if look_ahead else NOTHING
            grant, examples = self.source.hand_out()
            if self._client.place.holds(grant):
                self._drawn.last = self._look_ahead and ahead is NOTHING
                self._drawn.add(size_of(batch, examples), grant)
                for observe in self.observers:
                    observe(batch)
                if ahead is not NOTHING:
                    for prefetch in self.prefetchers:
                        prefetch(ahead)
                with contextlib.suppress(TypeError):  # no len()
                    pace.draw(self._read, len(self.source))
                yield batch
                self._own.look()
                self._client.interrupts.take()
                self._give_back(self._drawn.pass_over(), skip=True)
            self._read += 1
            batch = ahead if look_ahead else self._next(batches)

    @runs_script
    def _draw(self) -> Iterator[Any]:
        """Where this pass's batches come from."""
        with self._meter.loading():
            if self._own.is_behind:
                place = self._own.place
                randomness.put_back(place["began"])
                self._began = place["began"]
                self._read = place["read"]
                return self.source.go_on(self.epoch, place["read"], place["source"])
            if self._read == 0:
                self._began = self._own.random()
            return self.source.draw(self.epoch)

    def _go_on(self, batches: Iterator[Any]) -> Any:
        """The next batch where the run was resumed: first all is made as it was when the run came to it."""
        ahead = self._own.place["ahead"]
        if ahead is None:
            self._own.put_back()
            return self._next(batches)
        randomness.put_back(ahead)
        batch = self._next(batches)
        self._own.put_back()
        return batch

    @runs_script
    def _next(self, batches: Iterator[Any], ahead: randomness.States | None = None) -> Any:
        """Draw a batch. Where a cut is due, this worker's own state is as it was before that; `ahead`: the random
        states before the batch in hand was drawn, if there is one."""
        own = self._own
        own.hurry()
        state = own.take(self._place(ahead)) if own.is_due else None
        self._ahead = own.random()
        with self._meter.loading():
            batch = next(batches, NOTHING)
        if state is not None and batch is not NOTHING:
            own.give(state)
        return batch

    def _place(self, ahead: randomness.States | None) -> dict[str, Any]:
        """Where the loop is, for a run that goes on from here."""
        read, source = self._read, self.source.place()
        return {"epoch": self.epoch, "read": read, "source": source, "began": self._began, "ahead": ahead}

    def skip(self) -> bool:
        """Go through a pass that was through before the run was resumed, if the next one is such."""
        if not self._own.is_behind or self.epoch + 1 >= self._own.place["epoch"]:
            return False
        self._begin()
        return True


class PreparedLoader:
    """What `prepare` gives back in place of a loader: each `for` over it is one epoch of all workers together; all else
    is as the user's loader has it.

    `len()` is the number of batches when all workers take equally many, each of its own size; and that of the whole
    data where gradients are off, or were off in the last pass. With `drop_last` no batch is short: what does not fill
    the largest worker's batch in the end is left out.
    """

    _passes: Passes

    def __init__(self, passes: Passes) -> None:
        vars(self)["_passes"] = passes

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        loader = self._passes.source.loader
        return loader.__class__ if isinstance(loader, DataLoader) else type(self)

    def __iter__(self) -> Iterator[Any]:
        return self._passes.share() if torch.is_grad_enabled() else self._passes.whole()

    def __len__(self) -> int:
        passes = self._passes
        is_whole = passes.is_measuring or not torch.is_grad_enabled()
        return passes.source.size() if is_whole else len(passes.source)

    def __getattr__(self, name: str) -> Any:
        if name == "_passes":
            raise AttributeError(name)  # of a copy that is not complete yet
        found = getattr(self._passes.source.loader, name)
        return found.original if isinstance(found, Draws) else found

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._passes.source.loader, name, value)


class PreparedIterator(PreparedLoader):
    """In place of an iterator: `next` works too. One that `iter` does not begin again, as a generator, has one pass,
    which each `for` continues, also where gradients are off."""

    def __init__(self, passes: Passes) -> None:
        super().__init__(passes)
        vars(self).update(_pass=None, _is_single=not _begins_again(passes.source.loader))

    def __iter__(self) -> Iterator[Any]:
        if self._pass is None or not self._is_single:
            vars(self)["_pass"] = self._passes.share() if self._is_single else super().__iter__()
        return self

    def __next__(self) -> Any:
        return next(self._pass if self._pass is not None else iter(self)._pass)  # type: ignore[attr-defined]

    def __bool__(self) -> bool:
        return True


def _begins_again(iterator: Iterator[Any]) -> bool:
    """Whether `iter` changes anything in it."""
    before = dict(getattr(iterator, "__dict__", {}))
    iter(iterator)
    after = getattr(iterator, "__dict__", {})
    return before.keys() != after.keys() or any(after[name] is not value for name, value in before.items())


def prepared(passes: Passes) -> PreparedLoader:
    """What stands in the loop for the user's loader."""
    return (PreparedIterator if isinstance(passes.source.loader, Iterator) else PreparedLoader)(passes)
