"""Inspect the script's running loops, because Python's iterators cannot be saved or restored."""

import dis
import functools
import inspect
import itertools
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

from paceline.errors import ResumeError, ScriptError
from paceline.train.resume.script_frames import LIBRARIES, frames, is_read, module_of, package_of
from paceline.utils.program_line import STARTING_PACKAGES

STORES = {"STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF"}

INTEGRATIONS = {
    "transformers.trainer": "distributed(Trainer) from paceline.integrations.huggingface",
    "lightning.pytorch.loops.fit_loop": "PacelineStrategy from paceline.integrations.lightning",
    "pytorch_lightning.loops.fit_loop": "PacelineStrategy from paceline.integrations.lightning",
}


def counters() -> dict[str, int]:
    """Return the integer variables of the `for` loops whose bodies are running, outermost first."""
    found = {}
    for frame in reversed(list(_script_frames())):
        for name, lines in _for_loops(frame.f_code):
            if frame.f_lineno in lines and type(value := frame.f_locals.get(name)) is int:
                found[f"{frame.f_code.co_qualname} {name}"] = value
    return found


def waiting_indices() -> dict[str, int]:
    """Return the `i` of the `for i, batch in ...` that waits for an item, if it is an integer that the script reads."""
    frame = next((each for each in _script_frames() if not each.f_code.co_flags & inspect.CO_GENERATOR), None)
    if frame is None:
        return {}
    name = _index_variables(frame.f_code).get(frame.f_lasti)
    if name is None or type(value := frame.f_locals.get(name)) is not int or not is_read(frame.f_code, name):
        return {}
    return {name: value}


def check_counters(saved: Mapping[str, int]) -> None:
    """Raise ResumeError if a `for` loop would repeat iterations that were made before the checkpoint."""
    for key, value in counters().items():
        if value < saved.get(key, value):
            function, name = key.split()
            raise ResumeError(
                f"`for {name} in ...` in {function} is at {value} after resuming, but was at {saved[key]}",
                f"write `for {name} in worker.steps(n)` in place of range(n), and resume again",
            )


class PassCounters:
    """Remembers the counters of the script's loops at its passes over the loader.

    A replay normally finds its epoch by counting passes. But a program that continues from its own files begins with a
    later epoch, as in `for epoch in range(first, 10)`. Its position is then found by the counters.
    """

    def __init__(self) -> None:
        self._first: dict[str, int] = {}
        self._last: dict[str, int] = {}
        self._repeats = 0
        """How many passes have had the counters of the last one, before it."""

    def on_pass(self) -> None:
        """Record that the script begins a pass."""
        now = counters()
        self._repeats = self._repeats + 1 if now == self._last else 0
        self._first = self._first or now
        self._last = now

    def state_dict(self) -> dict[str, Any]:
        return {"first": self._first, "last": self._last, "repeats": self._repeats}

    def continue_from(self, saved: Mapping[str, Any]) -> None:
        """Take the saved pass's place. Later checkpoints keep the beginning of the first run."""
        self._first = saved["first"]
        self._repeats = saved["repeats"]

    def passes_until(self, saved: Mapping[str, Any]) -> int | None:
        """Return how many passes lie between this one and the `saved` one, or None if counting them must tell.

        Raises:
            ResumeError: The script has begun after the saved pass.
        """
        if self._first == saved["first"] or not self._last or self._last.keys() != saved["last"].keys():
            return None
        for key, value in self._last.items():
            if value > saved["last"][key]:
                raise ahead_error(key.split()[1], value, saved["last"][key])
            if value < saved["last"][key]:
                return None
        return max(0, int(saved["repeats"]) - self._repeats)


def ahead_error(name: str, value: object, saved: object) -> ResumeError:
    """Return the error for a program whose own files are newer than the checkpoint."""
    return ResumeError(
        f"the program continues from its own files at {name} {value}, but the run was saved earlier, at {saved}",
        "start the command as a new run, which continues from those files",
    )


def check_no_library_loop() -> None:
    """Raise ScriptError if a library that counts its own steps is replaying a loader from `worker.prepare`."""
    for frame in frames():
        if (integration := INTEGRATIONS.get(module_of(frame))) is not None:
            what = f"{package_of(module_of(frame))} counts its own steps, so it cannot resume with worker.prepare()"
            raise ScriptError(what, f"export this run's weights, and start a new run with {integration}")


class RetryDetector:
    """Recognizes a loop that calls `next()`, and at the end of the data opens the loader and calls `next()` again.

    Such a loop counts steps instead of epochs, and would fail on a second empty epoch.
    """

    def __init__(self) -> None:
        self._last: tuple[CodeType, int] | None = None

    def is_retry(self) -> bool:
        """Call this at the start of each replayed epoch."""
        frame = next((frame for frame in frames() if package_of(module_of(frame)) != "paceline"), None)
        last = self._last
        self._last = None
        if frame is None or "next" not in frame.f_code.co_names:
            return False
        *_, running = (each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti)
        if "CALL" not in running.opname:
            return False
        self._last = frame.f_code, frame.f_lineno
        return last is not None and last[0] is frame.f_code and last[1] < frame.f_lineno


def _script_frames() -> Iterator[FrameType]:
    inside = itertools.takewhile(lambda frame: not module_of(frame).startswith(STARTING_PACKAGES), frames())
    return (frame for frame in inside if package_of(module_of(frame)) not in LIBRARIES)


@functools.lru_cache(maxsize=256)
def _for_loops(code: CodeType) -> list[tuple[str, range]]:
    """Return the variable and the lines of the body of each `for` loop that does not reassign its variable."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    found = []
    for loop, store in itertools.pairwise(instructions):
        if loop.opname == "FOR_ITER" and _stored(store):
            name = _stored(store)[0]
            body = [each for each in instructions if store.offset <= each.offset < loop.argval]
            lines = [each.positions.lineno for each in body if each.positions and each.positions.lineno]
            if lines and sum(name in _stored(each) for each in body) == 1:
                found.append((name, range(lines[0] + 1, max(lines) + 1)))
    return found


@functools.lru_cache(maxsize=256)
def _index_variables(code: CodeType) -> dict[int, str]:
    """Return the first variable of each `for` loop that unpacks its items and leaves it alone, by the loop's offset."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    found = {}
    for loop, unpack, store in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if loop.opname == "FOR_ITER" and unpack.opname == "UNPACK_SEQUENCE" and _stored(store):
            name = _stored(store)[0]
            body = [each for each in instructions if store.offset < each.offset < loop.argval]
            if not any(name in _stored(each) for each in body):
                found[loop.offset] = name
    return found


def _stored(instruction: dis.Instruction) -> tuple[str, ...]:
    """Return the variables that an instruction assigns. The compiler merges two neighbouring instructions into one.

    >>> def loop(pairs):
    ...     for step in range(3):
    ...         loss, step = pairs[step]
    >>> _for_loops(loop.__code__)
    []
    """
    if instruction.opname == "STORE_FAST_STORE_FAST":
        return tuple(instruction.argval)
    if instruction.opname == "STORE_FAST_LOAD_FAST":
        return tuple(instruction.argval[:1])
    return (instruction.argval,) if instruction.opname in STORES else ()
