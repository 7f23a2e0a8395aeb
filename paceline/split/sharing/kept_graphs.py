"""Find out whether a forward pass has left a tensor with a graph anywhere but in its output.

It counts the references to the tensors that the pass has created. The output and the graph account for some, and any
other one keeps the tensor. It therefore does not matter which code has stored the tensor, or where.
"""

import contextlib
import gc
import sys
import weakref
from collections import defaultdict
from collections.abc import Iterator
from types import FunctionType
from typing import Any

from torch import Tensor

from paceline.model import trees
from paceline.split.sharing import delays


class KeptGraphs:
    """Watches the passes of one kind of call. It examines a pass only if its number of references is a new one."""

    def __init__(self) -> None:
        self._verdicts = {0: False}
        self._new_ids: set[int] = set()
        self._tensors: list[weakref.ref[Tensor]] = []
        self._functions: list[weakref.ref[FunctionType]] = []
        self.has_hooks = False
        """Whether the latest pass has registered a hook."""

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Surround the pass, and note the objects that it creates. They are the garbage collector's youngest."""

        def on_collection(phase: str, _: object) -> None:
            if phase == "start":
                self._note_new_objects()

        self._new_ids = set()
        self._tensors = []
        self._functions = []
        hooks = delays.count_hooks()
        gc.collect(0)
        gc.callbacks.append(on_collection)
        try:
            yield
        finally:
            gc.callbacks.remove(on_collection)
        self._note_new_objects()
        self.has_hooks = delays.count_hooks() != hooks

    def _note_new_objects(self) -> None:
        young = gc.get_objects(0)
        self._new_ids.update(map(id, young))
        self._tensors += [weakref.ref(each) for each in young if type(each) is Tensor]
        self._functions += [weakref.ref(each) for each in young if type(each) is FunctionType]

    def is_any_kept(self, box: list[Any]) -> bool:
        """Return whether the latest pass has kept a tensor. The caller holds its output only as the item of `box`."""
        total = sum(self._count_references().values())
        if total not in self._verdicts:
            if is_kept := self._has_other_references(box):
                gc.collect()  # Garbage in a cycle keeps nothing.
                is_kept = self._has_other_references(box)
            self._verdicts[total] = is_kept
        return self._verdicts[total]

    def _count_references(self) -> dict[int, int]:
        """Return by id the number of references to each new tensor that still exists and has a graph."""
        alive = (each() for each in self._tensors)
        tensors = {id(each): each for each in alive if each is not None and not each.is_leaf}
        return {key: delays.count_references(tensors, key) for key in tensors}

    def _has_other_references(self, box: list[Any]) -> bool:
        counts = self._count_references()
        in_output = self._follow([box])
        # The script may also keep a container of the output. The dict and the call each add a reference.
        counts |= {key: sys.getrefcount(in_output[key]) - 2 for key in in_output.keys() - counts.keys() - {id(box)}}

        roots = delays.python_parts([each.grad_fn for each in trees.tensors(box)])
        if self.has_hooks:  # Only the graph holds them, and it does not list them.
            roots += [each() for each in self._functions]
        referrers = defaultdict[int, list[int]](list)
        for key, each in self._follow([box, *roots]).items():
            for referent in gc.get_referents(each):
                referrers[id(referent)].append(key)
        for each in roots:  # A pack hook may return the tensor itself.
            if isinstance(each, Tensor):
                referrers[id(each)].append(id(box))

        pending = [id(tensor) for each in self._tensors if (tensor := each()) is not None and tensor.grad_fn]
        seen = set(pending)
        while pending:
            key = pending.pop()
            if counts.get(key, 0) > len(referrers[key]):
                return True
            pending += set(referrers[key]) - seen
            seen.update(referrers[key])
        return False

    def _follow(self, roots: list[Any]) -> dict[int, Any]:
        """Return by id the roots, and the new objects to which they lead."""
        found = {id(each): each for each in roots}
        pending = list(found.values())
        while pending:
            for referent in gc.get_referents(pending.pop()):
                if id(referent) in self._new_ids and id(referent) not in found:
                    found[id(referent)] = referent
                    pending.append(referent)
        return found
