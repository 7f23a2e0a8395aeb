"""Save the counters of a library's objects that have no `state_dict`, such as a meter or an early stopper."""

from collections.abc import Mapping
from typing import Any

from paceline.train.resume.epoch_history import copy_score, is_score
from paceline.train.resume.script_frames import Values


class LibraryNumbers:
    """Compares each object's numbers with those that it had when a pass over the data first began with it.

    Only changed ones are saved, because a constant may belong to its process, as a file descriptor does.
    """

    def __init__(self) -> None:
        self._initial: dict[tuple[str, str], tuple[int, dict[str, str]]] = {}
        """By scope and variable, the object's id and the text of each of its numbers."""

    def observe(self, scope: str, name: str, thing: Any) -> None:
        """Call this at the start of each pass."""
        if self._initial.get((scope, name), (0, {}))[0] != id(thing):
            self._initial[scope, name] = id(thing), {key: repr(value) for key, value in _numbers(thing).items()}

    def changed(self, scope: str, name: str, thing: Any) -> Values:
        """Return the numbers that the loop has changed."""
        identity, initial = self._initial.get((scope, name), (0, {}))
        if identity != id(thing):
            return {}
        return {key: copy_score(value) for key, value in _numbers(thing).items() if initial.get(key) != repr(value)}

    def load(self, scope: str, name: str, thing: Any, saved: Mapping[str, Any]) -> None:
        """Restore a result of `changed`, and keep counting those numbers as changed."""
        self.observe(scope, name, thing)
        vars(thing).update(saved)
        for key in saved:
            self._initial[scope, name][1].pop(key, None)


def _numbers(thing: Any) -> Values:
    return {key: value for key, value in list(vars(thing).items()) if is_score(value)}
