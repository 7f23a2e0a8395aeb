"""Detect ranks that wait for each other in different process groups, as after `if process_rank == 0: model(x)`.

Each rank counts the collectives that it has started in each group. Ranks that follow one program pass through the same
counts, so one of them is ahead in every group they share. If each is ahead in some group, they have taken different
branches. That holds for counts taken at any two moments, so a slow rank is never mistaken for a diverged one.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from paceline.errors import ScriptError
from paceline.split.mesh import SAME_CALLS
from paceline.split.torch_mesh import TorchMesh
from paceline.utils.program_line import at_line, program_line
from paceline.utils.torch_private import operation_count

INTERVAL_S = 0.5
CONTROL = "control"
FIX = f"{SAME_CALLS}. Guard evaluation and saving with worker.rank, which is the same on all of a worker's ranks"


def crossed(ours: Mapping[str, int], theirs: Mapping[str, int]) -> tuple[str, str] | None:
    """Return a counter in which we are ahead and one in which they are, if both exist.

    >>> crossed({"a": 2, "b": 1}, {"a": 1, "b": 2}), crossed({"a": 2, "b": 1}, {"a": 1, "b": 1, "c": 5})
    (('a', 'b'), None)
    """
    ahead = [name for name in ours if ours[name] > theirs.get(name, ours[name])]
    behind = [name for name in ours if ours[name] < theirs.get(name, ours[name])]
    return (ahead[0], behind[0]) if ahead and behind else None


class DivergenceWatchdog:
    """A thread that compares counts through the store while this rank stands still, and fails the worker."""

    def __init__(self, mesh: TorchMesh) -> None:
        self._mesh = mesh
        self._counters: dict[str, Callable[[], int]] = {CONTROL: lambda: mesh.calls}
        for dim in ("fsdp", "tensor"):
            group: Any = mesh.group(dim)
            self._counters[f"{dim} {mesh.ranks(dim)[0]}"] = functools.partial(operation_count, group)
        self._program_thread = threading.get_ident()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="paceline-divergence", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join(5.0)

    def _watch(self) -> None:
        previous = published = None
        with contextlib.suppress(RuntimeError):  # the store has gone with the leader, which the runtime reports
            while not self._closed.wait(INTERVAL_S):
                counts = {name: read() for name, read in self._counters.items()}
                if counts == previous != published:  # two equal readings are a consistent snapshot
                    published = counts
                    self._compare(counts)
                previous = counts

    def _compare(self, counts: dict[str, int]) -> None:
        """Publish before reading, so that the last rank to get stuck sees all others."""
        mesh = self._mesh
        line = program_line(self._program_thread)
        mesh.store.set(f"counts/{mesh.rank}", msgspec.json.encode([counts, mesh.last_call, line]).decode())
        for rank in range(mesh.size):
            if rank != mesh.rank and mesh.store.check([f"counts/{rank}"]):
                theirs, call, their_line = msgspec.json.decode(mesh.store.get(f"counts/{rank}"))
                if (names := crossed(counts, theirs)) is not None:
                    own = at_line(_place(mesh.rank, names[0], mesh.last_call), line)
                    places = sorted([own, at_line(_place(rank, names[1], call), their_line)])
                    what = f"the ranks have diverged: {places[0]}, and {places[1]}"
                    mesh.report_failure(ScriptError(what, FIX))
                    return


def _place(rank: int, counter: str, call: str) -> str:
    return f"rank {rank} is at {call!r}" if counter == CONTROL else f"rank {rank} is using the split model"
