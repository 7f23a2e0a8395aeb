"""Let `enumerate`, `zip` and `islice` around the loader continue their counts in a resumed epoch.

Python offers no way to reach the iterator of a running `for` loop. So while a script replays, its modules get stand-ins
for these three names. At the saved position, the loader yields one *dummy* for each batch that the loop has already
had, and the outermost stand-in drops what comes of them. Whatever lies in between, such as tqdm or a generator of the
script, thereby advances as it did in the first run, and the loop's body runs for none of them.
"""

import contextlib
import copy
import functools
import itertools
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import GeneratorType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, SequentialSampler

from paceline.errors import ResumeError
from paceline.train.resume import script_loops
from paceline.train.resume.script_frames import ScriptCode, module_of, package_of

OWN_COUNTER = "count the batches in a variable of your own"

REPEATABLE = (Sequence, Mapping, torch.Tensor, np.ndarray, itertools.count, itertools.repeat)
"""What yields the same items in every process, if `zip` reads it beside the loader."""


class _ThreadState(threading.local):
    """Workers can be threads, each with its own loop."""

    is_replaying = False
    drops_items = False
    """Whether the loader's latest item was a dummy."""

    def __init__(self) -> None:
        self.waiting: list[_Counter] = []
        """The stand-ins that are inside `next()`, outermost first."""


_thread = _ThreadState()


class _Counter:
    """Wraps one `enumerate`, `zip` or `islice` object, which reads the `sources`."""

    def __init__(self, iterator: Iterator[Any], sources: Sequence[Any]) -> None:
        self.iterator = iterator
        self.sources = [_without_progress_bar(each) for each in sources]
        self.has_yielded = False
        self.earlier_passes = 0
        """The completed epochs that it has read through, as it does around a generator that repeats the loader."""

    def __iter__(self) -> _Counter:
        return self

    def __next__(self) -> Any:
        waiting = _thread.waiting
        waiting.append(self)
        try:
            item = next(self.iterator)
            while _thread.drops_items and len(waiting) == 1:
                item = next(self.iterator)
            self.has_yielded = True
            return item
        finally:
            waiting.pop()


def _stand_in(plain: Callable[..., Iterator[Any]]) -> Callable[..., Iterator[Any]]:
    @functools.wraps(plain, updated=())
    def create(*args: Any, **kwargs: Any) -> Iterator[Any]:
        iterator = plain(*args, **kwargs)
        if torch.compiler.is_compiling() or not _thread.is_replaying:
            return iterator
        return _Counter(iterator, args if plain is zip else args[:1])

    return create


def _stand_in_module(islice: Callable[..., Iterator[Any]]) -> ModuleType:
    module = ModuleType(itertools.__name__)
    vars(module).update(vars(itertools), islice=islice)
    return module


_BUILT_IN = {"enumerate": _stand_in(enumerate), "zip": _stand_in(zip)}
_ISLICE = _stand_in(itertools.islice)
_IMPORTED = {id(itertools.islice): _ISLICE, id(itertools): _stand_in_module(_ISLICE)}
"""The stand-ins for what a module may have imported under any name, by the id of the original."""

_lock = threading.Lock()
_undo = contextlib.ExitStack()
_replays = 0


@contextlib.contextmanager
def watching() -> Iterator[None]:
    """Give the script's modules the stand-ins, for as long as this thread replays."""
    global _replays
    code = ScriptCode()
    with _lock:
        _replays += 1
        for values in code.module_globals():
            _replace_names(values)
    state = vars(_thread)  # Another thread may end the replay, when the worker leaves.
    state["is_replaying"] = True
    try:
        yield
    finally:
        state["is_replaying"] = False
        with _lock:
            _replays -= 1
            if not _replays:
                _undo.close()


def _replace_names(values: dict[str, Any]) -> None:
    for name, value in list(values.items()):
        if id(value) in _IMPORTED:
            values[name] = _IMPORTED[id(value)]
            _undo.callback(values.__setitem__, name, value)
    for name in _BUILT_IN.keys() - values.keys():
        values[name] = _BUILT_IN[name]
        _undo.callback(values.pop, name, None)


def on_skipped_epoch() -> None:
    """Record that the loader has ended a completed epoch without any batch."""
    if _thread.waiting:
        _thread.waiting[0].earlier_passes += 1


def forget_skipped_epochs() -> None:
    """Record that the epochs so far were none of the waiting loop's, because the script has left them out itself."""
    if _thread.waiting:
        _thread.waiting[0].earlier_passes = 0


class CountRestorer:
    """Advances the iterators between the loader and the script's loop. Create it when the saved state is loaded.

    Args:
        consumed: The number of batches that the loop has had in the interrupted epoch.
        length: The number of batches in a completed epoch, or 0 if that is unknown.
        unchanged: Returns a context that undoes what its block does to the script's variables and random states.
    """

    def __init__(
        self, consumed: int, length: int, unchanged: Callable[[], contextlib.AbstractContextManager[None]]
    ) -> None:
        self._consumed = consumed
        self._length = length
        self._unchanged = unchanged
        self._indices = script_loops.waiting_indices()
        """The restored index of each loop that waits for the batch."""
        self._outermost = _thread.waiting[0] if _thread.waiting else None
        self._has_fed_script = False
        """Whether code of the script has got the dummies, and may have dropped other ones than in the first run."""

    def dummies(self, batch: Any) -> Iterator[Any]:
        """Yield what the loader must yield before `batch`, its first real one. Raises ResumeError."""
        if not _thread.waiting or any(_is_step_loop(each) for counter in _thread.waiting for each in counter.sources):
            return
        for counter in _thread.waiting:
            _check_repeatable(counter)
        count = self._consumed + self._earlier_batches(_thread.waiting[0].earlier_passes)
        if not count:
            return
        self._has_fed_script = not all(any(map(_is_ours, counter.sources)) for counter in _thread.waiting)
        with self._unchanged():
            _thread.drops_items = True
            try:
                for _ in range(count):
                    yield copy.deepcopy(batch) if self._has_fed_script else None  # That code may edit its batches.
            finally:
                _thread.drops_items = False

    def _earlier_batches(self, passes: int) -> int:
        if passes and not self._length:
            raise ResumeError("the loop counts the batches of several epochs, whose length is unknown", OWN_COUNTER)
        return passes * self._length

    @property
    def can_check(self) -> bool:
        """Whether the loop has had an item, once the loader has yielded one. A generator may need several for that."""
        return self._outermost is None or self._outermost.has_yielded

    def check(self) -> None:
        """Raise ResumeError if an index has not continued. Call this while the loop waits for its second item."""
        indices = script_loops.waiting_indices()
        for name in self._indices.keys() & indices.keys():
            before = self._indices[name]
            now = indices[name]
            if self._outermost is None:  # No stand-in has seen the loop, as with tqdm's `tenumerate`.
                is_wrong = now in (0, 1) and before - now == self._consumed - 1 >= 0
            else:
                is_wrong = self._has_fed_script and type(self._outermost.iterator) is enumerate and now != before + 1
            if is_wrong:
                raise ResumeError(f"the loop's index `{name}` is {now} after resuming, but was {before}", OWN_COUNTER)


def _check_repeatable(counter: _Counter) -> None:
    """Raise ResumeError if `zip` pairs the batches with items whose order the resumed run would draw anew."""
    unknown = [each for each in counter.sources if not _is_repeatable(each)]
    if len(unknown) > 1:  # One of them leads to the training loader.
        other = next((each for each in unknown if not _is_ours(each)), unknown[-1])
        raise ResumeError(
            f"zip() pairs the training batches with a {type(other).__name__}, whose position no checkpoint holds",
            "combine both in the training loader's dataset, as torch.utils.data.StackDataset does",
        )


def _is_repeatable(source: Any) -> bool:
    if isinstance(source, _Counter):
        return all(map(_is_repeatable, source.sources))
    if _is_ours(source):
        return False
    if isinstance(source, DataLoader):
        return type(source.sampler) is SequentialSampler
    return isinstance(source, REPEATABLE)


def _is_ours(source: Any) -> bool:
    """Return whether this is a stand-in, a prepared loader or its iterator."""
    is_generator = type(source) is GeneratorType and source.gi_frame is not None
    return package_of(module_of(source.gi_frame) if is_generator else type(source).__module__) == "paceline"


def _is_step_loop(source: Any) -> bool:
    """Return whether this is `worker.steps()` beside the loader, which has continued by itself."""
    return type(source) is GeneratorType and not source.gi_running and _is_ours(source)


def _without_progress_bar(source: Any) -> Any:
    tqdm = sys.modules.get("tqdm")
    return source.iterable if tqdm is not None and isinstance(source, tqdm.tqdm) else source
