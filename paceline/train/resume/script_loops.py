"""Inspect the script's running loops, because Python's iterators cannot be saved or restored."""

from __future__ import annotations

import dis
import functools
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType

from paceline.errors import ResumeError, ScriptError
from paceline.train.resume.script_frames import LIBRARIES, frames, module_of, package_of

STORES = {"STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF", "STORE_FAST_LOAD_FAST"}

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


def check_counters(saved: Mapping[str, int]) -> None:
    """Raise ResumeError if a `for` loop would repeat iterations that were made before the checkpoint."""
    for key, value in counters().items():
        if value < saved.get(key, value):
            function, name = key.split()
            raise ResumeError(
                f"`for {name} in ...` in {function} is at {value} after resuming, but was at {saved[key]}",
                f"write `for {name} in worker.steps(n)` in place of range(n), and resume again",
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
        last, self._last = self._last, None
        if frame is None or "next" not in frame.f_code.co_names:
            return False
        *_, running = (each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti)
        if "CALL" not in running.opname:
            return False
        self._last = frame.f_code, frame.f_lineno
        return last is not None and last[0] is frame.f_code and last[1] < frame.f_lineno


def _script_frames() -> Iterator[FrameType]:
    inside = itertools.takewhile(lambda frame: not module_of(frame).startswith("paceline.runtime"), frames())
    return (frame for frame in inside if package_of(module_of(frame)) not in LIBRARIES)


@functools.lru_cache(maxsize=256)
def _for_loops(code: CodeType) -> list[tuple[str, range]]:
    """Return the variable and the lines of the body of each `for` loop that does not reassign its variable."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    found = []
    for loop, store in itertools.pairwise(instructions):
        if loop.opname == "FOR_ITER" and store.opname in STORES:
            body = [each for each in instructions if store.offset <= each.offset < loop.argval]
            lines = [each.positions.lineno for each in body if each.positions and each.positions.lineno]
            if lines and Counter(_stored(each) for each in body if each.opname in STORES)[_stored(store)] == 1:
                found.append((_stored(store), range(lines[0] + 1, max(lines) + 1)))
    return found


def _stored(store: dis.Instruction) -> str:
    return str(store.argval[0] if isinstance(store.argval, tuple) else store.argval)
